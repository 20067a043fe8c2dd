//! Measures a NATS stream on disk, with a minimal client for its text protocol.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::programs::Server;
use crate::driver::{self, Encoder, Meter, Producer, Shape, Stamp};

const READ_BUFFER_BYTES: usize = 64 * 1024;
const DELIVERY_SUBJECT: &str = "deliveries";
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The retention policy of the stream.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Retention {
    /// Delete each message when it is acknowledged, like a queue.
    Workqueue,
    /// Keep acknowledged messages.
    Limits,
}

/// A connection with one subscription.
struct Connection {
    stream: BufReader<TcpStream>,
    subject: String,
    line: String,
    body: Vec<u8>,
}

impl Connection {
    async fn subscribe(address: &str, subject: String) -> Result<Self> {
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        stream
            .write_all(format!("CONNECT {{\"verbose\":false}}\r\nSUB {subject} 1\r\n").as_bytes())
            .await?;
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        Ok(Self {
            stream,
            subject,
            line: String::new(),
            body: Vec::new(),
        })
    }

    /// Reads a message, and returns its reply subject and its body. The reply subject may be empty.
    async fn read(&mut self) -> Result<(&str, &str)> {
        loop {
            self.line.clear();
            ensure!(
                self.stream.read_line(&mut self.line).await? > 0,
                "NATS closed the connection"
            );
            match self.line.split_ascii_whitespace().next() {
                Some("MSG") => break,
                Some("INFO") => {}
                Some("PING") => self.stream.write_all(b"PONG\r\n").await?,
                _ => bail!(
                    "expected a message from NATS, but received `{}`",
                    self.line.trim_end()
                ),
            }
        }

        // The line is `MSG SUBJECT SUBSCRIPTION [REPLY_SUBJECT] LENGTH`.
        let mut words = self.line.split_ascii_whitespace();
        let length: usize = words.next_back().unwrap_or_default().parse()?;
        self.body.resize(length + "\r\n".len(), 0);
        self.stream.read_exact(&mut self.body).await?;
        Ok((
            words.nth(3).unwrap_or_default(),
            str::from_utf8(&self.body[..length])?,
        ))
    }

    /// Publishes `body`, and returns the server's confirmation.
    async fn request(&mut self, subject: &str, body: &str) -> Result<&str> {
        let frame = format!(
            "PUB {subject} {} {}\r\n{body}\r\n",
            self.subject,
            body.len()
        );
        self.stream.write_all(frame.as_bytes()).await?;
        let (_, response) = self.read().await?;
        ensure!(
            !response.contains("\"error\""),
            "NATS rejected a message to `{subject}`: {response}"
        );
        Ok(response)
    }
}

/// Creates a stream or a consumer, and returns its description. A cluster ignores or rejects the
/// request until it has elected a leader.
async fn create(address: &str, subject: &str, definition: &Value) -> Result<Value> {
    let (start, definition) = (Instant::now(), definition.to_string());
    loop {
        let mut admin = Connection::subscribe(address, "responses".to_owned()).await?;
        let response = timeout(REQUEST_TIMEOUT, admin.request(subject, &definition)).await;
        match response
            .context("NATS did not respond")
            .and_then(|response| response)
        {
            Ok(response) => return Ok(serde_json::from_str(response)?),
            Err(error) if start.elapsed() > SETUP_TIMEOUT => return Err(error),
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

struct Sender {
    connection: Connection,
    encoder: Encoder,
}

impl Producer for Sender {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        self.connection
            .request("bench", &self.encoder.encode(stamp)?)
            .await
            .map(drop)
    }
}

/// Consumes messages and acknowledges each one individually. The acks are buffered, and flushed
/// before waiting for more input.
async fn consume(mut connection: Connection, meter: &Meter) -> Result<Value> {
    let mut acks = String::new();
    loop {
        if connection.stream.buffer().is_empty() {
            connection.stream.write_all(acks.as_bytes()).await?;
            acks.clear();
        }
        let (ack_subject, body) = connection.read().await?;
        meter.record_body(body.as_bytes());
        acks.extend(["PUB ", ack_subject, " 0\r\n\r\n"]);
    }
}

/// Measures one durable consumer and the configured number of producers, each on its own connection
/// to the stream's leader. Without `--persistent`, the stream confirms a message before its fsync.
pub(super) async fn measure(
    shape: &Shape,
    retention: Retention,
    replicas: usize,
    directory: &Path,
) -> Result<Value> {
    ensure!(
        shape.batch == 1 && shape.url.is_none(),
        "the NATS client supports neither --batch nor --url"
    );
    let servers = Server::start_nats(replicas, shape.persistent, directory)?;
    let addresses: Vec<_> = servers
        .iter()
        .map(|server| server.url.trim_start_matches("nats://"))
        .collect();

    let retention = match retention {
        Retention::Workqueue => "workqueue",
        Retention::Limits => "limits",
    };
    let stream = json!({
        "name": "bench",
        "subjects": ["bench"],
        "storage": "file",
        "retention": retention,
        "num_replicas": replicas,
    });
    let consumer = json!({
        "stream_name": "bench",
        "config": {
            "durable_name": "bench",
            "deliver_subject": DELIVERY_SUBJECT,
            "ack_policy": "explicit",
            "max_ack_pending": shape.window,
        },
    });
    let first = addresses.first().context("--replicas must be at least 1")?;
    let created = create(first, "$JS.API.STREAM.CREATE.bench", &stream).await?;
    // A single server reports no leader.
    let leader = created["cluster"]["leader"].as_str().unwrap_or("node0");
    let address = addresses[leader.trim_start_matches("node").parse::<usize>()?];
    let receiver = Connection::subscribe(address, DELIVERY_SUBJECT.to_owned()).await?;
    create(
        address,
        "$JS.API.CONSUMER.DURABLE.CREATE.bench.bench",
        &consumer,
    )
    .await?;

    let meter = Meter::leak(shape.payload, shape.window, 1);
    let receiver = tokio::spawn(consume(receiver, meter));
    let mut senders = Vec::new();
    for number in 0..shape.producers {
        let connection = Connection::subscribe(address, format!("confirms.{number}")).await?;
        senders.push(Sender {
            connection,
            encoder: Encoder::new(shape.json, &meter.padding),
        });
    }
    tokio::select! {
        result = driver::run(shape, meter, senders) => result,
        failure = receiver => failure?,
    }
}
