//! The `Inbox` handler argument, which runs each handler call in a database transaction and skips
//! duplicate messages.
//!
//! This module may access the handler's transaction, the keys in `corriere_inbox` and the
//! record of their owners. It always goes through `outbox` to send messages, and to delete messages
//! from queues in the same database.

mod argument;
mod key_lock;
mod key_owner;
mod layer;
mod unit_of_work;

use std::fmt::Debug;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use corriere_container::listener::Invocation;
use corriere_core::{Delivery, Message};
use futures_util::future::BoxFuture;
use sqlx::{Any, Pool};
use thiserror::Error;
use tokio::sync::{Mutex, OwnedMutexGuard};

pub(crate) use self::argument::{begin_error, outbox_of, transaction_arguments};
pub(crate) use self::key_lock::KeyLock;
pub(crate) use self::key_owner::KeyOwner;
pub(crate) use self::layer::WatchTransaction;
pub(crate) use self::unit_of_work::UnitOfWork;
use crate::database::begin::BEGIN_WRITE;
use crate::database::{Driver, HandlerTransaction};
use crate::outbox::{Outbox, Route, keys};

/// A handler argument that applies the handler's database changes exactly once per message.
///
/// A broker can deliver the same message twice. The inbox makes your database changes idempotent:
/// it records each message's deduplication key in the same transaction as your changes, and so
/// recognises a duplicate. Keys are kept for seven days by default (`inbox_retention`). The inbox
/// uses the database that is configured in a `[data_sources.NAME]` table.
///
/// ```rust,standalone_crate
/// // Needs Corriere's `postgres`, `mysql` or `sqlite` feature.
/// use corriere::prelude::*;
/// use corriere::sql::sqlx;
///
/// #[jms_listener(queue = "orders", send_to = "emails")]
/// async fn on_order(id: i64, mut inbox: Inbox) -> Result<String, ListenerError> {
///     sqlx::query("UPDATE stock SET reserved = reserved + 1").execute(&mut *inbox).await?;
///     Ok(format!("Order {id} is confirmed"))
/// }
/// ```
///
/// The argument dereferences to a connection with an open transaction, so pass `&mut *inbox` to
/// `sqlx`. When the handler starts, the transaction has already locked the message. Corriere ends
/// the transaction for you:
///
/// - If the handler returns `Ok`, Corriere writes the handler's reply and the messages that it has
///   sent to the outbox. Corriere then commits the transaction, and finally acknowledges the
///   received message.
/// - Otherwise, Corriere rolls the transaction back.
///
/// A message that has been handled before is acknowledged without calling the handler.
///
/// If the queues are in the same PostgreSQL database, the commit itself also sends the outgoing
/// messages and acknowledges the received message. A committed message then cannot be redelivered.
/// A key is therefore stored only if the queues could contain a second copy of the message, for
/// example because its sender may repeat the send.
///
/// `DB` is the `sqlx` driver, such as `Postgres`. The default, `Any`, works with every database but
/// supports only basic column types.
#[derive(Debug)]
pub struct Inbox<DB: Driver = Any>(pub(crate) OwnedMutexGuard<HandlerTransaction<DB>>);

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
    /// The handler moved its `Inbox` argument into a task that was still running when the handler
    /// returned.
    #[error("the `Inbox` argument is still in use after the handler returned")]
    StillInUse,
    /// The transaction ended while the handler was running, for example because of a deadlock.
    #[error(
        "the database rolled back the inbox transaction after a failed statement; the handler must not ignore SQL errors"
    )]
    RolledBack,
    /// The connection to the queues has ended while the handler was running, so the message will be
    /// delivered again.
    #[error("the lease on the message has ended, so the inbox transaction was rolled back")]
    LeaseLost,
    /// PostgreSQL ended the transaction, because the handler went too long without running a
    /// statement.
    #[error(
        "PostgreSQL ended the inbox transaction after its `idle_in_transaction_session_timeout`; give the listener a \
         `timeout` that covers the handler, which extends that limit"
    )]
    IdleTimeout,
    /// The database is unreachable or rejected a statement.
    #[error("the inbox transaction failed")]
    Database(#[from] sqlx::Error),
}

/// The transaction of an [`Inbox`], as its [`UnitOfWork`] holds it. Dropping the handle rolls the
/// transaction back.
pub(crate) trait InboxTransaction: Debug + Send + Sync {
    fn key_lock(&mut self) -> &mut KeyLock;

    /// Writes the handler's `sends` and commits.
    fn commit(
        self: Box<Self>,
        sends: Vec<Arc<Message>>,
    ) -> BoxFuture<'static, Result<(), InboxError>>;
}

impl<DB: Driver> Inbox<DB> {
    /// Begins the transaction for the messages of `invocation`. Waits while another transaction is
    /// processing one of their duplicates.
    async fn begin(
        pool: &Pool<DB>,
        outbox: &Outbox,
        invocation: &mut Invocation,
    ) -> Result<(Self, Box<dyn InboxTransaction>), InboxError> {
        let keys: Option<Vec<_>> = invocation
            .deliveries()
            .iter()
            .map(Delivery::message)
            .map(keys::inbox_key)
            .collect();
        let mut lock = KeyLock::new(
            outbox,
            key_owner::name_of_keys(invocation),
            keys.ok_or(InboxError::MissingKey)?,
            invocation.deliveries(),
        )?;
        lock.omit_needless_keys(outbox, invocation.deliveries());

        let transaction = Arc::new(Mutex::new(
            lock.begin(outbox, pool, BEGIN_WRITE, invocation).await?,
        ));
        let inbox = Self(Arc::clone(&transaction).lock_owned().await);
        Ok((
            inbox,
            Box::new(OpenTransaction {
                transaction,
                route: Arc::clone(outbox.route()),
                lock,
            }),
        ))
    }
}

#[derive(Debug)]
struct OpenTransaction<DB: Driver> {
    transaction: Arc<Mutex<HandlerTransaction<DB>>>,
    route: Arc<Route>,
    lock: KeyLock,
}

impl<DB: Driver> InboxTransaction for OpenTransaction<DB> {
    fn key_lock(&mut self) -> &mut KeyLock {
        &mut self.lock
    }

    fn commit(
        self: Box<Self>,
        sends: Vec<Arc<Message>>,
    ) -> BoxFuture<'static, Result<(), InboxError>> {
        let Self {
            transaction,
            route,
            lock,
        } = *self;
        Box::pin(async move {
            let mut transaction = Arc::into_inner(transaction)
                .ok_or(InboxError::StillInUse)?
                .into_inner();
            if sends.is_empty() {
                return lock.record_and_commit(transaction).await;
            }

            // Check for a rollback before sending. If the handler has run `ROLLBACK` itself, each
            // send would commit immediately.
            lock.record::<DB>(&mut transaction).await?;
            for message in sends {
                route
                    .send::<DB>(&mut transaction, Arc::unwrap_or_clone(message), None)
                    .await?;
            }

            lock.commit(transaction).await
        })
    }
}
