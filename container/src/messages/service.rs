//! Finds the queues of an application, and the source of their messages in each state.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use anyhow::Result;
use corriere_core::provider::{Capability, LagGauge};
use corriere_core::{ConnectionFactory, Destination};
use corriere_templates::outboxes;
use parking_lot::Mutex;

use super::browsed::{Browsed, Scheduled};
use super::model::{Count, State};
use super::source::{Catalog, CatalogProvider, QueueSummary, Source};
use super::stored::{self, StoredRetries};
use crate::listener_container::{ContainerSettings, ListenerContainer, WeakContainerSet};

const BROWSED: &str = "this broker does not tell waiting from running messages or short retries, and ActiveMQ shows only \
    the first 400; use the broker's own console to purge";
const NOT_BROWSED: &str =
    "this broker does not let a client browse the waiting messages here; use the broker's own tools";

#[derive(Debug)]
pub(super) struct Service {
    pub(super) listeners: WeakContainerSet,
    /// The catalogs by key. They are kept, because they have database connections.
    catalogs: Mutex<BTreeMap<String, Arc<dyn Catalog>>>,
}

impl Service {
    pub(super) fn new(listeners: WeakContainerSet, factories: &[(String, ConnectionFactory)]) -> Self {
        let service = Self { listeners, catalogs: Mutex::default() };
        // Beside listeners, a factory that only sends leads to the queues of another service.
        if service.listeners.all().is_empty() {
            for (_, factory) in factories {
                service.add_catalog(factory);
            }
        }
        service
    }

    /// Returns the key of the catalog of `factory`, if it has one.
    pub(super) fn add_catalog(&self, factory: &ConnectionFactory) -> Option<String> {
        let catalog = CatalogProvider::catalog_of(factory)?;
        Some(self.catalogs.lock().entry(catalog.key()).or_insert(catalog).key())
    }

    /// Asks only databases, never a broker.
    pub(super) async fn queues(&self, is_watching: bool) -> Result<Vec<QueueSummary>> {
        let (mut queues, mut listed) = (Vec::new(), BTreeMap::<String, Vec<ListenerContainer>>::new());
        for container in self.listeners.all() {
            match self.add_catalog(&container.settings().factory) {
                Some(key) => listed.entry(key).or_default().push(container),
                None => queues.push(describe(&container).await?),
            }
        }
        let catalogs = Vec::from_iter(self.catalogs.lock().clone());
        for (key, catalog) in catalogs {
            let containers = listed.remove(&key).unwrap_or_default();
            let expected = queue_names(&containers);
            for mut queue in catalog.queues(&expected, is_watching).await? {
                add_listeners(&mut queue, &containers);
                queues.push(queue);
            }
        }
        queues.extend(stored::without_listener(&self.listeners.all()).await?);
        // Two brokers can have the same name, and two listeners can select from one queue.
        let mut names = HashSet::new();
        for queue in &mut queues {
            while !names.insert(queue.name.clone()) {
                queue.name = format!("{} ({})", queue.name, queue.listeners.join(", "));
            }
        }
        Ok(queues)
    }
}

fn queue_names(containers: &[ListenerContainer]) -> Vec<String> {
    let destinations = containers.iter().map(|container| &container.settings().destination);
    destinations.filter(|destination| !destination.is_topic()).map(Destination::to_string).collect()
}

fn add_listeners(queue: &mut QueueSummary, containers: &[ListenerContainer]) {
    let Some(destination) = &queue.destination else { return };
    for container in containers {
        let settings = container.settings();
        if settings.destination == *destination && subscription_of(settings) == queue.subscription.as_deref()
        {
            queue.listeners.push(container.listener().id);
        }
        queue.has_dead_letters |= settings.dead_letter_queue.as_ref() == Some(destination);
    }
    queue.is_unconsumed &= queue.listeners.is_empty() && !queue.has_dead_letters;
}

/// Describes the queue of a listener whose broker has no catalog.
async fn describe(container: &ListenerContainer) -> Result<QueueSummary> {
    let settings = container.settings();
    let (destination, factory) = (settings.destination.clone(), settings.factory.clone().without_client_id());
    let mut queue = QueueSummary::new(destination.to_string(), Some(destination.clone()));
    queue.subscription = subscription_of(settings).map(str::to_owned);
    queue.listeners.push(container.listener().id);

    let can_browse = !destination.is_topic()
        && destination.is_physical()
        && factory.profile().may_have(Capability::Browse);
    queue.advice = Some(if can_browse { BROWSED } else { NOT_BROWSED }.to_owned());
    let browsed: Arc<dyn Source> = Arc::new(Browsed { factory: factory.clone(), queue: destination.clone() });
    queue.set(State::Waiting, known_backlog(settings), can_browse.then_some(browsed));
    let can_delay =
        factory.profile().may_have(Capability::Scheduling) || !outboxes::publishing_to(&factory).is_empty();
    if can_delay && destination.is_physical() {
        queue.set(State::Scheduled, None, Some(Arc::new(Scheduled { factory, destination })));
    }
    if let Some((table, owner)) = container.stored_retries() {
        StoredRetries { table, owner }.add_to(&mut queue, settings.clock.now()).await?;
    }
    Ok(queue)
}

/// Returns the backlog if the embedded broker has it, or if the provider measures it for the metrics.
fn known_backlog(settings: &ContainerSettings) -> Option<Count> {
    let (subscription, provider) = (subscription_of(settings), settings.factory.provider().ok()?);
    if let Some(backlog) = provider.backlog(&settings.destination, subscription) {
        return Some(Count::exactly(backlog, None));
    }
    let (.., messages) = LagGauge::all().into_iter().find(|(destination, name, _)| {
        *destination == settings.destination && **name == *subscription.unwrap_or_default()
    })?;
    // On Kafka, a process knows only its own partitions.
    Some(Count { messages, is_complete: false, oldest: None })
}

fn subscription_of(settings: &ContainerSettings) -> Option<&str> {
    settings.subscription.name().map(|name| &**name)
}
