//! A minimal MQTT 3.1.1 client for benchmarking Corriere, Mosquitto and ActiveMQ, and the workloads
//! that use it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::options::{Load, Safeguards, ServerKind};
use super::programs::Server;
use super::server::{IDLE_TIME, resident_mib_after};
use crate::driver::{self, Meter, Producer, Stamp};

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;

const READ_BUFFER_BYTES: usize = 64 * 1024;

struct Connection {
    stream: BufReader<TcpStream>,
    /// The last packet that was read, without its fixed header.
    body: Vec<u8>,
    /// The packets that have not been written yet.
    output: Vec<u8>,
    last_id: u16,
}

impl Connection {
    async fn open(url: &str, client_id: &str, is_clean: bool, buffer_bytes: usize) -> Result<Self> {
        let address = url
            .strip_prefix("mqtt://")
            .context("the MQTT client requires `mqtt://HOST:PORT`")?;
        let stream = BufReader::with_capacity(buffer_bytes, TcpStream::connect(address).await?);
        let mut connection = Self {
            stream,
            body: Vec::new(),
            output: Vec::new(),
            last_id: 0,
        };
        let (flags, length) = (
            u8::from(is_clean) << 1,
            u16::try_from(client_id.len())?.to_be_bytes(),
        );
        connection.push(
            CONNECT,
            &[
                b"\0\x04MQTT\x04",
                &[flags, 0, 0],
                &length,
                client_id.as_bytes(),
            ],
        );
        connection.flush().await?;
        connection.read(CONNACK).await?;
        ensure!(
            connection.body.last() == Some(&0),
            "the broker refused the client: {:?}",
            connection.body
        );
        Ok(connection)
    }

    /// Opens a clean session that reads only acknowledgements.
    async fn open_device(url: &str, client_id: &str) -> Result<Self> {
        Self::open(url, client_id, true, 64).await
    }

    fn push(&mut self, first: u8, parts: &[&[u8]]) {
        self.output.push(first);
        let mut length: usize = parts.iter().map(|part| part.len()).sum();
        while length >= 0x80 {
            self.output.push(0x80 | (length & 0x7f) as u8);
            length >>= 7;
        }
        self.output.push(length as u8);
        for part in parts {
            self.output.extend_from_slice(part);
        }
    }

    async fn flush(&mut self) -> Result<()> {
        self.stream.write_all(&self.output).await?;
        self.output.clear();
        Ok(())
    }

    /// Reads a packet that starts with the byte `expected` into `body`.
    async fn read(&mut self, expected: u8) -> Result<()> {
        let first = self
            .stream
            .read_u8()
            .await
            .context("the broker closed the connection")?;
        ensure!(
            first == expected,
            "expected the packet type {expected:#x}, but received {first:#x}"
        );
        let mut length = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.stream.read_u8().await?;
            length |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                break;
            }
        }
        self.body.resize(length, 0);
        self.stream.read_exact(&mut self.body).await?;
        Ok(())
    }

    async fn subscribe(&mut self, filter: &str, qos: u8) -> Result<()> {
        let length = u16::try_from(filter.len())?.to_be_bytes();
        self.push(SUBSCRIBE, &[&[0, 1], &length, filter.as_bytes(), &[qos]]);
        self.flush().await?;
        self.read(SUBACK).await?;
        ensure!(
            self.body == [0, 1, qos],
            "the broker did not grant QoS {qos}: {:?}",
            self.body
        );
        Ok(())
    }

    /// Publishes with `QoS` 0, or with `QoS` 1 and then waits for the acknowledgement.
    async fn publish(&mut self, topic: &str, payload: &str, qos: u8) -> Result<()> {
        self.last_id = self.last_id.checked_add(1).unwrap_or(1);
        let (length, id) = (
            u16::try_from(topic.len())?.to_be_bytes(),
            self.last_id.to_be_bytes(),
        );
        let id = &id[..2 * usize::from(qos)];
        self.push(
            PUBLISH | (qos << 1),
            &[&length, topic.as_bytes(), id, payload.as_bytes()],
        );
        self.flush().await?;
        if qos > 0 {
            self.read(PUBACK).await?;
        }
        Ok(())
    }
}

struct Sender {
    connection: Connection,
    topic: String,
    qos: u8,
    padding: &'static str,
}

impl Producer for Sender {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        self.connection
            .publish(&self.topic, &stamp.to_text(self.padding), self.qos)
            .await
    }
}

/// Consumes messages. The acknowledgements are buffered, and flushed before waiting for more input.
async fn consume(mut connection: Connection, qos: u8, meter: &Meter) -> Result<Value> {
    connection.stream.get_ref().set_nodelay(true)?;
    loop {
        if connection.stream.buffer().is_empty() {
            connection.flush().await?;
        }
        connection.read(PUBLISH | (qos << 1)).await?;
        let topic_length =
            usize::from(u16::from_be_bytes([connection.body[0], connection.body[1]]));
        let (id, payload) = connection.body[2 + topic_length..].split_at(2 * usize::from(qos));
        meter.record_text(str::from_utf8(payload)?);
        if let &[high, low] = id {
            connection.output.extend([PUBACK, 2, high, low]);
        }
    }
}

/// Measures one subscriber and the configured number of publishers, each on its own connection.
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
        bail!("the MQTT client supports only one subscriber, with one connection per producer");
    };

    ensure!(
        shape.batch == 1 && !shape.json,
        "the MQTT client supports neither --batch nor --json"
    );
    ensure!(
        !shape.persistent || load.server != Some(ServerKind::Mosquitto),
        "Mosquitto cannot fsync a message before it acknowledges it, so it does not support --persistent"
    );
    let url = shape
        .url
        .as_deref()
        .context("the MQTT client requires `--server` or `--url`")?;
    let (qos, meter) = (
        u8::from(shape.persistent),
        Meter::leak(shape.payload, shape.window, 1),
    );

    // A broker stores a message only for a persistent session.
    let mut subscriber =
        Connection::open(url, "subscriber", !shape.persistent, READ_BUFFER_BYTES).await?;
    subscriber.subscribe("bench/+", qos).await?;
    let consumer = tokio::spawn(consume(subscriber, qos, meter));
    let mut senders = Vec::new();
    for number in 0..shape.producers {
        let connection = Connection::open_device(url, &format!("publisher{number}")).await?;
        // ActiveMQ fsyncs the messages of one topic one at a time, so a shared topic would handicap
        // it.
        senders.push(Sender {
            connection,
            topic: format!("bench/{number}"),
            qos,
            padding: &meter.padding,
        });
    }

    tokio::select! {
        result = driver::run(shape, meter, senders) => result,
        failure = consumer => failure?,
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Memory {
    /// Measure the memory of idle devices, each of which subscribes to its own topic.
    Devices { count: u32 },
    /// Publish once to each of many topics without subscribers, and measure the growth after the
    /// first tenth.
    Topics { count: u32 },
}

impl Memory {
    pub(super) async fn measure(self, directory: &Path) -> Result<Value> {
        let server = Server::start_with(
            ServerKind::Corriere,
            "mqtt",
            Safeguards::default(),
            directory,
        )?;
        match self {
            Self::Devices { count } => devices(&server, count).await,
            Self::Topics { count } => topics(&server, count).await,
        }
    }
}

async fn devices(server: &Server, count: u32) -> Result<Value> {
    let (idle, mut connections) = (resident_mib_after(IDLE_TIME, server).await?, Vec::new());
    for number in 0..count {
        let device = Connection::open_device(&server.url, &format!("device{number}")).await;
        let mut device = device.context("cannot connect; check `ulimit -n`")?;
        device.subscribe(&format!("commands/{number}"), 1).await?;
        connections.push(device);
    }
    let loaded = resident_mib_after(IDLE_TIME, server).await?;
    Ok(json!({ "each_kib": (loaded - idle) * 1024.0 / connections.len() as f64 }))
}

async fn topics(server: &Server, count: u32) -> Result<Value> {
    let (mut device, mut resident) = (
        Connection::open_device(&server.url, "device").await?,
        Vec::new(),
    );
    for numbers in [0..count / 10, count / 10..count] {
        for number in numbers {
            device
                .publish(&format!("sensors/{number}/state"), "on", 0)
                .await?;
        }
        // The acknowledgement shows that the broker has handled the earlier messages.
        device.publish("done", "", 1).await?;
        // The server returns free memory to the system every two seconds.
        resident.push(resident_mib_after(Duration::from_secs(5), server).await?);
    }
    Ok(json!({ "growth_mib": resident[1] - resident[0], "resident_mib": resident[1] }))
}
