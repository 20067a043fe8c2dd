//! STOMP 1.2 over TLS and over secure WebSocket.

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use corriere_broker_net::Stream;
use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::lanes::{Receiver, Sender};
use super::ledger::Batch;
use super::server::{Endpoints, PASSWORD};

enum Link {
    Direct(Box<BufReader<Stream>>),
    WebSocket(Box<WebSocketStream<Stream>>),
}

pub(super) struct Stomp {
    link: Link,
    lane: &'static str,
    ack_id: String,
}

impl Stomp {
    pub(super) async fn connect(endpoints: &Endpoints, lane: &'static str) -> Result<Self> {
        let stream = endpoints.connect(endpoints.stomp).await?;
        Self::log_in(Link::Direct(Box::new(BufReader::new(stream))), lane).await
    }

    pub(super) async fn connect_websocket(
        endpoints: &Endpoints,
        lane: &'static str,
    ) -> Result<Self> {
        let stream = endpoints.connect(endpoints.websocket).await?;
        let (socket, _) = Box::pin(client_async("wss://localhost/", stream)).await?;
        Self::log_in(Link::WebSocket(Box::new(socket)), lane).await
    }

    async fn log_in(link: Link, lane: &'static str) -> Result<Self> {
        let mut client = Self {
            link,
            lane,
            ack_id: String::new(),
        };
        client
            .write(format!(
                "CONNECT\naccept-version:1.2\nlogin:{lane}\npasscode:{PASSWORD}\n\n\0"
            ))
            .await?;
        client.read("CONNECTED").await?;
        Ok(client)
    }

    pub(super) async fn subscribe(mut self) -> Result<Self> {
        let frame = format!(
            "SUBSCRIBE\nid:s\ndestination:/queue/{}\nack:client-individual\n\n\0",
            self.lane
        );
        self.write(frame).await?;
        Ok(self)
    }

    async fn write(&mut self, frame: String) -> Result<()> {
        match &mut self.link {
            Link::Direct(stream) => {
                stream.write_all(frame.as_bytes()).await?;
                stream.flush().await?;
            }
            Link::WebSocket(socket) => socket.send(Message::text(frame)).await?,
        }
        Ok(())
    }

    /// Reads the next frame, which must have the given command.
    async fn read(&mut self, command: &str) -> Result<String> {
        let mut bytes = Vec::new();
        match &mut self.link {
            Link::Direct(stream) => {
                stream.read_until(0, &mut bytes).await?;
            }
            Link::WebSocket(socket) => {
                while bytes.is_empty() {
                    let message = socket.next().await.context("the connection was closed")??;
                    if !message.is_ping() {
                        bytes = message.into_data().to_vec();
                    }
                }
            }
        }
        let frame = String::from_utf8(bytes)?;
        let is_expected = frame.trim_start().starts_with(command) && frame.contains('\0');
        ensure!(is_expected, "expected {command}, got {frame:?}");
        Ok(frame)
    }
}

#[async_trait]
impl Sender for Stomp {
    async fn send(&mut self, batch: &Batch) -> Result<()> {
        let (lane, text) = (self.lane, &batch.texts[0]);
        self.write(format!(
            "SEND\ndestination:/queue/{lane}\npersistent:true\nreceipt:r\n\n{text}\0"
        ))
        .await?;
        self.read("RECEIPT").await?;
        Ok(())
    }
}

#[async_trait]
impl Receiver for Stomp {
    async fn receive(&mut self) -> Result<String> {
        let frame = self.read("MESSAGE").await?;
        let id = frame
            .lines()
            .find_map(|line| line.strip_prefix("ack:"))
            .context("no `ack` header")?;
        self.ack_id = id.to_owned();
        Ok(frame)
    }

    async fn acknowledge(&mut self) -> Result<()> {
        let frame = format!("ACK\nid:{}\n\n\0", self.ack_id);
        self.write(frame).await
    }
}
