//! Decides when the outbox relays and the timeouts of sagas may publish.

use std::time::Duration;

use corriere_sql::Outbox;
use corriere_sql::saga::SagaStore;
use futures_util::future::join_all;
use tokio_util::task::AbortOnDropHandle;

use crate::beans::{Bean, Beans};
use crate::listener::SagaInput;
use crate::listener_container::{ContainerState, ListenerContainer, ListenerRegistry, SAMPLE_INTERVAL};

/// The time after which a relay reports the subscription that it is waiting for.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// The background tasks. Dropping this value aborts them.
#[derive(Debug, Default)]
pub(super) struct Publishers {
    tasks: Vec<AbortOnDropHandle<()>>,
    stores: Vec<Bean<SagaStore>>,
}

impl Publishers {
    /// Starts the tasks. Call this function once the listeners have been started.
    pub(super) fn start(registry: &ListenerRegistry, beans: &Beans) -> Self {
        let mut tasks = Vec::new();
        for outbox in beans.all::<Outbox>() {
            tasks.push(AbortOnDropHandle::new(tokio::spawn(open_when_subscribed(outbox, registry.clone()))));
        }
        let stores: Vec<_> = beans.all::<SagaStore>().collect();
        if !stores.is_empty() {
            tasks.push(AbortOnDropHandle::new(tokio::spawn(watch_inputs(stores.clone(), registry.clone()))));
        }
        Self { tasks, stores }
    }

    /// Fires no more timeouts, and keeps a waiting outbox closed. Call this method before the listeners stop.
    pub(super) fn stop(&self) {
        self.tasks.iter().for_each(AbortOnDropHandle::abort);
        for store in &self.stores {
            store.stop();
        }
    }

    /// Waits until the stopped tasks have released their beans, which must be dropped in order.
    pub(super) async fn join(self) {
        for task in self.tasks {
            _ = task.await;
        }
    }
}

/// A row that is published before a new subscription exists would reach nobody. A refusal can last forever, so it holds
/// back only the rows for that subscription.
async fn open_when_subscribed(outbox: Bean<Outbox>, registry: ListenerRegistry) {
    let mut refused = Vec::new();
    for container in registry.all() {
        let (listener, settings) = (container.listener().id, container.settings());
        if !settings.is_subscriber() || !outbox.connection_factory().is_same(&settings.factory) {
            continue;
        }
        if tokio::time::timeout(WARNING_DELAY, is_refused(&container)).await.is_err() {
            tracing::warn!(
                listener,
                "the outbox publishes nothing until the broker has answered this listener"
            );
        }
        if is_refused(&container).await {
            tracing::error!(
                listener,
                destination = %settings.destination,
                error = container.status().connection_error,
                "subscription refused; the outbox keeps its rows until this listener has subscribed or is stopped"
            );
            outbox.hold_rows_for(listener, &settings.destination);
            refused.push(container);
        }
    }
    outbox.open();
    join_all(refused.iter().map(|container| release_when_subscribed(&outbox, container))).await;
}

/// Waits for the broker's answer to the subscription of `container`. Returns `false` if it is paused or stopped first.
async fn is_refused(container: &ListenerContainer) -> bool {
    tokio::select! {
        biased;
        () = container.ready() => false,
        () = container.wait_for_refusal() => true,
    }
}

async fn release_when_subscribed(outbox: &Outbox, container: &ListenerContainer) {
    container.ready().await;
    outbox.release_rows_for(container.listener().id);
}

async fn watch_inputs(stores: Vec<Bean<SagaStore>>, registry: ListenerRegistry) {
    loop {
        for input in registry.all().iter().filter(|container| can_be_overtaken(container)) {
            let status = input.status();
            let is_connected = status.subscribed > 0 && status.connection_error.is_none();
            if status.state == ContainerState::Running && status.suspended.is_none() && is_connected {
                input.catch_up().sample(status.busy == 0 && input.is_receiving());
            } else if status.busy == 0 {
                // A busy worker may only have closed its consumer to hand its prefetch to the others.
                input.catch_up().fall_behind(input.settings().clock.steady());
            }
        }
        update_ready_sagas(&stores, &registry);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Lets each saga fire its timeouts, unless one of its inputs may still hold messages from an outage.
pub(crate) fn update_ready_sagas(stores: &[Bean<SagaStore>], registry: &ListenerRegistry) {
    for store in stores {
        store.set_ready(|| ready_sagas(&registry.all()));
    }
}

fn ready_sagas(containers: &[ListenerContainer]) -> Vec<&'static str> {
    let mut ready: Vec<_> = containers.iter().filter_map(|container| container.listener().saga).collect();
    ready.sort_unstable();
    ready.dedup();
    for input in containers.iter().filter(|input| can_be_overtaken(input) && !input.catch_up().is_done()) {
        ready.retain(|saga| input.listener().saga != Some(saga));
    }
    ready
}

/// Returns whether `container` is an input of a saga whose timeouts travel through other queues.
fn can_be_overtaken(container: &ListenerContainer) -> bool {
    matches!(container.listener().saga_input, Some(SagaInput::Queue | SagaInput::Topic { .. }))
}
