//! The outermost layer of a saga's listener.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_container::internal::InvocationParticipantInternals;
use corriere_container::listener::{Disposition, FailedDelivery, Invocation, ListenerDef, Outcome};
use corriere_container::listener_container::ContainerSettings;
use corriere_container::middleware::{Middleware, Next};
use corriere_core::RedeliveryPolicy;
use corriere_core::internal::{ClockInternals, RedeliveryOverridesInternals};
use corriere_core::provider::CauseKind;

use super::context::{SagaContext, SagaListener};
use super::failure::FailedStep;
use super::input::SagaInput;
use super::store::Envelope;
use crate::inbox::{UnitOfWork, begin_error};

/// Makes the saga a participant of each call, so that it also learns of a message that never
/// reaches a method.
pub(crate) struct SagaLayer(Arc<SagaListener>);

impl SagaLayer {
    /// Returns `None` unless `listener` belongs to a saga.
    pub(crate) fn of(listener: &ListenerDef, settings: &ContainerSettings) -> Option<Self> {
        Some(Self(Arc::new(SagaListener {
            saga: listener.saga?,
            input: SagaInput::of(listener)?,
            step: *listener.beans.first()?,
            destination: settings.destination.clone(),
            resolver: Arc::clone(&settings.destination_resolver),
            send_chain: settings.send_chain.clone(),
            policy: settings
                .options
                .redelivery
                .apply_to(&RedeliveryPolicy::default())
                .with_default_backoff()
                .into_owned(),
            clock: settings.clock.clone(),
        })))
    }
}

#[async_trait]
impl Middleware for SagaLayer {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let listener = &self.0;
        invocation.join(SagaContext {
            listener: Arc::clone(listener),
            target: None,
        });
        let store = listener.store(invocation.beans());
        if let Some(store) = &store {
            match store
                .with_original_sender(listener.saga, invocation.message())
                .await
            {
                Ok(Some(message)) => invocation.replace_message(message),
                Ok(None) => {}
                Err(error) => return Outcome::Failed(begin_error(error.into())),
            }
        }

        let outcome = next.run(invocation).await;
        if matches!(outcome, Outcome::Failed(_)) {
            return outcome;
        }

        if let Some(store) = store {
            let sent_at = listener
                .clock
                .moment()
                .to_steady(invocation.message().headers().timestamp);
            store.catch_up(invocation.listener()).reach(sent_at);
        }

        // Middleware can return success without running a step. If the instance has sent this
        // message to itself, the drop must be recorded, or the instance would wait for the message
        // forever.
        let has_step = UnitOfWork::of(invocation).is_some_and(|work| work.has_transaction());
        if !has_step && Envelope::of(invocation.message()).is_some() {
            UnitOfWork::discard(invocation);
            let target = invocation
                .participant::<SagaContext>()
                .and_then(|context| context.target.clone());
            let kind = CauseKind::Failure;
            let disposition = Disposition::Discard;
            let failure = FailedDelivery {
                kind,
                disposition,
                text: "middleware dropped the message",
            };
            FailedStep {
                listener,
                target,
                invocation,
                failure,
            }
            .record()
            .await;
        }

        outcome
    }
}
