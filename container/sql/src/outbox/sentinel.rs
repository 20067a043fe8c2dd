//! Finds out that a data source's connections have died without being closed.
//!
//! A time limit cannot tell that: a statement may be slow, a handler may run for hours, and a full pooler answers nobody.
//! So the sentinel keeps pinging one connection, and lets it stand for the others. They are dead if
//!
//! - it stays silent although a new connection works, or
//! - it has ended, and a new connection leads to another server.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_database::Dialect;
use sqlx::{AnyConnection, ConnectOptions, Connection, Executor};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::failover::{PING_TIMEOUT, RECONNECT_INTERVAL, in_time};
use super::keys::text;
use super::relay::Relay;

const PING_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How much later than a new connection the old one may answer, for example after the server has stood still.
const MAX_LAG: Duration = Duration::from_secs(2);

struct Sentinel {
    relay: Arc<Relay>,
    /// Selects a text that differs between servers.
    identify: &'static str,
}

struct Contact {
    connection: AnyConnection,
    server: String,
}

enum Ping {
    Answered,
    Closed,
    Silent,
}

/// Connects, and adds the task that watches the database of `relay`, unless that is a file.
pub(super) async fn start(relay: Arc<Relay>, tasks: &mut JoinSet<()>) -> sqlx::Result<()> {
    let identify = match relay.source.dialect() {
        Dialect::Postgres => "SELECT EXTRACT(EPOCH FROM pg_postmaster_start_time())::text",
        Dialect::MySql => "SELECT CONCAT(@@hostname, ':', @@port)",
        Dialect::Sqlite => return Ok(()),
    };
    let sentinel = Sentinel { relay, identify };
    let contact = in_time(sentinel.try_connect()).await?;
    tasks.spawn(sentinel.watch(contact));
    Ok(())
}

impl Sentinel {
    async fn watch(self, mut contact: Contact) {
        loop {
            sleep(PING_INTERVAL).await;
            let asked_at = Instant::now();
            let ping = self.ping(&mut contact.connection).await;
            if matches!(ping, Ping::Answered) {
                continue;
            }
            let Contact { server: former_server, connection } = contact;
            drop(connection);
            contact = self.connect().await;
            if matches!(ping, Ping::Silent) || contact.server != former_server {
                tracing::warn!(database = %self.relay.source, "the connections to the database are dead; replacing them");
                self.relay.failover.replace_connections(asked_at);
            }
        }
    }

    async fn ping(&self, connection: &mut AnyConnection) -> Ping {
        let mut answer = pin!(connection.ping());
        if let Ok(result) = timeout(PING_TIMEOUT, answer.as_mut()).await {
            return if result.is_ok() { Ping::Answered } else { Ping::Closed };
        }
        let _recovery = self.relay.failover.begin_recovery();
        let overtaken = async {
            _ = self.connect().await.connection.close().await;
            sleep(MAX_LAG).await;
        };
        tokio::select! {
            biased;
            result = answer => match result {
                Ok(()) => Ping::Answered,
                // The operating system has given up, which it does not for a connection that only waits for an answer.
                Err(sqlx::Error::Io(_)) => Ping::Silent,
                Err(_) => Ping::Closed,
            },
            () = overtaken => Ping::Silent,
        }
    }

    /// Tries until it succeeds. The relay and the health check report the outage.
    async fn connect(&self) -> Contact {
        loop {
            if let Ok(Ok(contact)) = timeout(CONNECT_TIMEOUT, self.try_connect()).await {
                return contact;
            }
            sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn try_connect(&self) -> sqlx::Result<Contact> {
        let mut connection = self.relay.writers.connect_options().connect().await?;
        let server = text(&connection.fetch_one(self.identify).await?, 0)?;
        Ok(Contact { connection, server })
    }
}
