//! The broker under test.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use corriere::broker::Broker;
use corriere::core::{Clock, Connection, ConnectionFactory, Destination};
use corriere_broker::BrokerConfig;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_store::fs::Disk;

pub(super) const NAME: &str = "bench";

pub(super) fn queue() -> Result<Destination> {
    Ok(Destination::queue("bench")?)
}

/// Opens and starts a connection to the running [`BenchBroker`].
pub(super) async fn connect() -> Result<Connection> {
    let connection = ConnectionFactory::from_url(&format!("vm://{NAME}"))?
        .create_connection()
        .await?;
    connection.start()?;
    Ok(connection)
}

/// A persistent broker with default settings, and a `vm:` connection to it.
#[derive(Debug)]
pub(super) struct BenchBroker {
    broker: Broker,
    pub(super) connection: Connection,
}

impl BenchBroker {
    pub(super) async fn start(directory: &Path) -> Result<Self> {
        Self::start_with_clock(directory, Clock::system()).await
    }

    pub(super) async fn start_with_clock(directory: &Path, clock: Clock) -> Result<Self> {
        let store = JournalStore::open(Arc::new(Disk), JournalOptions::new(directory.join(NAME)))?;
        let broker = Broker::start(NAME, BrokerConfig::default(), Arc::new(store), clock)?;
        Ok(Self {
            broker,
            connection: connect().await?,
        })
    }

    pub(super) fn broker(&self) -> &Broker {
        &self.broker
    }

    pub(super) async fn stop(self) -> Result<()> {
        self.connection.close().await?;
        self.broker.stop();
        Ok(())
    }
}
