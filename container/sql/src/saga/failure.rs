//! Stores a failed message with its saga instance, so that it holds back only that instance's later
//! messages.

use std::time::Duration;

use async_trait::async_trait;
use corriere_container::listener::{Custody, Disposition, FailedDelivery, Invocation, Participant};
use corriere_core::Destination;
use corriere_core::attempts::Attempts;
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::CauseKind;
use corriere_core::text::error_chain;

use super::call::count;
use super::context::{SagaContext, SagaListener, SagaTarget};
use super::store::{Envelope, EventKind, Place, SagaInstance, SagaStore};
use crate::inbox::{InboxError, InboxTransaction};

/// The timeout for recording a failure. A task that the saga's method has spawned may still hold
/// the step's transaction, and therefore the lock on the instance.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

#[async_trait]
impl Participant for SagaContext {
    async fn take_over(&mut self, invocation: &Invocation, failure: FailedDelivery<'_>) -> Custody {
        let step = FailedStep {
            listener: &self.listener,
            target: self.target.take(),
            invocation,
            failure,
        };
        let custody = step.record().await;
        if custody != Custody::Broker || !step.is_postponed() {
            return custody;
        }

        // Messages wait in the broker while the database is down, as they do in any other outage.
        if let Some(store) = self.listener.store(invocation.beans()) {
            store
                .catch_up(invocation.listener())
                .fall_behind(self.listener.clock.steady());
        }
        // The instance does not know about this message, so only the broker can keep later messages
        // from overtaking it.
        Custody::BackPressure
    }
}

/// The failure of a saga's listener, after its step has been rolled back.
pub(super) struct FailedStep<'a> {
    pub(super) listener: &'a SagaListener,
    /// The instance that the step had locked.
    pub(super) target: Option<SagaTarget>,
    pub(super) invocation: &'a Invocation,
    pub(super) failure: FailedDelivery<'a>,
}

impl FailedStep<'_> {
    /// Records the failure in the instance. If that is impossible, the broker keeps the message.
    pub(super) async fn record(&self) -> Custody {
        let saga = self.listener.saga;
        let store = self.listener.store(self.invocation.beans());
        let (Some(store), Some(target)) = (store, self.target()) else {
            return Custody::Broker;
        };

        let error =
            match tokio::time::timeout(LOCK_TIMEOUT, self.commit(&store, saga, &target)).await {
                Ok(Ok(custody)) => return custody,
                // The message has been processed after all. Either a duplicate has succeeded since
                // the rollback, or the commit succeeded and only its answer was lost.
                Ok(Err(InboxError::Duplicate)) => return Custody::Duplicate,
                Ok(Err(error)) => error_chain(&error),
                Err(elapsed) => elapsed.to_string(),
            };

        tracing::warn!(
            saga,
            message_id = self.invocation.message().headers().jms_message_id(),
            error,
            "cannot record a failure in the saga's instance"
        );
        Custody::Broker
    }

    /// Returns whether the message must wait through no fault of its own.
    fn is_postponed(&self) -> bool {
        match self.failure.disposition {
            Disposition::Postpone { .. } | Disposition::RateLimited { .. } => true,
            Disposition::Redeliver { .. } => self.failure.kind == CauseKind::Resource,
            _ => false,
        }
    }

    fn target(&self) -> Option<SagaTarget> {
        if let Some(target) = &self.target {
            return Some(target.clone());
        }
        // The message was postponed before an instance was locked. Either the database is down, or
        // middleware is holding back all messages, so no single instance is at fault.
        if self.is_postponed() {
            return None;
        }

        // When an instance sends a message to itself, such as a timeout, it waits for that message
        // to arrive. The instance must therefore learn of the failure, even if middleware or the
        // converter has refused the message.
        let Envelope { key, method, .. } = Envelope::of(self.invocation.message())?;
        let key = key.to_owned();
        let route = method.to_owned();
        let method = method.to_owned();
        Some(SagaTarget {
            key,
            route,
            method,
            can_be_first: false,
            is_rejected: false,
        })
    }

    async fn commit(
        &self,
        store: &SagaStore,
        saga: &'static str,
        target: &SagaTarget,
    ) -> Result<Custody, InboxError> {
        let message = self.invocation.message();
        let (mut step, inbox) = store
            .begin(saga, &target.route, &target.key, self.invocation)
            .await?;
        drop(inbox);

        let instance = &mut step.instance;
        if instance.place_of(message) == Place::Premature {
            return Ok(Custody::Duplicate);
        }

        let custody = match self.listener.return_queue(message) {
            Some(queue) => self.apply(instance, target, &queue)?,
            None => Custody::Broker,
        };

        let kind = if target.is_rejected {
            EventKind::Rejected
        } else {
            EventKind::Failed
        };
        instance.log(&target.method, kind, self.failure.text);
        step.can_return = !custody.has_message() || instance.queued(message).is_some();
        Box::new(step.without_acknowledgement())
            .commit(Vec::new())
            .await?;
        count(saga, kind);
        Ok(custody)
    }

    fn apply(
        &self,
        instance: &mut SagaInstance,
        target: &SagaTarget,
        queue: &Destination,
    ) -> sqlx::Result<Custody> {
        let message = self.invocation.message();
        let (kind, delay) = match self.failure.disposition {
            // The method has released the message itself.
            _ if self.invocation.delivery().is_settled() => {
                return self.give_up(instance, target, queue);
            }
            Disposition::Postpone { delay } | Disposition::RateLimited { delay } => {
                (CauseKind::Postponed, Some(delay))
            }
            Disposition::Redeliver { delay } => (self.failure.kind, delay),
            _ => return self.give_up(instance, target, queue),
        };

        let mut attempts =
            Attempts::new(instance.queued(message).map_or(0, |queued| queued.failures));
        let attempt = attempts.delivery_count();
        let outcome = attempts.record_failure(kind, delay, &self.listener.policy, instance.now().0);
        let Some(delay) = outcome.delay() else {
            self.give_up(instance, target, queue)?;
            return Ok(Custody::Exhausted);
        };

        let due_at = instance.now().saturating_add(delay);
        let queued = instance.enqueue(&target.route, message, queue, Some(due_at))?;
        queued.failures = attempts.failures();
        queued.can_be_first |= target.can_be_first;
        Ok(Custody::Stored {
            attempt,
            cause: kind,
            delay,
        })
    }

    /// Stops retrying the message, so that the instance's later messages can continue.
    ///
    /// If a method should have processed the message, a copy is kept for an operator to retry.
    fn give_up(
        &self,
        instance: &mut SagaInstance,
        target: &SagaTarget,
        queue: &Destination,
    ) -> sqlx::Result<Custody> {
        if target.is_rejected || self.failure.disposition == Disposition::Discard {
            instance.consume(&target.route, self.invocation.message());
        } else {
            instance.hold_failed(&target.route, self.invocation.message(), queue)?;
        }
        Ok(Custody::Broker)
    }
}
