//! An XMPP client that writes to a room, over TLS.

use anyhow::{Result, ensure};
use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use corriere_broker_net::Stream;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::lanes::Sender;
use super::ledger::Batch;
use super::server::{Endpoints, PASSWORD};
use crate::acceptors::xmpp::{HEADER, PING, PONG, join, message};

pub(super) struct Xmpp {
    stream: BufReader<Stream>,
    lane: &'static str,
}

impl Xmpp {
    pub(super) async fn join(endpoints: &Endpoints, lane: &'static str) -> Result<Self> {
        let mut client = Self {
            stream: BufReader::new(endpoints.connect(endpoints.xmpp).await?),
            lane,
        };
        let credentials = BASE64_STANDARD.encode(format!("\0{lane}\0{PASSWORD}"));
        let auth = format!(
            "<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>{credentials}</auth>"
        );
        client
            .exchange(&format!("{HEADER}{auth}"), "<success")
            .await?;
        let bind = "<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>r</resource></bind></iq>";
        client
            .exchange(&format!("{HEADER}{bind}"), "</bind></iq>")
            .await?;
        client.exchange(&join(lane), "<subject/></message>").await?;
        Ok(client)
    }

    /// Sends `request`, and reads up to the tag that completes `end`.
    async fn exchange(&mut self, request: &str, end: &str) -> Result<()> {
        self.stream.write_all(request.as_bytes()).await?;
        self.stream.flush().await?;
        let mut input = Vec::new();
        loop {
            let is_open = self.stream.read_until(b'>', &mut input).await? > 0;
            let text = String::from_utf8_lossy(&input);
            ensure!(
                is_open && !text.contains("type='error'"),
                "expected {end}, got {text}"
            );
            if text.contains(end) {
                return Ok(());
            }
        }
    }
}

#[async_trait]
impl Sender for Xmpp {
    /// The broker answers a ping once it has stored or rejected the earlier messages.
    async fn send(&mut self, batch: &Batch) -> Result<()> {
        let stanza = message(&format!("{}@shop", self.lane), &batch.texts[0]);
        self.exchange(&format!("{stanza}{PING}"), PONG).await
    }
}
