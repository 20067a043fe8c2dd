//! Middleware that skips duplicate messages (the idempotent consumer pattern).

use std::collections::HashSet;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::internal::{DeliveryInternals, SessionInternals};
use corriere_core::{Message, identity};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::key_store::{KeyStore, KeyStoreTimeout};
use super::layer::{Middleware, Next, record_duplicate};
use crate::listener::{Bypass, Invocation, ListenerError, OrListenerError, Outcome};

/// Middleware that skips a message if the listener has already processed another message with the
/// same idempotency key.
pub(crate) struct IdempotentConsumer {
    /// The name of the header or property that holds the key.
    key_name: String,
    store: Arc<dyn KeyStore>,
    locks: Arc<KeyLocks>,
}

impl IdempotentConsumer {
    pub(crate) fn new(key_name: String, store: Arc<dyn KeyStore>) -> Self {
        Self {
            key_name,
            store,
            locks: Arc::default(),
        }
    }

    fn key(&self, message: &Message) -> Result<String, ListenerError> {
        let key = match self.key_name.as_str() {
            "JMSMessageID" => identity::of(message),
            "JMSCorrelationID" => message
                .headers()
                .correlation_id
                .as_deref()
                .map(str::to_owned),
            property => message.property::<String>(property).or_dead_letter()?,
        };
        key.filter(|key| !key.is_empty())
            .ok_or_else(|| {
                format!(
                    "the message has no `{}`, which `idempotent.key` requires",
                    self.key_name
                )
            })
            .or_dead_letter()
    }

    async fn process(
        &self,
        invocation: &mut Invocation,
        next: Next<'_>,
    ) -> Result<Outcome, ListenerError> {
        if invocation.holds_key_locks {
            // Outer middleware is repeating a successful call. The duplicates have already been
            // removed, and locking the keys again would deadlock.
            return Ok(next.run(invocation).await);
        }

        let listener = invocation.listener();
        let keys: Result<_, _> = invocation
            .deliveries()
            .iter()
            .map(|delivery| self.key(delivery))
            .collect();
        let guard = self.locks.lock(keys?).await;

        let mut new_keys = HashSet::new();
        let mut new_messages = Vec::new();
        for (key, delivery) in guard.keys.iter().zip(invocation.deliveries()) {
            if !self.store.contains(listener, key).await? && new_keys.insert(key) {
                new_messages.push((key.clone(), delivery.clone()));
            } else {
                record_duplicate(listener, delivery);
            }
        }
        if new_messages.is_empty() {
            invocation.bypass = Some(Bypass::Duplicate);
            return Ok(Outcome::DONE);
        }

        invocation.set_deliveries(new_messages.iter().map(|(_, it)| it.clone()).collect());
        invocation.session().set_input_keys(guard.keys.clone());
        let redelivery_requests = invocation.session().redelivery_requests();
        let outcome = next.run(invocation).await;

        // A handler can roll back or release its message and still return `Ok`.
        let has_requested_redelivery =
            invocation.session().redelivery_requests() != redelivery_requests;
        if !has_requested_redelivery && !matches!(outcome, Outcome::Failed(_)) {
            // Store the keys only after success, because the reply or the commit can still fail. If
            // the keys were stored now, the redelivery after such a failure would be skipped as a
            // duplicate, and the handler's sends would be lost.
            let store = Arc::clone(&self.store);
            let session = invocation.session().clone();
            invocation.holds_key_locks = true;
            invocation.on_success(async move {
                // Outer middleware or a repeated handler call may have released the message in the
                // meantime.
                if session.redelivery_requests() != redelivery_requests {
                    return;
                }

                for (key, delivery) in new_messages {
                    // With a stored key, the retry of a dead letter would be skipped.
                    if delivery.was_released() {
                        continue;
                    }
                    if let Err(error) = store.insert(listener, &key).await {
                        tracing::warn!(
                            listener,
                            message_id = delivery.headers().jms_message_id(),
                            error = error.chain(),
                            "cannot store the idempotency key; a duplicate of this message may be \
                             processed again"
                        );
                        // Each further key of a batch could take a whole timeout.
                        if error.source().is::<KeyStoreTimeout>() {
                            break;
                        }
                    }
                }
                drop(guard);
            });
        }

        Ok(outcome)
    }
}

#[async_trait]
impl Middleware for IdempotentConsumer {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        self.process(invocation, next)
            .await
            .unwrap_or_else(Outcome::Failed)
    }
}

/// Locks on the idempotency keys of the messages being processed. A worker that receives a
/// duplicate of such a message waits until processing of the original has finished.
#[derive(Default)]
struct KeyLocks {
    locked: Mutex<HashSet<String>>,
    unlocked: Notify,
}

impl KeyLocks {
    /// Locks all `keys` atomically, so that message batches with overlapping keys cannot deadlock.
    async fn lock(self: &Arc<Self>, keys: Vec<String>) -> KeyGuard {
        loop {
            let unlocked = self.unlocked.notified();
            {
                let mut locked = self.locked.lock();
                if !keys.iter().any(|key| locked.contains(key)) {
                    locked.extend(keys.iter().cloned());
                    return KeyGuard {
                        locks: Arc::clone(self),
                        keys,
                    };
                }
            }
            unlocked.await;
        }
    }
}

struct KeyGuard {
    locks: Arc<KeyLocks>,
    keys: Vec<String>,
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let mut locked = self.locks.locked.lock();
        for key in &self.keys {
            locked.remove(key);
        }
        self.locks.unlocked.notify_waiters();
    }
}
