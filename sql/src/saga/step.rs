//! The transaction in which an instance processes one message.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use corriere_core::{Destination, Message};
use futures_util::future::BoxFuture;
use sqlx::{Any, Transaction};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;

use super::instance::deduplication_key;
use super::{EventKind, Instance, RESPONSE_TIMEOUT, SagaStore};
use crate::outbox::inbox::{insert_key, verify_open};
use crate::outbox::{Inbox, InboxError, InboxTransaction, keys, send};

/// The lock of each instance that a step of this process uses or waits for, by saga and key.
pub(super) type Turns = HashMap<(String, String), Weak<Mutex<()>>>;

/// An inbox transaction that has locked one instance. Committing it writes the changes to
/// [`instance`](Self::instance), and dropping it rolls back.
#[derive(Debug)]
pub struct Step {
    transaction: Arc<Mutex<Transaction<'static, Any>>>,
    turn: OwnedMutexGuard<()>,
    listener: String,
    inbox_key: String,
    /// The locked instance.
    pub instance: Instance,
    /// Whether the application has used the transaction, and may have ignored an error that aborted it.
    pub is_shared: bool,
}

impl SagaStore {
    /// Begins the transaction in which `method` processes `message`, and waits for the lock on the instance `key`.
    /// Drop the returned `Inbox` before the commit.
    ///
    /// # Errors
    /// Fails if the message is a duplicate or has no id, or if the database is unavailable.
    pub async fn begin(
        &self,
        saga: &str,
        method: &str,
        key: &str,
        message: &Message,
    ) -> Result<(Step, Inbox), InboxError> {
        let message_key = deduplication_key(message).ok_or(InboxError::MissingKey)?;
        let (listener, inbox_key) = inbox_row(saga, method, &message_key);
        let turn = self.wait_for_turn(saga, key).await;
        let mut transaction = self.shared.tables.begin().await?;
        insert_key::<Any>(&mut transaction, &listener, &inbox_key).await?;
        let mut instance = Instance::lock(&mut transaction, saga, key, self.shared.clock.now()).await?;
        instance.forget_failed(method, message);
        let transaction = Arc::new(Mutex::new(transaction));
        let inbox = Inbox(Arc::clone(&transaction).lock_owned().await);
        Ok((Step { transaction, turn, listener, inbox_key, instance, is_shared: false }, inbox))
    }

    /// Records that `method` has failed on `message`, after its step was rolled back. If `queue` is given, the
    /// instance is failing until the message is processed, and an operator can send the message there again.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn record_failure(
        &self,
        [saga, method, key]: [&str; 3],
        message: &Message,
        queue: Option<&Destination>,
        error: &str,
    ) -> sqlx::Result<()> {
        let record = async {
            let _turn = self.wait_for_turn(saga, key).await;
            let mut transaction = self.shared.tables.begin().await?;
            let mut instance = Instance::lock(&mut transaction, saga, key, self.shared.clock.now()).await?;
            let message_key = deduplication_key(message).unwrap_or_default();
            // A duplicate may have succeeded since the rollback, or only the answer to the commit may have been lost.
            // The inbox then skips the redelivery, so nothing would end the failure.
            let (listener, inbox_key) = inbox_row(saga, method, &message_key);
            let select = "SELECT processed_at FROM corriere_inbox WHERE listener = ? AND message_key = ?";
            let select = sqlx::query(self.shared.tables.dialect.sql(select)).bind(listener).bind(inbox_key);
            if select.fetch_optional(&mut *transaction).await?.is_some() {
                return transaction.rollback().await;
            }
            if let Some(queue) = queue {
                instance.hold_failed(method, message, queue)?;
            } else {
                instance.forget_failed(method, message);
                // A discarded timeout must not be sent again.
                instance.take_timeout(method, message);
            }
            instance.log(method, EventKind::Failed, error);
            instance.save(&mut transaction).await?;
            transaction.commit().await
        };
        // A task that the method has spawned may still hold the step's transaction, and with it the lock.
        timeout(RESPONSE_TIMEOUT, record).await.unwrap_or_else(|elapsed| Err(sqlx::Error::Io(elapsed.into())))
    }

    /// Waits until no other step of this process uses the instance. Waiting for the row's lock instead would take a
    /// connection per message, so one busy instance could leave none for the others.
    async fn wait_for_turn(&self, saga: &str, key: &str) -> OwnedMutexGuard<()> {
        let id = (saga.to_owned(), keys::bounded(key.to_owned()));
        let turn = {
            let mut turns = self.shared.turns.lock();
            turns.retain(|_, turn| turn.strong_count() > 0);
            let entry = turns.entry(id).or_default();
            let turn = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&turn);
            turn
        };
        turn.lock_owned().await
    }
}

/// Returns the primary key of the inbox row that records that `method` has processed a message.
fn inbox_row(saga: &str, method: &str, message_key: &str) -> (String, String) {
    (keys::bounded(format!("saga {saga} {method}")), keys::bounded(message_key.to_owned()))
}

impl InboxTransaction for Step {
    fn commit(self: Box<Self>, sends: Vec<Arc<Message>>) -> BoxFuture<'static, Result<(), InboxError>> {
        let Self { transaction, turn, listener, inbox_key, instance, is_shared } = *self;
        Box::pin(async move {
            let mut transaction = Arc::into_inner(transaction).ok_or(InboxError::StillInUse)?.into_inner();
            if is_shared {
                verify_open::<Any>(&mut transaction, &listener, &inbox_key).await?;
            }
            instance.save(&mut transaction).await?;
            for message in sends {
                send::insert::<Any>(&mut transaction, Arc::unwrap_or_clone(message)).await?;
            }
            transaction.commit().await?;
            drop(turn);
            Ok(())
        })
    }
}
