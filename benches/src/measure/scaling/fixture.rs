//! A broker that has been filled to a given size.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};
use corriere::broker::Broker;
use corriere::core::{
    AcknowledgeMode, Clock, Connection, ConnectionFactory, Destination, Message, MessageId,
    SendOptions, Session,
};
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{BrokerConfig, DestinationPolicy};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_sql_store::{DataSource, SqlStore, SqlStoreOptions};
use corriere_broker_store::MessageStore;
use corriere_broker_store::fs::Disk;
use corriere_core::DestinationPattern;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Size;

pub(super) const LAST_VALUE_QUEUE: &str = "prices";
pub(super) const LAST_VALUE_KEY: &str = "symbol";
/// The number of ids that [`Fixture::fill`] returns.
pub(super) const SAMPLES: u32 = 25;
const MESSAGES_PER_COMMIT: u32 = 1_000;
const PAYLOAD_BYTES: usize = 128;

#[derive(Clone, Debug)]
pub(super) enum Storage {
    Journal(PathBuf),
    Sqlite(PathBuf),
}

impl Storage {
    pub(super) fn journal(directory: &Path, name: &str) -> Self {
        Self::Journal(directory.join(name))
    }

    async fn open(&self) -> Result<Arc<dyn MessageStore>> {
        Ok(match self {
            Self::Journal(directory) => Arc::new(JournalStore::open(
                Arc::new(Disk),
                JournalOptions::new(directory),
            )?),
            Self::Sqlite(file) => {
                let source = DataSource::from_url(&format!("sqlite:{}", file.display()))?;
                Arc::new(SqlStore::connect(SqlStoreOptions::new(source)).await?)
            }
        })
    }
}

#[derive(Debug)]
pub(super) struct Fixture {
    pub(super) broker: Broker,
    pub(super) factory: ConnectionFactory,
    connection: Connection,
}

impl Fixture {
    pub(super) async fn start(storage: &Storage) -> Result<Self> {
        let mut last_values = DestinationPolicy::new(DestinationPattern::queue(LAST_VALUE_QUEUE)?);
        last_values.last_value_key = Some(LAST_VALUE_KEY.to_owned());
        let config = BrokerConfig {
            policies: vec![last_values],
            ..BrokerConfig::default()
        };
        let broker = Broker::start("scaling", config, storage.open().await?, Clock::system())?;
        let factory = ConnectionFactory::from_url("vm://scaling")?;
        let connection = factory
            .clone()
            .with_client_id("scaling")
            .create_connection()
            .await?;
        connection.start()?;
        Ok(Self {
            broker,
            factory,
            connection,
        })
    }

    /// Starts a broker on empty storage, and sends one message to each of the other queues.
    pub(super) async fn with_destinations(storage: &Storage, size: Size) -> Result<Self> {
        let fixture = Self::start(storage).await?;
        fixture
            .fill(size.destinations, |number| {
                Ok((other_queue(number)?, payload()))
            })
            .await?;
        Ok(fixture)
    }

    pub(super) async fn session(&self, mode: AcknowledgeMode) -> Result<Session> {
        Ok(self.connection.create_session(mode).await?)
    }

    /// Sends `count` messages. Returns the ids of up to [`SAMPLES`] messages that are spread evenly
    /// among them.
    pub(super) async fn fill(
        &self,
        count: u32,
        message: impl Fn(u32) -> Result<(Destination, Message)>,
    ) -> Result<Vec<MessageId>> {
        let (session, mut ids) = (self.session(AcknowledgeMode::Transacted).await?, Vec::new());
        for number in 0..count {
            let (destination, message) = message(number)?;
            let id = session
                .send(&destination, &message, &SendOptions::default())
                .await?;
            if number % count.div_ceil(SAMPLES) == 0 {
                ids.push(id);
            }
            if (number + 1) % MESSAGES_PER_COMMIT == 0 {
                session.commit().await?;
            }
        }
        session.commit().await?;
        session.close().await?;
        Ok(ids)
    }

    pub(super) async fn stop(self) -> Result<()> {
        self.connection.close().await?;
        self.broker.stop();
        Ok(())
    }
}

pub(super) fn other_queue(number: u32) -> Result<Destination> {
    Ok(Destination::queue(&format!("tenant.{number}"))?)
}

pub(super) fn payload() -> Message {
    Message::from_text("x".repeat(PAYLOAD_BYTES))
}

/// Sends a request to the admin API at `url`, and returns the response with its headers. A `null`
/// body is omitted.
pub(super) async fn request(url: &str, method: &str, path: &str, body: &Value) -> Result<String> {
    let address = url.trim_start_matches("http://");
    let prefix = if path == "metrics" { "" } else { "/api/v1" };
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let request = format!(
        "{method} {prefix}/{path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut stream, mut response) = (TcpStream::connect(address).await?, String::new());
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    ensure!(
        response.starts_with("HTTP/1.1 20"),
        "{method} {path} failed: {response}"
    );
    Ok(response)
}
