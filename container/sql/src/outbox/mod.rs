//! The transactional outbox.
//!
//! This module may access the outbox's tables, the queues in the same database, and the broker. It
//! also creates the tables of the inbox, the jobs and the service, and deletes expired inbox keys.
//! It never calls a handler.

mod delay;
mod delay_store;
mod entry;
mod holds;
mod install;
pub(crate) mod keys;
pub(crate) mod operations;
#[cfg_attr(not(feature = "postgres"), path = "no_queues.rs")]
mod queues;
pub(crate) mod relay;
mod route;
pub(crate) mod row;
mod send;
pub(crate) mod tables;
mod withdraw;

use std::error::Error as StdError;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_container::application::Error;
use corriere_core::id::ConnectionId;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{Clock, ConnectionFactory, Destination};
use corriere_database::{Dialect, SqlError};
use corriere_templates::outboxes;
use easy_ext::ext;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub use self::keys::MESSAGE_KEY;
pub use self::operations::FailingRow;
pub(crate) use self::queues::{Claimed, DatabaseQueues, Refusal};
pub(crate) use self::relay::OutboxOptions;
use self::relay::Relay;
use self::relay::broker_record::{BrokerName, BrokerRecord};
use self::relay::send_target::SendTarget;
pub(crate) use self::route::Route;
pub(crate) use self::send::JobRoute;
pub(crate) use self::send::statement::MAX_BATCH_BYTES;
pub use self::send::statement::SendStatement;
pub use self::send::{FanOut, SendInTransaction, StoredSend, UniqueSend};
pub use self::tables::OutboxStatus;
use self::tables::Tables;
use crate::database::Database;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The broker to which an outbox publishes.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) factory: ConnectionFactory,
    /// The queues of `factory`, if transactions insert into them directly.
    pub(crate) queues: Option<DatabaseQueues>,
    /// The name under which the database records the broker, or `None` under the test kit.
    pub(crate) name: Option<BrokerName>,
}

/// Publishes the messages that committed transactions have written to a database.
///
/// A database and a broker commit separately. If a service crashes between the two commits, a
/// database change can be saved while its message is never sent. The transactional outbox prevents
/// this. [`SendInTransaction`](crate::SendInTransaction) stores the message as a row in your own
/// transaction. After the commit, a background task called the *relay* sends the message to the
/// broker.
///
/// You need this type only to monitor or stop the relay:
///
/// ```
/// // Needs Corriere's `postgres`, `mysql` or `sqlite` feature.
/// use corriere::prelude::*;
/// use corriere::sql::Outbox;
///
/// async fn print_backlog(app: &Application) -> Result<(), Error> {
///     // The bean has the name of its data source, here `[data_sources.shop]`.
///     let outbox: Bean<Outbox> = app.bean("shop")?;
///     let status = outbox.status().await?;
///     println!(
///         "{} messages are waiting, the oldest for {:?}",
///         status.pending, status.lag
///     );
///     Ok(())
/// }
/// ```
///
/// An application creates an `Outbox` bean for each `[data_sources.NAME]` table in its
/// configuration. Every row is published at least once, and the rows of a message group are
/// published in order. Any number of processes can share the database.
///
/// If the queues are in the same PostgreSQL database, transactions normally insert their messages
/// directly into the queues. These messages still go through the outbox:
///
/// - A message for a composite destination.
/// - A message for a topic, if the application's listeners have not subscribed yet.
/// - A message for a topic that must stay in order behind a message in the outbox.
///
/// Dropping the outbox stops the relay immediately. All async methods are cancel safe.
#[derive(Debug)]
pub struct Outbox {
    relay: Arc<Relay>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Outbox {
    /// Creates or upgrades the outbox and inbox tables, and starts the relay, a background task
    /// that publishes the outbox's messages to `target`. It publishes nothing until
    /// [`Outbox::open`].
    ///
    /// # Errors
    /// Fails if the database is unreachable or its outbox already publishes to another broker, a
    /// privilege is missing, or the schema was created by a newer version of Corriere.
    pub(crate) async fn start(
        database: Database,
        target: Target,
        options: OutboxOptions,
        clock: Clock,
    ) -> Result<Self, Box<dyn StdError + Send + Sync>> {
        let queue_schema = target.queues.as_ref().map(DatabaseQueues::schema);
        install::tables(&database, queue_schema).await?;

        let source = database.source().clone();
        let tables = Tables {
            database: database.clone(),
            clock,
            holder: ConnectionId::unique().to_string(),
        };
        tables
            .check_privileges()
            .await
            .map_err(source.error("use the outbox and inbox tables in"))?;
        tables::add_lease_row(&database)
            .await
            .map_err(source.error("write to"))?;
        if let Some(queues) = &target.queues {
            queues.migrate().await?;
        }

        let broker = match target.name {
            Some(name) => {
                Some(BrokerRecord::register(name, &target.factory, database.clone()).await?)
            }
            None => None,
        };
        let name = broker
            .as_ref()
            .map_or_else(|| target.factory.url().to_owned(), BrokerRecord::expected);
        let send_target = SendTarget::record(&tables, &name, &target.factory, queue_schema).await;
        let send_target = send_target.map_err(source.error("write to"))?;

        let relay = Arc::new(Relay {
            route: Route::new(source.namespace().clone(), target.factory, target.queues),
            database,
            tables,
            broker,
            send_target,
            options,
            stop: CancellationToken::new(),
            is_closed: AtomicBool::new(false),
            last_status: Mutex::default(),
            progress: Mutex::default(),
        });
        relay
            .route
            .factory
            .add_delay_store(Arc::<Relay>::downgrade(&relay));
        outboxes::register(Arc::<Relay>::downgrade(&relay));

        let task = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&relay).run()));
        Ok(Self {
            relay,
            task: Mutex::new(Some(task)),
        })
    }

    /// Returns the database that has the outbox. The transactions of handlers run in the same
    /// database.
    pub(crate) fn database(&self) -> &Database {
        &self.relay.database
    }

    /// Lets the relay publish. Call this method once the application's subscriptions exist.
    pub(crate) fn open(&self) {
        self.relay.route.opened.cancel();
    }

    /// Holds back the rows that `listener` would receive from `source`, until
    /// [`Outbox::release_rows_for`] is called. The relay treats these rows as if the broker had
    /// rejected them.
    pub(crate) fn hold_rows_for(&self, listener: &'static str, source: &Destination) {
        self.relay.route.holds.add(listener, source);
    }

    /// Lets the rows that were held for `listener` succeed at their next retry.
    pub(crate) fn release_rows_for(&self, listener: &str) {
        self.relay.route.holds.remove(listener);
    }

    pub(crate) fn route(&self) -> &Arc<Route> {
        &self.relay.route
    }

    /// Fails if the database is unreachable or read-only.
    pub(crate) async fn probe(&self) -> Result<(), SqlError> {
        self.relay
            .probe()
            .await
            .map_err(self.database().source().error("write to"))
    }

    /// Returns the name of the new broker, if another application has switched this database's
    /// outbox to a different broker.
    pub(crate) fn succeeding_broker(&self) -> Option<String> {
        self.relay.broker.as_ref()?.successor()
    }

    /// Returns the destinations whose rows have not advanced for a minute.
    pub(crate) fn stuck_destinations(&self) -> Vec<String> {
        self.relay.stuck_destinations()
    }

    /// Returns the connection factory that the relay publishes through.
    #[must_use]
    pub fn connection_factory(&self) -> &ConnectionFactory {
        &self.relay.route.factory
    }

    /// Queries the database for the backlog of messages that have not been published yet.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn status(&self) -> Result<OutboxStatus, Error> {
        self.relay
            .tables
            .status()
            .await
            .map_err(|error| self.query_error(error))
    }

    fn query_error(&self, error: sqlx::Error) -> Error {
        Error::Database(self.database().source().error("query")(error).into())
    }

    /// Stops the relay, after waiting up to half of `lease` for the confirmation of its sends.
    ///
    /// The remaining rows stay in the database. They are published by another instance of the
    /// service, or after the next start.
    pub async fn stop(&self) {
        self.stop_relay().await;
        if let Some(broker) = &self.relay.broker {
            broker.release().await;
        }
        self.relay.is_closed.store(true, Ordering::Relaxed);
    }

    /// Gives the relay a moment to publish the rows that are due. A short-lived program would
    /// otherwise exit before the relay's next poll.
    pub(crate) async fn flush(&self) {
        self.open();
        let flushed = async {
            while !self.is_idle().await.unwrap_or(true) {
                self.wake();
                tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
            }
        };
        _ = timeout(FLUSH_TIMEOUT, flushed).await;
    }

    pub(crate) async fn stop_relay(&self) {
        self.relay.stop.cancel();
        let task = self.task.lock().take();
        if let Some(task) = task {
            _ = task.await;
        }
    }

    /// Returns whether the relay has nothing to publish at the moment.
    ///
    /// This is the case if every committed row has been published, is waiting for its due time, or
    /// is waiting for a retry.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn is_idle(&self) -> Result<bool, Error> {
        Ok(!self
            .relay
            .tables
            .has_due_rows()
            .await
            .map_err(|error| self.query_error(error))?)
    }
}

/// The methods of [`Outbox`] that only Corriere's own crates call.
#[ext(OutboxInternals)]
pub impl Outbox {
    /// Returns the kind of database.
    fn dialect(&self) -> Dialect {
        self.database().source().dialect()
    }

    /// Makes the relay check for rows now. Call this method after a commit to avoid waiting for the
    /// next poll.
    fn wake(&self) {
        self.relay.route.wakeup.notify_one();
    }

    /// Returns the backlog as of the relay's last successful measurement. The relay measures it
    /// every 5 s.
    fn last_status(&self) -> OutboxStatus {
        *self.relay.last_status.lock()
    }
}
