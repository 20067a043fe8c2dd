//! AMQP 1.0 over TLS, with one session and one link.

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use corriere_broker_net::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::lanes::{Receiver, Sender};
use super::ledger::Batch;
use super::server::{Endpoints, PASSWORD};
use crate::amqp_encoding::{
    binary, boolean, composite, described, frame, null, string, symbol, uint,
};

const OPEN: u8 = 0x10;
const BEGIN: u8 = 0x11;
const ATTACH: u8 = 0x12;
const FLOW: u8 = 0x13;
const TRANSFER: u8 = 0x14;
const DISPOSITION: u8 = 0x15;
const DETACH: u8 = 0x16;
const CLOSE: u8 = 0x18;
const ACCEPTED: u8 = 0x24;
const SOURCE: u8 = 0x28;
const TARGET: u8 = 0x29;
const SASL_INIT: u8 = 0x41;
const SASL_OUTCOME: u8 = 0x44;
const HEADER: u8 = 0x70;
const VALUE: u8 = 0x77;

pub(super) struct Amqp {
    stream: Stream,
    /// The id of the next transfer to send, or of the last one received.
    delivery: u32,
}

impl Amqp {
    pub(super) async fn sender(endpoints: &Endpoints, lane: &str) -> Result<Self> {
        let mut client = Self::attach(endpoints, lane, false).await?;
        client.read(FLOW).await?;
        Ok(client)
    }

    pub(super) async fn receiver(endpoints: &Endpoints, lane: &str) -> Result<Self> {
        let mut client = Self::attach(endpoints, lane, true).await?;
        let flow = [0, u32::MAX, 0, u32::MAX, 0, 0, i32::MAX as u32].map(uint);
        client.write(&frame(0, &composite(FLOW, &flow))).await?;
        Ok(client)
    }

    async fn attach(endpoints: &Endpoints, lane: &str, is_receiver: bool) -> Result<Self> {
        let mut client = Self {
            stream: endpoints.connect(endpoints.amqp).await?,
            delivery: 0,
        };
        let init = composite(
            SASL_INIT,
            &[
                symbol("PLAIN"),
                binary(format!("\0{lane}\0{PASSWORD}").as_bytes()),
            ],
        );
        client
            .start_layer(b"AMQP\x03\x01\0\0", &frame(1, &init))
            .await?;
        client.read(SASL_OUTCOME).await?;

        let (source, target) = if is_receiver {
            (composite(SOURCE, &[string(lane)]), null())
        } else {
            (null(), composite(TARGET, &[string(lane)]))
        };
        let link = [
            string(lane),
            uint(0),
            boolean(is_receiver),
            null(),
            null(),
            source,
            target,
            null(),
            null(),
            uint(0),
        ];
        // The broker may not have noticed yet that the previous connection has crashed.
        let container = corriere_core::ConnectionId::unique();
        let performatives = [
            composite(OPEN, &[string(container.as_str())]),
            composite(BEGIN, &[null(), uint(0), uint(u32::MAX), uint(u32::MAX)]),
            composite(ATTACH, &link),
        ];
        client
            .start_layer(
                b"AMQP\0\x01\0\0",
                &performatives.map(|body| frame(0, &body)).concat(),
            )
            .await?;
        client.read(ATTACH).await?;
        Ok(client)
    }

    /// Sends a protocol header and the first frames, and reads the broker's header.
    async fn start_layer(&mut self, header: &[u8], frames: &[u8]) -> Result<()> {
        self.write(&[header, frames].concat()).await?;
        self.stream.read_u64().await?;
        Ok(())
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).await?;
        Ok(self.stream.flush().await?)
    }

    /// Skips frames up to one with the given descriptor, and returns what follows the descriptor.
    async fn read(&mut self, descriptor: u8) -> Result<Vec<u8>> {
        loop {
            let size = self.stream.read_u32().await? as usize;
            let mut rest = vec![0_u8; size.saturating_sub(4)];
            self.stream.read_exact(&mut rest).await?;
            match rest.get(6).copied() {
                Some(found) if found == descriptor => return Ok(rest.split_off(7)),
                Some(DETACH..=CLOSE) => bail!("the broker ended the link: {}", rest.escape_ascii()),
                _ => {}
            }
        }
    }
}

/// Returns the second field of a `transfer`, which is its delivery id.
fn delivery_id(transfer: &[u8]) -> Option<u32> {
    let fields = transfer.get(
        if transfer.first() == Some(&0xc0) {
            3
        } else {
            9
        }..,
    )?;
    let (_handle, rest) = split_uint(fields)?;
    Some(split_uint(rest)?.0)
}

fn split_uint(bytes: &[u8]) -> Option<(u32, &[u8])> {
    match bytes {
        [0x43, rest @ ..] => Some((0, rest)),
        [0x52, value, rest @ ..] => Some((u32::from(*value), rest)),
        [0x70, a, b, c, d, rest @ ..] => Some((u32::from_be_bytes([*a, *b, *c, *d]), rest)),
        _ => None,
    }
}

#[async_trait]
impl Sender for Amqp {
    async fn send(&mut self, batch: &Batch) -> Result<()> {
        let id = self.delivery;
        self.delivery += 1;
        let parts = [
            composite(
                TRANSFER,
                &[uint(0), uint(id), binary(&id.to_be_bytes()), uint(0)],
            ),
            composite(HEADER, &[boolean(true)]),
            described(VALUE, &string(&batch.texts[0])),
        ];
        self.write(&frame(0, &parts.concat())).await?;
        let outcome = self.read(DISPOSITION).await?;
        let is_accepted = outcome.windows(3).any(|bytes| bytes == [0, 0x53, ACCEPTED]);
        ensure!(
            is_accepted,
            "the message was not accepted: {}",
            outcome.escape_ascii()
        );
        Ok(())
    }
}

#[async_trait]
impl Receiver for Amqp {
    async fn receive(&mut self) -> Result<String> {
        let transfer = self.read(TRANSFER).await?;
        self.delivery = delivery_id(&transfer).context("the transfer has no delivery id")?;
        Ok(String::from_utf8_lossy(&transfer).into_owned())
    }

    async fn acknowledge(&mut self) -> Result<()> {
        let fields = [
            boolean(true),
            uint(self.delivery),
            null(),
            boolean(true),
            composite(ACCEPTED, &[]),
        ];
        self.write(&frame(0, &composite(DISPOSITION, &fields)))
            .await
    }
}
