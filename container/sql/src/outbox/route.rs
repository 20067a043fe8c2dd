//! Chooses where a database transaction writes the messages that it sends.
//!
//! Normally a message becomes a row of the *outbox* table. After the commit, a background task
//! called the *relay* publishes the row to the broker.
//!
//! If the queues are in the same database, the route is *direct*: the transaction inserts the
//! message straight into the queues. A direct route still uses the outbox for a composite
//! destination, and for a topic message that has to wait for a subscription or for an earlier
//! message.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{ConnectionFactory, Destination, Message, Value};
use corriere_database::{Dialect, Namespace};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::holds::Holds;
use super::keys;
use super::queues::DatabaseQueues;
use super::row::{self, NewRow, WITHDRAWAL};
use crate::database::Driver;
use crate::database::failover::in_time;
use crate::job_tables::JobTables;

/// The routes of this process. A send that has only a template finds its route in this list.
static RUNNING: Mutex<Vec<Weak<Route>>> = Mutex::new(Vec::new());

/// The path that messages take from a data source to its broker.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) namespace: Namespace,
    pub(crate) factory: ConnectionFactory,
    /// The queues of `factory`, if they are in this database.
    pub(crate) queues: Option<DatabaseQueues>,
    /// Whether a handler's transaction has turned out to have a stricter isolation level than read
    /// committed. Such a transaction cannot delete its message.
    pub(crate) has_strict_isolation: AtomicBool,
    /// A one-time signal that the application's subscriptions exist, so that the relay may begin to
    /// publish. Cancelling the token gives the signal; it does not stop anything.
    pub(super) opened: CancellationToken,
    /// The listeners whose subscriptions the broker has refused. A topic message that one of these
    /// listeners would miss waits in the outbox.
    pub(super) holds: Holds,
    /// Notified when this process is about to write a message, so that the relay looks for it
    /// soon.
    pub(super) sending: Notify,
    /// Notified when rows have been committed, which ends the relay's wait for its next poll.
    pub(super) wakeup: Notify,
    /// The tables of tracked messages and stored schedules, if the database has them.
    pub(crate) job_tables: OnceLock<Arc<JobTables>>,
    /// The factory of a test's own template, which leads to the same broker as `factory`.
    pub(crate) test_factory: OnceLock<ConnectionFactory>,
}

impl Route {
    /// Creates a route, which [`Route::running`] lists until it is dropped.
    pub(super) fn new(
        namespace: Namespace,
        factory: ConnectionFactory,
        queues: Option<DatabaseQueues>,
    ) -> Arc<Self> {
        let route = Arc::new(Self {
            namespace,
            factory,
            queues,
            has_strict_isolation: AtomicBool::new(false),
            opened: CancellationToken::new(),
            holds: Holds::default(),
            sending: Notify::new(),
            wakeup: Notify::new(),
            job_tables: OnceLock::new(),
            test_factory: OnceLock::new(),
        });

        let mut running = RUNNING.lock();
        running.retain(|route| route.strong_count() > 0);
        running.push(Arc::downgrade(&route));
        route
    }

    /// Returns the routes of this process whose database is of the kind `dialect`.
    pub(super) fn running(dialect: Dialect) -> Vec<Arc<Self>> {
        RUNNING
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|route| route.namespace.dialect() == dialect)
            .collect()
    }

    /// Returns whether the templates of `factory` belong to this route's application.
    pub(super) fn serves(&self, factory: &ConnectionFactory) -> bool {
        self.factory.is_same(factory)
            || self
                .test_factory
                .get()
                .is_some_and(|test_factory| test_factory.is_same(factory))
    }

    /// Returns whether the queues are in this database.
    pub(crate) fn is_direct(&self) -> bool {
        self.queues.is_some()
    }

    /// Wakes the relay after a transaction has committed. Does nothing if the queues are in this
    /// database, because sends then normally bypass the relay.
    pub(crate) fn announce_sends(&self) {
        if !self.is_direct() {
            self.wakeup.notify_one();
        }
    }

    /// Returns the queues if `message` can be inserted into them, and `None` if it belongs in the
    /// outbox.
    pub(crate) fn queues_for(&self, message: &Message) -> Option<&DatabaseQueues> {
        let queues = self.queues.as_ref()?;
        let destination = message.headers().destination.as_ref()?;
        // Only the outbox can keep a message until a subscription exists.
        let awaits_subscription = destination.is_topic()
            && (!self.opened.is_cancelled() || self.holds.listener_for(destination).is_some());
        if awaits_subscription || destination.is_composite() {
            None
        } else {
            Some(queues)
        }
    }

    /// Writes `message` so that it is sent if the transaction of `connection` commits.
    ///
    /// The message's headers must already be set. Messages without a group stay in order if they
    /// have the same destination and `sender`.
    ///
    /// A message with the [`WITHDRAWAL`] property is not sent. It is a request to delete the outbox
    /// row whose key is the property's value, and to cancel the tracked message with that id.
    pub(crate) async fn send<DB: Driver>(
        &self,
        connection: &mut DB::Connection,
        mut message: Message,
        sender: Option<&str>,
    ) -> sqlx::Result<()> {
        if let Some(key) = message
            .properties()
            .get(&WITHDRAWAL)
            .and_then(Value::as_str)
        {
            if let Some(tables) = self.job_tables.get() {
                for statement in [tables.free_key(key), tables.cancel(&[key.to_owned()])] {
                    statement.execute::<DB>(connection).await?;
                }
            }
            let delete = "DELETE FROM corriere_outbox WHERE message_key = ?";
            return DB::execute(connection, self.namespace.sql(delete), &[key], None)
                .await
                .map(drop);
        }

        row::prepare(&mut message)?;
        self.insert::<DB>(connection, &message, sender).await
    }

    /// Inserts a message that has been through [`row::prepare`] into the queues or the outbox.
    pub(super) async fn insert<DB: Driver>(
        &self,
        connection: &mut DB::Connection,
        message: &Message,
        sender: Option<&str>,
    ) -> sqlx::Result<()> {
        if let Some(queues) = self.queues_for(message)
            && !follows_outbox_row::<DB>(connection, &self.namespace, message, sender).await?
        {
            return in_time(queues.send::<DB>(connection, message)).await;
        }
        NewRow::of(message, sender)
            .insert::<DB>(connection, &self.namespace)
            .await
    }
}

/// Returns whether `message` is for a topic, and an earlier message with the same group key is
/// still in the outbox. `message` must then go into the outbox too, or it would overtake the
/// earlier message.
async fn follows_outbox_row<DB: Driver>(
    connection: &mut DB::Connection,
    namespace: &Namespace,
    message: &Message,
    sender: Option<&str>,
) -> sqlx::Result<bool> {
    if !message
        .headers()
        .destination
        .as_ref()
        .is_some_and(Destination::is_topic)
    {
        return Ok(false);
    }
    let group = keys::group_key(message, sender);
    if group.is_empty() {
        return Ok(false);
    }

    // `execute` returns the number of affected rows. For a `SELECT`, PostgreSQL reports the number
    // of selected rows.
    let select_earlier = "SELECT 1 FROM corriere_outbox WHERE message_group = ? LIMIT 1";
    Ok(DB::execute(connection, namespace.sql(select_earlier), &[&group], None).await? > 0)
}
