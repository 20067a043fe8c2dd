//! Decides when the outbox relays, the housekeepers and the timeouts of sagas may publish.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_container::application::{Application, ListenerRegistry};
use corriere_container::beans::Bean;
use corriere_container::extension::RunningExtension;
use corriere_container::internal::{BeansInternals, HealthInternals, ListenerContainerInternals};
use corriere_container::listener_container::ListenerContainer;
use corriere_core::internal::ConnectionFactoryInternals;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::health::DataSources;
use crate::housekeeper::Housekeeper;
use crate::inbox::{KeyOwner, outbox_of, transaction_arguments};
use crate::outbox::Outbox;
use crate::saga::{SagaStore, watch_inputs};

/// The time after which a relay reports the subscription that it is waiting for.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// The background tasks. Dropping this value aborts them.
#[derive(Debug, Default)]
pub(super) struct Publishers {
    tasks: Mutex<Vec<AbortOnDropHandle<()>>>,
    stores: Mutex<Vec<Bean<SagaStore>>>,
    housekeepers: Mutex<Vec<Bean<Housekeeper>>>,
}

impl Publishers {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .lock()
            .push(AbortOnDropHandle::new(tokio::spawn(task)));
    }
}

#[async_trait]
impl RunningExtension for Publishers {
    fn application_started(&self, application: &Application) {
        let beans = application.beans();
        let registry = application.listener_registry();

        for outbox in beans.all::<Outbox>() {
            self.spawn(open_when_subscribed(outbox, registry.clone()));
        }
        for housekeeper in beans.all::<Housekeeper>() {
            self.housekeepers.lock().push(housekeeper.clone());
            self.spawn(async move { housekeeper.run().await });
        }
        for store in beans.all::<SagaStore>() {
            self.stores.lock().push(store.clone());
            self.spawn(watch_inputs(store, registry.clone()));
        }

        // The order of the starts decides who gets a listener id. A race for the next message could
        // give an old service's keys to a new service.
        for container in registry.all() {
            if let Some(argument) = transaction_arguments(container.listener()).next()
                && let Some(owner) = KeyOwner::of(container.listener(), container.settings())
                && let Some(outbox) = outbox_of(argument, beans)
            {
                // If this claim fails, the listener's first message repeats it.
                self.spawn(async move {
                    _ = owner.claim(outbox.database()).await;
                });
            }
        }

        application
            .health()
            .add_indicator(Arc::new(DataSources::of(beans)));
    }

    /// Stops firing saga timeouts and schedules. An outbox that is still waiting for subscriptions
    /// does not start to publish.
    fn application_stopping(&self) {
        self.tasks.lock().iter().for_each(AbortOnDropHandle::abort);
        for store in self.stores.lock().drain(..) {
            store.stop();
        }
        for housekeeper in self.housekeepers.lock().drain(..) {
            self.spawn(async move { housekeeper.keep_renewing().await });
        }
    }

    /// Waits until the tasks have released the database.
    async fn stop(self: Box<Self>) {
        let tasks = self.tasks.into_inner();
        tasks.iter().for_each(AbortOnDropHandle::abort);
        join_all(tasks).await;
    }
}

/// Lets the outbox publish once the broker has answered the application's subscription requests.
///
/// A row that is published before a new subscription exists would reach nobody. However, the broker
/// may refuse a subscription forever, so a refusal holds back only the rows for that subscription.
async fn open_when_subscribed(outbox: Bean<Outbox>, registry: ListenerRegistry) {
    let mut refused = Vec::new();
    for container in registry.all() {
        let listener = container.listener().id;
        let settings = container.settings();
        if !settings.is_subscriber() || !outbox.connection_factory().is_same(&settings.factory) {
            continue;
        }

        if tokio::time::timeout(WARNING_DELAY, is_refused(&container))
            .await
            .is_err()
        {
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
    join_all(
        refused
            .iter()
            .map(|container| release_when_subscribed(&outbox, container)),
    )
    .await;
}

/// Waits for the broker's answer to the subscription of `container`, and returns whether it is a
/// refusal. Returns `false` if the container is paused or stopped first.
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
