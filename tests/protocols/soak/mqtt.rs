//! MQTT 3.1.1 over TLS, with at-least-once delivery and a persistent session for the subscriber.

use std::collections::VecDeque;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use corriere_broker_net::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};

use super::lanes::{Receiver, Sender};
use super::ledger::Batch;
use super::server::{Endpoints, PASSWORD};

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const AT_LEAST_ONCE: u8 = 0x02;
const USER_AND_PASSWORD: u8 = 0xc0;
const CLEAN_SESSION: u8 = 0x02;

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
}

pub(super) struct Mqtt {
    stream: BufReader<Stream>,
    lane: &'static str,
    /// The packets to send before the client next waits for input.
    output: Vec<u8>,
    /// The `PUBLISH` packets that arrived while the client was waiting for another packet.
    early: VecDeque<Vec<u8>>,
    packet_id: Vec<u8>,
}

impl Mqtt {
    pub(super) async fn publisher(endpoints: &Endpoints, lane: &'static str) -> Result<Self> {
        Self::connect(endpoints, lane, "publisher", CLEAN_SESSION).await
    }

    pub(super) async fn subscriber(endpoints: &Endpoints, lane: &'static str) -> Result<Self> {
        let mut client = Self::connect(endpoints, lane, "subscriber", 0).await?;
        client.write(SUBSCRIBE, &[vec![0, 1], string(lane), vec![1]].concat());
        let granted = client.read(SUBACK).await?;
        ensure!(
            granted == [0, 1, 1],
            "the subscription was refused: {granted:?}"
        );
        Ok(client)
    }

    async fn connect(
        endpoints: &Endpoints,
        lane: &'static str,
        role: &str,
        flags: u8,
    ) -> Result<Self> {
        let stream = BufReader::new(endpoints.connect(endpoints.mqtt).await?);
        let id = format!("{lane}-{role}");
        let mut client = Self {
            stream,
            lane,
            output: Vec::new(),
            early: VecDeque::new(),
            packet_id: Vec::new(),
        };
        let options = vec![4, USER_AND_PASSWORD | flags, 0, 0];
        client.write(
            CONNECT,
            &[
                string("MQTT"),
                options,
                string(&id),
                string(lane),
                string(PASSWORD),
            ]
            .concat(),
        );
        let response = client.read(CONNACK).await?;
        ensure!(
            response.get(1) == Some(&0),
            "the connection was refused: {response:?}"
        );
        Ok(client)
    }

    fn write(&mut self, first_byte: u8, body: &[u8]) {
        self.output.push(first_byte);
        let mut length = body.len();
        while length >= 0x80 {
            self.output.push(length as u8 | 0x80);
            length >>= 7;
        }
        self.output.push(length as u8);
        self.output.extend_from_slice(body);
    }

    /// Returns the body of the next packet of the given kind.
    async fn read(&mut self, kind: u8) -> Result<Vec<u8>> {
        loop {
            if self.stream.buffer().is_empty() {
                self.stream
                    .write_all(&std::mem::take(&mut self.output))
                    .await?;
                self.stream.flush().await?;
            }
            let found = self.stream.read_u8().await? & 0xf0;
            let mut length = 0_usize;
            for shift in [0, 7, 14, 21] {
                let byte = self.stream.read_u8().await?;
                length |= usize::from(byte & 0x7f) << shift;
                if byte < 0x80 {
                    break;
                }
            }
            let mut body = vec![0_u8; length];
            self.stream.read_exact(&mut body).await?;
            if found == kind {
                return Ok(body);
            }
            ensure!(
                found == PUBLISH,
                "expected packet {kind:#x}, got {found:#x}"
            );
            self.early.push_back(body);
        }
    }
}

#[async_trait]
impl Sender for Mqtt {
    async fn send(&mut self, batch: &Batch) -> Result<()> {
        let ids = (1..=batch.texts.len() as u16).map(u16::to_be_bytes);
        for (id, text) in ids.clone().zip(&batch.texts) {
            let body = [string(self.lane).as_slice(), &id, text.as_bytes()].concat();
            self.write(PUBLISH | AT_LEAST_ONCE, &body);
        }
        for id in ids {
            let confirmed = self.read(PUBACK).await?;
            ensure!(
                confirmed == id,
                "expected a PUBACK for {id:?}, got {confirmed:?}"
            );
        }
        Ok(())
    }
}

#[async_trait]
impl Receiver for Mqtt {
    async fn receive(&mut self) -> Result<String> {
        let body = match self.early.pop_front() {
            Some(body) => body,
            None => self.read(PUBLISH).await?,
        };
        let (id, payload) = body
            .get(2 + self.lane.len()..)
            .and_then(|rest| rest.split_at_checked(2))
            .context("short PUBLISH")?;
        self.packet_id = id.to_vec();
        Ok(String::from_utf8_lossy(payload).into_owned())
    }

    async fn acknowledge(&mut self) -> Result<()> {
        let id = std::mem::take(&mut self.packet_id);
        self.write(PUBACK, &id);
        Ok(())
    }
}
