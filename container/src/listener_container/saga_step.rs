//! What a worker does in addition for the listener of a saga.

use std::sync::Arc;

use corriere_core::RedeliveryPolicy;
use corriere_core::provider::CauseKind;
use corriere_sql::saga::Envelope;

use super::failure::Failure;
use super::shared::Shared;
use crate::listener::saga_context::SagaContext;
use crate::listener::{Disposition, Invocation};
use crate::saga::{Custody, FailedStep};

pub(super) fn context(shared: &Shared) -> Box<SagaContext> {
    let Shared { listener, settings, .. } = shared;
    let resolver = Arc::clone(&settings.destination_resolver);
    Box::new(SagaContext::new(
        listener.saga_input,
        settings.destination.clone(),
        resolver,
        settings.send_chain.clone(),
    ))
}

/// Runs after the middleware has succeeded, and before the commit.
pub(super) async fn on_success(shared: &Shared, invocation: &mut Invocation) {
    shared.catch_up.reach(shared.settings.clock.moment().to_steady(invocation.message().headers().timestamp));
    // Middleware can succeed without a step. The instance would wait for its own message forever.
    if !invocation.has_transaction() && Envelope::of(invocation.message()).is_some() {
        invocation.roll_back_inbox();
        let step = failed_step(shared, invocation, Disposition::Discard, "middleware dropped the message");
        Box::pin(step.record()).await;
    }
}

/// Offers a failed message to its instance, and returns what remains for the broker to do.
pub(super) async fn on_failure(shared: &Shared, invocation: &Invocation, mut failure: Failure) -> Failure {
    if invocation.saga.is_none() {
        return failure;
    }
    let mut step = failed_step(shared, invocation, failure.disposition, &failure.text);
    if let (CauseKind::Resource, Disposition::Redeliver { delay }) = (failure.kind, failure.disposition) {
        step.disposition = Disposition::Postpone { delay: delay.unwrap_or(step.policy.initial_delay) };
    }
    match (step.record().await, step.disposition) {
        (Custody::Instance, _) => failure.is_stored = true,
        (Custody::Exhausted, _) => failure.disposition = Disposition::DeadLetter,
        // Messages wait in the broker while the database is down, as they do in any other outage.
        (Custody::Broker, Disposition::Postpone { .. }) => {
            shared.catch_up.fall_behind(shared.settings.clock.steady());
            // The instance does not know about the message, so only the broker can keep the later ones behind it.
            failure.kind = CauseKind::Resource;
        }
        (Custody::Broker, _) => {}
    }
    failure
}

fn failed_step<'a>(
    shared: &'a Shared,
    invocation: &'a Invocation,
    disposition: Disposition,
    error: &'a str,
) -> FailedStep<'a> {
    let policy = shared.settings.options.redelivery.apply_to(&RedeliveryPolicy::default());
    FailedStep { listener: &shared.listener, invocation, policy, disposition, error }
}
