//! Describes the queues of an application.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{Capability, LagGauge};
use corriere_core::schedule::MANAGEMENT_TOPIC;
use corriere_core::{ConnectionFactory, Destination};
use corriere_templates::outboxes;
use parking_lot::Mutex;

use super::browsed::{Browsed, Scheduled};
use super::stored::{self, StoredRetries};
use super::summary::{Catalog, CatalogProvider, QueueSummary};
use super::without_listener::LocalBroker;
use super::{embedded, embedded_schedule, in_memory};
use crate::internal::{ListenerContainerInternals, QueueSummaryInternals};
use crate::listener_container::{ContainerSettings, ListenerContainer};
use crate::service::instances::Member;
use crate::service::model::{Count, State};
use crate::service::query_locks::QueryLocks;
use crate::service::source::{Backend, Source};

const BROWSED: &str = "this broker shows running messages, short retries and due reminders as waiting, and ActiveMQ shows \
    only the first 400; if a retry is not listed as retrying, delete it in the broker's own console";
const NOT_BROWSED: &str = "this broker does not let a client browse the waiting messages here; use the broker's own tools";
const SHARED_BY_SUBSCRIBERS: &str = "this broker does not let a client browse a subscription, and a scheduled message still \
    belongs to all subscribers of its topic; use the broker's own tools";

#[derive(Debug)]
pub(in crate::service) struct QueueFinder {
    pub(super) member: Arc<Member>,
    pub(super) locks: Arc<QueryLocks>,
    pub(in crate::service) local_broker: Option<LocalBroker>,
    /// The catalogs by key. They are kept, because they have database connections.
    catalogs: Mutex<BTreeMap<String, Arc<dyn Catalog>>>,
}

impl QueueFinder {
    pub(in crate::service) fn new(
        member: Arc<Member>,
        locks: Arc<QueryLocks>,
        factories: &[(String, ConnectionFactory)],
        local_broker: Option<LocalBroker>,
    ) -> Self {
        let queues = Self {
            member,
            locks,
            local_broker,
            catalogs: Mutex::default(),
        };
        // Only an application without listeners shows the queues of all its factories. In an
        // application with listeners, a factory that is used only for sending is assumed to point
        // to another service's queues.
        if queues.member.listeners.all().is_empty() {
            for (_, factory) in factories {
                queues.add_catalog(factory);
            }
        }
        queues
    }

    /// Returns the key of the catalog of `factory`, if it has one.
    pub(super) fn add_catalog(&self, factory: &ConnectionFactory) -> Option<String> {
        let catalog = CatalogProvider::catalog_of(factory)?;
        Some(
            self.catalogs
                .lock()
                .entry(catalog.key())
                .or_insert(catalog)
                .key(),
        )
    }

    /// Returns all queues, with counts that can be `max_age` old. Asks only databases and the
    /// embedded broker, never a remote broker.
    pub(in crate::service) async fn all(
        self: &Arc<Self>,
        max_age: Duration,
    ) -> Result<Vec<QueueSummary>> {
        self.all_including(None, max_age).await
    }

    /// Like [`Self::all`], but the queue named `wanted` is listed even if it is beyond the limit
    /// for backlogs without a listener.
    pub(in crate::service) async fn all_including(
        self: &Arc<Self>,
        wanted: Option<String>,
        max_age: Duration,
    ) -> Result<Vec<QueueSummary>> {
        let queues = Arc::clone(self);
        let read = async move { queues.read(wanted.as_deref(), max_age).await };
        self.locks.run(Backend::Database, Box::pin(read)).await
    }

    async fn read(&self, wanted: Option<&str>, max_age: Duration) -> Result<Vec<QueueSummary>> {
        let containers = self.member.listeners.all();
        let can_keep_retries = containers.iter().any(ListenerContainer::can_keep_retries);
        let instances = if can_keep_retries {
            self.member.instances().await?
        } else {
            Vec::new()
        };

        let mut queues = Vec::new();
        let mut by_catalog = BTreeMap::<String, Vec<ListenerContainer>>::new();
        for container in &containers {
            if let Some(key) = self.add_catalog(&container.settings().factory) {
                by_catalog.entry(key).or_default().push(container.clone());
                continue;
            }
            let mut queue = describe(container).await?;
            let is_embedded = embedded::add_to(&mut queue, container, &containers);
            if !is_embedded && container.can_keep_retries() {
                in_memory::add_to(&mut queue, container, &instances, &self.member);
            }
            queues.push(queue);
        }

        let catalogs = Vec::from_iter(self.catalogs.lock().clone());
        for (key, catalog) in catalogs {
            let containers = by_catalog.remove(&key).unwrap_or_default();
            for mut queue in catalog.queues(&queue_names(&containers), max_age).await? {
                add_listeners(&mut queue, &containers);
                queues.push(queue);
            }
        }

        queues.extend(stored::without_listener(&containers).await?);
        // Make the names unique. The same name can occur on two brokers, and two listeners with
        // selectors can read the same queue.
        let mut names = HashSet::new();
        for queue in &mut queues {
            while !names.insert(queue.name.clone()) {
                queue.name = format!("{} ({})", queue.name, queue.listeners.join(", "));
            }
        }

        if let Some(broker) = &self.local_broker {
            for mut queue in broker.queues_without_listener(&containers, wanted) {
                while !names.insert(queue.name.clone()) {
                    queue.name += " (embedded broker)";
                }
                queues.push(queue);
            }
        }

        Ok(queues)
    }
}

fn queue_names(containers: &[ListenerContainer]) -> Vec<String> {
    let destinations = containers
        .iter()
        .map(|container| &container.settings().destination);
    destinations
        .filter(|destination| !destination.is_topic())
        .map(Destination::to_string)
        .collect()
}

fn add_listeners(queue: &mut QueueSummary, containers: &[ListenerContainer]) {
    let Some(destination) = &queue.destination else {
        return;
    };
    for container in containers {
        let settings = container.settings();
        if settings.destination == *destination
            && subscription_of(settings) == queue.subscription.as_deref()
        {
            queue.listeners.push(container.listener().id);
        }
        queue.is_dead_letter_queue |= settings.dead_letter_queue.as_ref() == Some(destination);
    }
    queue.is_unconsumed &= queue.listeners.is_empty() && !queue.is_dead_letter_queue;
}

/// Describes the queue of a listener whose broker has no catalog.
async fn describe(container: &ListenerContainer) -> Result<QueueSummary> {
    let settings = container.settings();
    let destination = settings.destination.clone();
    let factory = settings.factory.clone().without_client_id();
    let mut queue = QueueSummary::new(destination.to_string(), Some(destination.clone()));
    queue.subscription = subscription_of(settings).map(str::to_owned);
    queue.listeners.push(container.listener().id);

    let can_browse = !destination.is_topic()
        && destination.is_physical()
        && factory.profile().may_have(Capability::Browse);
    let advice = if can_browse {
        BROWSED
    } else if destination.is_topic() {
        SHARED_BY_SUBSCRIBERS
    } else {
        NOT_BROWSED
    };
    queue.advice = Some(advice.to_owned());

    let browsed: Arc<dyn Source> = Arc::new(Browsed {
        factory: factory.clone(),
        queue: destination.clone(),
        selector: settings.selector.clone(),
    });
    queue.set(
        State::Waiting,
        known_backlog(settings),
        can_browse.then_some(browsed),
    );

    if can_list_scheduled(&factory) && destination.is_physical() {
        add_scheduled(&mut queue, settings);
    }

    if let Some((table, owner)) = container.stored_retries() {
        StoredRetries { table, owner }
            .add_to(&mut queue, settings.clock.now())
            .await?;
        // Corriere's broker keeps the retries itself, so an empty table says nothing about them.
        let is_empty = queue
            .count(State::Retrying)
            .is_some_and(|it| it.messages == 0);
        if is_empty && settings.factory.may_have(Capability::BrokerRedelivery) {
            queue.set(State::Retrying, None, None);
        }
    }

    Ok(queue)
}

fn add_scheduled(queue: &mut QueueSummary, settings: &ContainerSettings) {
    let ContainerSettings {
        factory,
        destination,
        selector,
        ..
    } = settings;
    // Under the rules of another broker, a `TestApp` keeps its delayed messages in the outbox.
    if factory.may_have(Capability::Scheduling)
        && let Ok(provider) = factory.provider()
        && embedded_schedule::add_to(queue, &*provider, destination, selector.as_ref())
    {
        return;
    }
    let source = Scheduled {
        factory: factory.clone().without_client_id(),
        destination: destination.clone(),
        selector: selector.clone(),
    };
    queue.set(State::Scheduled, None, Some(Arc::new(source)));
}

/// Returns whether the messages that wait for their delivery time can be listed, in the broker or
/// else in an outbox.
fn can_list_scheduled(factory: &ConnectionFactory) -> bool {
    if !factory.may_have(Capability::Scheduling) {
        return !outboxes::publishing_to(factory).is_empty();
    }
    // NATS delays messages itself, but does not list them.
    let (Ok(provider), Ok(topic)) = (factory.provider(), Destination::topic(MANAGEMENT_TOPIC))
    else {
        return false;
    };
    provider.check_destination(&topic, None).is_ok()
}

/// Returns the backlog if the embedded broker has it, or if the provider measures it for the
/// metrics.
fn known_backlog(settings: &ContainerSettings) -> Option<Count> {
    let subscription = subscription_of(settings);
    if let Some(messages) = settings
        .factory
        .provider()
        .ok()?
        .backlog(&settings.destination, subscription)
    {
        return Some(Count {
            messages,
            is_complete: true,
            due: messages,
            ..Count::default()
        });
    }

    let (.., messages) = LagGauge::all().into_iter().find(|(destination, name, _)| {
        *destination == settings.destination && **name == *subscription.unwrap_or_default()
    })?;
    // On Kafka, a process knows only its own partitions.
    Some(Count {
        messages,
        is_complete: false,
        due: messages,
        ..Count::default()
    })
}

pub(in crate::service) fn subscription_of(settings: &ContainerSettings) -> Option<&str> {
    settings.subscription.name().map(|name| &**name)
}
