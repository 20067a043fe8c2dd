//! Decides when the timeouts of a saga may fire.
//!
//! After an outage, a timeout must not overtake the messages that have been waiting in the broker.

use corriere_container::application::ListenerRegistry;
use corriere_container::beans::Bean;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener_container::{ContainerState, HoldReason, ListenerContainer};
use corriere_core::Timestamp;

use super::catch_up::SAMPLE_INTERVAL;
use super::input::SagaInput;
use super::store::SagaStore;

/// Keeps telling `store` which sagas may fire their timeouts, until the future is dropped.
pub(crate) async fn watch_inputs(store: Bean<SagaStore>, registry: ListenerRegistry) {
    loop {
        sample_inputs(&store, &registry.all());
        update_ready_sagas(&store, &registry);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

fn sample_inputs(store: &SagaStore, containers: &[ListenerContainer]) {
    store.retain_inputs(|id| {
        containers
            .iter()
            .any(|container| container.listener().id == id)
    });

    for input in containers
        .iter()
        .filter(|container| can_be_overtaken(container))
    {
        let status = input.status();
        let catch_up = store.catch_up(input.listener().id);
        // A worker closes its consumer during a long wait for the `rate_limit`. Such a listener
        // still counts as connected.
        let is_limited = status.hold.as_ref().is_some_and(|hold| {
            hold.reason == HoldReason::RateLimitReached && hold.until.is_some()
        });
        let is_connected =
            (status.subscribed > 0 || is_limited) && status.connection_error.is_none();
        let is_held = status.hold.is_some_and(|hold| match hold.reason {
            // After repeated rate limits, the hold stays marked as a fault even when its wait has
            // ended. Only a retry by the saga can clear the fault. To let that retry happen, the
            // listener counts as held only during the wait.
            HoldReason::RateLimited => hold.until.is_some(),
            _ => hold.is_fault,
        });

        if status.state == ContainerState::Running && !is_held && is_connected {
            catch_up.sample(status.busy == 0 && input.is_unpaused());
        } else if status.busy == 0 {
            // A listener falls behind only if no worker is busy. A busy worker may have closed its
            // consumer just to pass its prefetched messages to the other workers, which is not an
            // outage.
            catch_up.fall_behind(input.settings().clock.steady());
        }
    }
}

/// Lets the due timeouts fire immediately.
///
/// The caller must make sure that the listeners are idle. [`watch_inputs`] would wait for a while
/// before it concludes that they are idle.
pub(crate) fn assume_caught_up(store: &SagaStore, registry: &ListenerRegistry) {
    for input in registry
        .all()
        .iter()
        .filter(|container| can_be_overtaken(container))
    {
        let catch_up = store.catch_up(input.listener().id);
        if input.is_unpaused() {
            catch_up.reach(Timestamp(u64::MAX));
        } else {
            catch_up.fall_behind(input.settings().clock.steady());
        }
    }
    update_ready_sagas(store, registry);
}

/// Lets each saga fire its timeouts, unless one of its listeners may still have a backlog from an
/// outage.
fn update_ready_sagas(store: &SagaStore, registry: &ListenerRegistry) {
    store.set_ready(|| {
        let containers = registry.all();
        let mut ready: Vec<_> = containers
            .iter()
            .filter_map(|container| container.listener().saga)
            .collect();
        ready.sort_unstable();
        ready.dedup();
        for input in containers
            .iter()
            .filter(|container| can_be_overtaken(container))
        {
            if !store.catch_up(input.listener().id).is_done() {
                ready.retain(|saga| input.listener().saga != Some(saga));
            }
        }
        ready
    });
}

/// Returns whether a saga's timeouts could overtake the messages of `container`, because the
/// timeouts arrive through other queues.
fn can_be_overtaken(container: &ListenerContainer) -> bool {
    matches!(
        SagaInput::of(container.listener()),
        Some(SagaInput::Queue | SagaInput::Topic { .. })
    )
}
