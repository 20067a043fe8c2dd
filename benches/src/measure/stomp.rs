//! A minimal STOMP 1.2 client for benchmarking Corriere and ActiveMQ. It uses little CPU, so that
//! the results reflect the broker's performance.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::options::Load;
use crate::driver::{self, Meter, Producer, Stamp};

const READ_BUFFER_BYTES: usize = 64 * 1024;

struct Connection {
    stream: BufReader<TcpStream>,
    frame: Vec<u8>,
}

impl Connection {
    async fn open(address: &str) -> Result<Self> {
        let stream =
            BufReader::with_capacity(READ_BUFFER_BYTES, TcpStream::connect(address).await?);
        let mut connection = Self {
            stream,
            frame: Vec::new(),
        };
        connection
            .stream
            .write_all(b"CONNECT\naccept-version:1.2\nhost:localhost\n\n\0")
            .await?;
        connection.read("CONNECTED").await?;
        Ok(connection)
    }

    /// Reads a frame with the given command, and returns its headers and its body.
    async fn read(&mut self, command: &str) -> Result<(&str, &str)> {
        self.frame.clear();
        self.stream.read_until(0, &mut self.frame).await?;
        let frame = str::from_utf8(&self.frame)?.trim_matches(['\n', '\0']);
        ensure!(
            frame.starts_with(command),
            "expected {command}, but received `{frame}`"
        );
        Ok(frame.split_once("\n\n").unwrap_or((frame, "")))
    }
}

struct Sender {
    connection: Connection,
    is_persistent: bool,
    padding: &'static str,
}

impl Producer for Sender {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        let headers = if self.is_persistent {
            "persistent:true\nreceipt:r\n\n"
        } else {
            "\n"
        };
        let frame = [
            "SEND\ndestination:/queue/bench\n",
            headers,
            &stamp.to_text(self.padding),
            "\0",
        ]
        .concat();
        self.connection.stream.write_all(frame.as_bytes()).await?;
        if self.is_persistent {
            self.connection.read("RECEIPT").await?;
        }
        Ok(())
    }
}

/// Consumes messages and acknowledges each one individually. The acks are buffered, and flushed
/// before waiting for more input.
async fn consume(mut connection: Connection, meter: &Meter) -> Result<Value> {
    connection.stream.get_ref().set_nodelay(true)?;
    let mut output =
        "SUBSCRIBE\nid:0\ndestination:/queue/bench\nack:client-individual\n\n\0".to_owned();
    loop {
        if !connection.stream.buffer().contains(&0) {
            connection.stream.write_all(output.as_bytes()).await?;
            output.clear();
        }
        let (headers, body) = connection.read("MESSAGE").await?;
        meter.record_text(body);
        let id = headers
            .lines()
            .find_map(|line| line.strip_prefix("ack:"))
            .context("a message has no `ack` header")?;
        output.extend(["ACK\nid:", id, "\n\n\0"]);
    }
}

/// Benchmarks STOMP with one consumer and the configured number of producers, each on its own
/// connection.
pub(super) async fn measure(load: &Load) -> Result<Value> {
    let Load {
        shape,
        subscribers: None,
        selectors: None,
        connections: 1,
        url_options: None,
        ..
    } = load
    else {
        anyhow::bail!("the STOMP client supports only one queue, with one connection per producer");
    };

    ensure!(
        shape.batch == 1,
        "the STOMP client does not support transactions"
    );
    ensure!(!shape.json, "the STOMP client does not support --json");
    let address = shape
        .url
        .as_deref()
        .and_then(|url| url.strip_prefix("stomp://"));
    let address =
        address.context("the STOMP client requires `--server` or `--url stomp://HOST:PORT`")?;
    let meter = Meter::leak(shape.payload, shape.window, 1);
    let consumer = tokio::spawn(consume(Connection::open(address).await?, meter));
    let mut senders = Vec::new();
    for _ in 0..shape.producers {
        let connection = Connection::open(address).await?;
        senders.push(Sender {
            connection,
            is_persistent: shape.persistent,
            padding: &meter.padding,
        });
    }

    tokio::select! {
        result = driver::run(shape, meter, senders) => result,
        failure = consumer => failure?,
    }
}
