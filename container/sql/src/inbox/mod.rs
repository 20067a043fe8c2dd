//! The `Inbox` handler argument, which runs each handler call in a database transaction and skips duplicate
//! messages.

mod argument;
mod deadlock;
mod unit_of_work;

use std::fmt::Debug;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use corriere_core::{Delivery, Message};
use corriere_database::{Dialect, Namespace};
use futures_util::future::BoxFuture;
use sqlx::{Any, Pool, Transaction};
use thiserror::Error;
use tokio::sync::{Mutex, OwnedMutexGuard};

pub(crate) use self::argument::{begin_error, transaction_arguments};
pub(crate) use self::deadlock::TrackResponder;
pub(crate) use self::unit_of_work::UnitOfWork;
use crate::outbox::{BeginWrite, Driver, Route, keys};

/// A handler argument that applies the handler's database changes exactly once per message.
///
/// The argument dereferences to a connection with an open transaction, so pass `&mut *inbox` to `sqlx`. The
/// transaction has already inserted the message's deduplication key. If the handler returns `Ok`, the
/// container writes the handler's sends and its reply to the outbox, commits, and then acknowledges the
/// message. Otherwise it rolls back. A message whose key is already recorded is acknowledged without calling
/// the handler. If the queues are in the same PostgreSQL database, that one commit also sends and acknowledges.
///
/// `DB` is the `sqlx` driver, such as `Postgres`. The default, `Any`, works with every database but supports
/// only basic column types.
#[derive(Debug)]
pub struct Inbox<DB: Driver = Any>(pub(crate) OwnedMutexGuard<Transaction<'static, DB>>);

impl<DB: Driver> Deref for Inbox<DB> {
    type Target = DB::Connection;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<DB: Driver> DerefMut for Inbox<DB> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// The reason why the transaction of an [`Inbox`] could not begin or commit.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum InboxError {
    /// The inbox has already processed a message with the same deduplication key.
    #[error("a message with the same deduplication key has already been processed")]
    Duplicate,
    /// The message has no deduplication key, because the sender disabled message ids.
    #[error(
        "the inbox requires a `JMSMessageID` or a `corriereMessageKey` property, but the message has neither"
    )]
    MissingKey,
    /// The handler moved its `Inbox` argument into a task that was still running when the handler returned.
    #[error("the `Inbox` argument is still in use after the handler returned")]
    StillInUse,
    /// The transaction ended while the handler was running, for example because of a deadlock.
    #[error(
        "the database rolled back the inbox transaction after a failed statement; the handler must not ignore SQL errors"
    )]
    RolledBack,
    /// The connection to the queues has ended while the handler was running, so the message will be delivered again.
    #[error("the lease on the message has ended, so the inbox transaction was rolled back")]
    LeaseLost,
    /// The database is unreachable or rejected a statement.
    #[error("the inbox transaction failed: {0}")]
    Database(#[from] sqlx::Error),
}

/// The transaction of an [`Inbox`], as its [`UnitOfWork`] holds it. Dropping the handle rolls the transaction back.
pub(crate) trait InboxTransaction: Debug + Send + Sync {
    /// Writes the sends and commits.
    fn commit(self: Box<Self>, work: Work<'_>) -> BoxFuture<'_, Result<(), InboxError>>;
}

/// What a handler has done to the broker, which commits with its transaction.
#[derive(Debug)]
pub(crate) struct Work<'a> {
    pub(crate) sends: Vec<Arc<Message>>,
    /// The messages that it has processed.
    pub(crate) deliveries: &'a [Delivery],
}

/// Commits the transaction that has processed `deliveries`.
pub(crate) async fn commit<DB: Driver>(
    route: &Route,
    transaction: Transaction<'static, DB>,
    deliveries: &[Delivery],
) -> Result<(), InboxError> {
    if route.commit(transaction, deliveries).await? { Ok(()) } else { Err(InboxError::LeaseLost) }
}

impl<DB: Driver> Inbox<DB> {
    /// Begins a transaction that records the idempotency keys of `messages`. If another transaction has
    /// already inserted one of the keys, the table's primary key constraint blocks this call until that
    /// transaction ends.
    async fn begin(
        pool: &Pool<DB>,
        route: Arc<Route>,
        listener: &str,
        messages: Vec<&Message>,
    ) -> Result<(Self, Box<dyn InboxTransaction>), InboxError> {
        let keys: Option<Vec<_>> = messages.into_iter().map(keys::inbox_key).collect();
        let mut keys = keys.ok_or(InboxError::MissingKey)?;
        // A common lock order prevents deadlocks between overlapping batches.
        keys.sort_unstable();
        let listener = keys::bounded(listener.to_owned());
        let mut transaction = pool.begin_write().await?;
        for key in &keys {
            insert_key::<DB>(&mut transaction, &route.namespace, &listener, key).await?;
        }
        let transaction = Arc::new(Mutex::new(transaction));
        let inbox = Self(Arc::clone(&transaction).lock_owned().await);
        let key = keys.pop().unwrap_or_default();
        Ok((inbox, Box::new(OpenTransaction { transaction, route, listener, key })))
    }
}

#[derive(Debug)]
struct OpenTransaction<DB: Driver> {
    transaction: Arc<Mutex<Transaction<'static, DB>>>,
    route: Arc<Route>,
    listener: String,
    key: String,
}

impl<DB: Driver> InboxTransaction for OpenTransaction<DB> {
    fn commit(self: Box<Self>, work: Work<'_>) -> BoxFuture<'_, Result<(), InboxError>> {
        let Self { transaction, route, listener, key } = *self;
        Box::pin(async move {
            let mut transaction = Arc::into_inner(transaction).ok_or(InboxError::StillInUse)?.into_inner();
            verify_open::<DB>(&mut transaction, &route.namespace, &listener, &key).await?;
            for message in work.sends {
                route.send::<DB>(&mut transaction, Arc::unwrap_or_clone(message), None).await?;
            }
            commit(&route, transaction, work.deliveries).await
        })
    }
}

/// Records that `listener` has processed the message with the deduplication key `key`.
pub(crate) async fn insert_key<DB: Driver>(
    connection: &mut DB::Connection,
    namespace: &Namespace,
    listener: &str,
    key: &str,
) -> Result<(), InboxError> {
    let insert = match DB::dialect(connection) {
        // `verify_open` reads this setting, which lasts until the transaction ends.
        Dialect::Postgres => {
            "INSERT INTO corriere_inbox (processed_at, listener, message_key) VALUES ({now}, ?, ?) \
             RETURNING set_config('corriere.inbox_key', message_key, true)"
        }
        Dialect::MySql | Dialect::Sqlite => {
            "INSERT INTO corriere_inbox (processed_at, listener, message_key) VALUES ({now}, ?, ?)"
        }
    };
    match DB::execute(connection, namespace.sql(insert), &[listener, key], None).await {
        Ok(_) => Ok(()),
        Err(sqlx::Error::Database(error)) if error.is_unique_violation() => Err(InboxError::Duplicate),
        Err(error) => Err(error.into()),
    }
}

/// Fails if the transaction that inserted `key` has been aborted, in which case `COMMIT` would still report success.
pub(crate) async fn verify_open<DB: Driver>(
    connection: &mut DB::Connection,
    namespace: &Namespace,
    listener: &str,
    key: &str,
) -> Result<(), InboxError> {
    // PostgreSQL caches a sequential scan as the plan for a table that it has analysed while empty, so the table is
    // only consulted if the transaction has ended. The key still exists if the handler has committed by itself.
    if DB::dialect(connection) == Dialect::Postgres {
        let is_open = "SELECT 1 WHERE current_setting('corriere.inbox_key', true) = ?";
        if DB::execute(connection, namespace.sql(is_open), &[key], None).await? > 0 {
            return Ok(());
        }
    }
    let verify =
        "UPDATE corriere_inbox SET processed_at = processed_at WHERE listener = ? AND message_key = ?";
    match DB::execute(connection, namespace.sql(verify), &[listener, key], None).await? {
        0 => Err(InboxError::RolledBack),
        _ => Ok(()),
    }
}
