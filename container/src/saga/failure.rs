//! Stores a failed message with its instance, so that it holds back only that instance's later messages.

use std::time::Duration;

use corriere_core::{Destination, RedeliveryPolicy};
use corriere_sql::saga::{Envelope, EventKind, Instance, Place, SagaStore};
use corriere_sql::{InboxError, InboxTransaction, sqlx};

use super::call::count;
use crate::listener::saga_context::SagaTarget;
use crate::listener::{Disposition, Invocation, ListenerDef};

/// A task that the method has spawned may still hold the step's transaction, and with it the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The failure of a saga's listener, after its step has been rolled back.
pub(crate) struct FailedStep<'a> {
    pub(crate) listener: &'a ListenerDef,
    pub(crate) invocation: &'a Invocation,
    pub(crate) policy: RedeliveryPolicy,
    pub(crate) disposition: Disposition,
    pub(crate) error: &'a str,
}

/// Who is responsible for a failed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Custody {
    /// The broker applies the error's disposition.
    Broker,
    /// The broker dead-letters the message, which has no attempts left.
    Exhausted,
    /// The instance has the message, so the broker must forget it.
    Instance,
}

impl FailedStep<'_> {
    /// Records the failure in the instance. If that is impossible, the broker keeps the message.
    pub(crate) async fn record(&self) -> Custody {
        let store = self.listener.saga_store(self.invocation.beans());
        let (Some(saga), Some(store), Some(target)) = (self.listener.saga, store, self.target()) else {
            return Custody::Broker;
        };
        let error = match tokio::time::timeout(LOCK_TIMEOUT, self.commit(&store, saga, &target)).await {
            Ok(Ok(custody)) => return custody,
            // A duplicate has succeeded since the rollback, or only the answer to the commit was lost.
            Ok(Err(InboxError::Duplicate)) => return Custody::Instance,
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(saga, key = target.key, error, "cannot record a failure in the saga's instance");
        Custody::Broker
    }

    fn target(&self) -> Option<SagaTarget> {
        if let Some(target) = &self.invocation.saga.as_ref()?.target {
            return Some(target.clone());
        }
        // Either the database is down, or middleware holds back every instance.
        if matches!(self.disposition, Disposition::Postpone { .. }) {
            return None;
        }
        // The instance waits for its own message, also if middleware or the converter has refused it.
        let Envelope { key, method, .. } = Envelope::of(self.invocation.message())?;
        let (key, route, method) = (key.to_owned(), method.to_owned(), method.to_owned());
        Some(SagaTarget { key, route, method, can_be_first: false, is_rejected: false })
    }

    async fn commit(
        &self,
        store: &SagaStore,
        saga: &'static str,
        target: &SagaTarget,
    ) -> Result<Custody, InboxError> {
        let message = self.invocation.message();
        let (mut step, inbox) = store.begin(saga, &target.route, &target.key, message).await?;
        drop(inbox);
        let instance = &mut step.instance;
        if instance.place_of(message) == Place::Premature {
            return Ok(Custody::Instance);
        }
        let custody = match self.invocation.saga.as_ref().and_then(|context| context.return_queue(message)) {
            Some(queue) => self.apply(instance, target, &queue)?,
            None => Custody::Broker,
        };
        let kind = if target.is_rejected { EventKind::Rejected } else { EventKind::Failed };
        instance.log(&target.method, kind, self.error);
        step.can_return = custody != Custody::Instance || instance.queued(message).is_some();
        Box::new(step).commit(Vec::new()).await?;
        count(saga, kind);
        Ok(custody)
    }

    fn apply(
        &self,
        instance: &mut Instance,
        target: &SagaTarget,
        queue: &Destination,
    ) -> sqlx::Result<Custody> {
        let message = self.invocation.message();
        let mut failures = instance.queued(message).map_or(0, |queued| queued.failures);
        let delay = match self.disposition {
            // The method has released the message itself.
            _ if self.invocation.delivery().is_settled() => {
                self.give_up(instance, target, queue)?;
                return Ok(Custody::Broker);
            }
            Disposition::DeadLetter | Disposition::Discard => {
                self.give_up(instance, target, queue)?;
                return Ok(Custody::Broker);
            }
            Disposition::Postpone { delay } => delay,
            Disposition::Redeliver { delay } => {
                failures = failures.saturating_add(1);
                if self.policy.is_exhausted(failures) {
                    self.give_up(instance, target, queue)?;
                    return Ok(Custody::Exhausted);
                }
                delay.unwrap_or_else(|| self.policy.delay_with_jitter(failures, instance.now().0))
            }
        };
        let due_at = instance.now().saturating_add(delay);
        let queued = instance.enqueue(&target.route, message, queue, Some(due_at))?;
        queued.failures = failures;
        queued.can_be_first |= target.can_be_first;
        Ok(Custody::Instance)
    }

    /// Lets the later messages continue. Keeps a copy for an operator's retry if a method should have taken the message.
    fn give_up(&self, instance: &mut Instance, target: &SagaTarget, queue: &Destination) -> sqlx::Result<()> {
        if target.is_rejected || self.disposition == Disposition::Discard {
            instance.consume(&target.route, self.invocation.message());
            return Ok(());
        }
        instance.hold_failed(&target.route, self.invocation.message(), queue)
    }
}
