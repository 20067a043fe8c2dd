//! Records in the database which broker its outbox publishes to.
//!
//! Any relay can publish any row. If two applications with different brokers shared an outbox, each
//! broker would get some of the other application's messages.
//!
//! The name of a remote broker stays recorded until the configuration replaces it. An embedded
//! broker ends with its process, so its name is valid only while that process keeps renewing it.

use std::error::Error as StdError;
use std::time::Duration;

use corriere_core::ConnectionFactory;
use corriere_core::internal::ConnectionFactoryInternals;
use parking_lot::Mutex;
use sqlx::Row;
use tokio::time::{Instant, sleep, timeout};

use crate::database::{Database, columns};
use crate::outbox::tables::add_lease_row;

/// The start of the name of an embedded broker.
pub(crate) const EMBEDDED: &str = "embedded:";
/// How often the name of an embedded broker is renewed.
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The time without a renewal after which an embedded broker counts as gone.
const MAX_SILENCE: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the new broker has to accept a connection when a data source moves to it. A `failover:`
/// URL would wait forever.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The broker of a data source.
#[derive(Debug)]
pub(crate) struct BrokerName {
    /// The broker's addresses, separated by commas. Two names that have an address in common mean
    /// the same broker.
    pub(crate) name: String,
    /// The name of a previous broker, which `name` is allowed to replace in the database.
    pub(crate) previous: Option<String>,
    /// The name of the data source, for error messages.
    pub(crate) data_source: String,
}

#[derive(Debug)]
pub(crate) struct BrokerRecord {
    own: BrokerName,
    database: Database,
    /// The broker name that the database contained when it was last checked.
    recorded: Mutex<String>,
}

struct Entry {
    name: String,
    renewed_at: i64,
    silence: Duration,
}

impl Entry {
    fn is_embedded(&self) -> bool {
        self.name.starts_with(EMBEDDED)
    }

    fn is_vacant(&self) -> bool {
        self.name.is_empty() || (self.is_embedded() && self.silence > MAX_SILENCE)
    }
}

impl BrokerRecord {
    /// Records the broker `own`. Waits for up to 6 s to see whether another embedded broker is
    /// still running.
    ///
    /// # Errors
    /// Fails if the database is unavailable, or if its outbox already publishes to another broker.
    /// When the data source is switching brokers, also fails if the new broker does not accept a
    /// connection.
    pub(crate) async fn register(
        own: BrokerName,
        factory: &ConnectionFactory,
        database: Database,
    ) -> Result<Self, Box<dyn StdError + Send + Sync>> {
        let own = BrokerName {
            name: columns::bounded(own.name),
            ..own
        };
        let record = Self {
            recorded: Mutex::new(own.name.clone()),
            own,
            database,
        };

        let start = Instant::now();
        let mut first_renewal = None;
        loop {
            let entry = record
                .read()
                .await
                .map_err(record.database.source().error("query"))?;
            let has_renewed = *first_renewal.get_or_insert(entry.renewed_at) != entry.renewed_at;
            // If the database's clock has been set back, the last renewal appears to be in the
            // future. A broker therefore also counts as gone if it has not renewed its name during
            // this wait.
            let is_gone = entry.is_vacant() || (!has_renewed && start.elapsed() > MAX_SILENCE);
            let is_free = is_gone || record.is_own(&entry.name);

            if is_free || record.own.previous.as_ref() == Some(&entry.name) {
                if !is_free {
                    record.check_connection(factory, &entry.name).await?;
                }
                if record
                    .replace(&entry.name)
                    .await
                    .map_err(record.database.source().error("write to"))?
                {
                    return Ok(record);
                }
            } else if has_renewed || !entry.is_embedded() {
                return Err(record.conflict(&entry).into());
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that the new broker accepts a connection before the data source moves to it.
    ///
    /// The check is needed because the move stops the relays that publish to the `recorded` broker.
    async fn check_connection(
        &self,
        factory: &ConnectionFactory,
        recorded: &str,
    ) -> Result<(), String> {
        let factory = factory.clone().without_client_id();
        let reason = match timeout(CONNECT_TIMEOUT, factory.create_connection()).await {
            Ok(Ok(connection)) => {
                _ = timeout(CONNECT_TIMEOUT, connection.close()).await;
                return Ok(());
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {CONNECT_TIMEOUT:?}"),
        };

        Err(format!(
            "database `{}` stays with the broker `{recorded}`, because the new broker `{}` accepts no connection: {reason}",
            self.database.source(),
            self.own.name
        ))
    }

    pub(crate) fn is_embedded(&self) -> bool {
        self.own.name.starts_with(EMBEDDED)
    }

    /// Returns the name that the database must have for this relay to publish.
    pub(crate) fn expected(&self) -> String {
        let recorded = self.recorded.lock();
        if self.is_own(&recorded) {
            recorded.clone()
        } else {
            self.own.name.clone()
        }
    }

    /// Returns the name of the broker that has replaced this application's broker since startup, if
    /// any.
    pub(crate) fn successor(&self) -> Option<String> {
        Some(self.recorded.lock().clone()).filter(|recorded| !self.is_own(recorded))
    }

    /// Renews the name of an embedded broker, and checks whether another broker has taken over.
    pub(crate) async fn refresh(&self) -> sqlx::Result<()> {
        let mut name = self.own.name.clone();
        if !(self.is_embedded() && self.replace(&name).await?) {
            let entry = self.read().await?;
            if !(entry.is_vacant() && self.replace(&entry.name).await?) {
                name = entry.name;
            }
        }

        if !self.is_own(&name) && self.successor().is_none() {
            tracing::warn!(database = %self.database.source(), broker = name, "the database now feeds another broker; this relay stops publishing");
        }
        *self.recorded.lock() = name;
        Ok(())
    }

    /// Gives up the name of an embedded broker, so that another embedded broker can take over
    /// immediately.
    pub(crate) async fn release(&self) {
        if self.is_embedded() {
            let update = "UPDATE corriere_outbox_lease SET broker_renewed_at = 0 WHERE broker = ?";
            let update = self.database.statement(update).bind(&self.own.name);
            // A failure can be ignored, because the name expires once it is no longer renewed.
            _ = timeout(RENEWAL_INTERVAL, self.database.execute(update)).await;
        }
    }

    fn is_own(&self, name: &str) -> bool {
        name.split(',')
            .any(|address| self.own.name.split(',').any(|own| own == address))
    }

    async fn read(&self) -> sqlx::Result<Entry> {
        let select = "SELECT broker, broker_renewed_at, {now} - broker_renewed_at FROM corriere_outbox_lease";
        let Some(row) = self
            .database
            .fetch_optional(self.database.statement(select))
            .await?
        else {
            // The table's only row is missing, so somebody has emptied the tables.
            add_lease_row(&self.database).await?;
            return Ok(Entry {
                name: String::new(),
                renewed_at: 0,
                silence: Duration::ZERO,
            });
        };
        let silence = Duration::from_millis(row.try_get::<i64, _>(2)?.max(0).unsigned_abs());
        Ok(Entry {
            name: columns::text(&row, 0)?,
            renewed_at: row.try_get(1)?,
            silence,
        })
    }

    /// Records the name of this application's broker, provided that the database still contains the
    /// name `recorded`. Returns whether the name was written.
    async fn replace(&self, recorded: &str) -> sqlx::Result<bool> {
        let update = "UPDATE corriere_outbox_lease SET broker = ?, broker_renewed_at = {now} WHERE broker = ?";
        let update = self
            .database
            .statement(update)
            .bind(&self.own.name)
            .bind(recorded);
        Ok(self.database.execute(update).await? > 0)
    }

    fn conflict(&self, entry: &Entry) -> String {
        let database = self.database.source();
        let recorded = &entry.name;
        let BrokerName {
            name, data_source, ..
        } = &self.own;
        let table = format!("data_sources.{data_source}");
        let replace = if entry.is_embedded() {
            "to replace that broker, stop its application first".to_owned()
        } else {
            format!("to move to the new broker, set `{table}.previous_broker = \"{recorded}\"`")
        };
        let separate = match self.database.namespace().schema() {
            Some(_) => format!("give a separate service its own `{table}.schema`"),
            None => "give a separate service its own database".to_owned(),
        };

        format!(
            "database `{database}` sends its messages to the broker `{recorded}`, but this application uses `{name}`; \
             {separate}, or connect both to one broker; {replace}; if both names mean the same broker, give \
             all of them the same `{table}.broker_id`"
        )
    }
}
