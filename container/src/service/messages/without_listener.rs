//! The backlogs of the application's embedded broker that none of its listeners consumes.
//!
//! They remain after a queue or a subscription is renamed, a listener is removed, or a name is
//! misspelled.

use std::cmp::Reverse;
use std::sync::Arc;

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{EmbeddedBacklog, Provider, SubscriptionKind};
use corriere_core::{ConnectionFactory, Destination};

use super::browsed::Scheduled;
use super::embedded::{self, exact_count};
use super::summary::QueueSummary;
use crate::internal::{ListenerContainerInternals, QueueSummaryInternals};
use crate::listener_container::{ContainerSettings, ListenerContainer};
use crate::service::model::State;

/// The number of backlogs that get a row and gauges of their own. One further row sums up the rest.
const MAX_ROWS: usize = 100;
/// The number of backlogs that the warning at startup names.
const MAX_NAMED: usize = 10;

const OTHER_QUEUES: &str = "other queues of the embedded broker";

const NO_LISTENER: &str = "no listener of this application receives from this queue; unless a \
    template does, add or enable a listener, or delete the messages";
const NO_SUBSCRIBER: &str = "no listener of this application uses this subscription, but it keeps \
    collecting messages; to delete it, call `app.broker()?.delete_subscription(client_id, name)` \
    or a session's `unsubscribe` once; a shared subscription has the client id `@shared`, and a \
    session deletes it with `unsubscribe_shared`";
const NO_OWNER: &str = "no listener of this application uses this dead-letter queue; to handle \
    the letters, add a listener that receives from it";
const SCHEDULED_FOR_TOPIC: &str = "a scheduled message belongs to all subscribers of its topic, so \
    it cannot be deleted here; use `JmsTemplate::cancel_scheduled`";
const NOT_LISTED: &str = "only the 100 largest backlogs without a listener are listed; empty them \
    to see the others, or select a queue by its name with `app.service()`";
const MAY_BELONG_TO_OTHERS: &str = "other processes can use the embedded broker, so the queues \
    without a listener may be theirs; set `broker.admin` to see them in the broker's own console";

/// The broker that the application itself has started.
#[derive(Debug)]
pub(crate) struct LocalBroker {
    /// A factory that connects directly to the broker.
    factory: ConnectionFactory,
    /// The URLs of all factories that reach the broker.
    urls: Vec<String>,
    disabled_listeners: Vec<ContainerSettings>,
}

impl LocalBroker {
    /// Returns `None` if none of `factories` reaches a broker whose URL passes `is_local`.
    pub(crate) fn find(
        factories: &[(String, ConnectionFactory)],
        is_local: impl Fn(&str) -> bool,
        disabled_listeners: Vec<ContainerSettings>,
    ) -> Option<Self> {
        let mut local = Vec::from_iter(factories.iter().map(|(_, factory)| factory));
        local.retain(|factory| factory.broker_urls().iter().any(|url| is_local(url)));

        let mut direct = local.first()?.broker_factories().into_iter();
        Some(Self {
            factory: direct.find(|it| is_local(it.url()))?.without_client_id(),
            urls: local.iter().map(|it| it.url().to_owned()).collect(),
            disabled_listeners,
        })
    }

    /// Describes the largest backlogs that none of `containers` shows, and the one named `wanted`.
    pub(super) fn queues_without_listener(
        &self,
        containers: &[ListenerContainer],
        wanted: Option<&str>,
    ) -> Vec<QueueSummary> {
        let Ok(provider) = self.factory.provider() else {
            return Vec::new();
        };
        let listeners = containers.iter().map(ListenerContainer::settings);
        let (mut backlogs, has_remote_clients) = self.unused_by(listeners, &*provider);

        let mut others = QueueSummary::new(OTHER_QUEUES.to_owned(), None);
        if has_remote_clients && !backlogs.is_empty() {
            others.advice = Some(MAY_BELONG_TO_OTHERS.to_owned());
            return vec![others];
        }

        let rest = backlogs.split_off(MAX_ROWS.min(backlogs.len()));
        if let Some(wanted) = wanted {
            backlogs.extend(rest.iter().find(|it| name_of(it) == wanted).cloned());
        }
        let mut queues = Vec::from_iter(backlogs.iter().map(|it| self.describe(it, &*provider)));

        if !rest.is_empty() {
            let pending = rest.iter().map(|backlog| backlog.pending).sum();
            let scheduled = rest.iter().map(|backlog| backlog.scheduled).sum();
            others.set(State::Waiting, Some(exact_count(pending, 0)), None);
            others.set(State::Scheduled, Some(exact_count(scheduled, 0)), None);
            others.is_unconsumed = rest.iter().any(|it| it.pending > 0 && is_unconsumed(it));
            others.advice = Some(NOT_LISTED.to_owned());
            queues.push(others);
        }
        queues
    }

    /// Warns about the recovered backlogs for which the application declares no listener.
    pub(in crate::service) fn warn_about_abandoned(&self, containers: &[ListenerContainer]) {
        let Ok(provider) = self.factory.provider() else {
            return;
        };
        let listeners = containers.iter().map(ListenerContainer::settings);
        let (mut backlogs, has_remote_clients) =
            self.unused_by(listeners.chain(&self.disabled_listeners), &*provider);
        // A topic passes its scheduled messages on, also to the queues of a virtual topic.
        backlogs.retain(|backlog| backlog.is_recovered && !is_bare_topic(backlog));
        if has_remote_clients || backlogs.is_empty() {
            return;
        }

        let mut names = Vec::new();
        for backlog in backlogs.iter().take(MAX_NAMED) {
            names.push(format!(
                "{} in {}",
                message_count(backlog),
                name_of(backlog)
            ));
        }
        if backlogs.len() > MAX_NAMED {
            names.push(format!("{} more backlogs", backlogs.len() - MAX_NAMED));
        }
        tracing::warn!(
            "the embedded broker has recovered messages for which this program declares no \
             listener: {}; unless a template receives them, add the listener again, or delete \
             them in the console",
            names.join(", ")
        );
    }

    /// Returns the backlogs that none of `listeners` consumes or dead-letters to, largest first.
    /// Also returns whether the broker has remote clients.
    fn unused_by<'a>(
        &self,
        listeners: impl Iterator<Item = &'a ContainerSettings>,
        provider: &dyn Provider,
    ) -> (Vec<EmbeddedBacklog>, bool) {
        let Some(found) = provider.embedded_backlogs() else {
            return (Vec::new(), false);
        };
        let listeners = Vec::from_iter(listeners.filter(|settings| self.serves(settings)));
        let dead_letter_queues: Vec<Destination> = listeners
            .iter()
            .flat_map(|settings| settings.dead_letter_queues(provider))
            .collect();

        let mut backlogs = found.backlogs;
        backlogs.retain(|backlog| {
            let has_letters = |queue: &Destination| queue.includes(&backlog.destination);
            !listeners.iter().any(|settings| consumes(settings, backlog))
                && !dead_letter_queues.iter().any(has_letters)
        });
        backlogs.sort_by_key(|backlog| Reverse(message_count(backlog)));
        (backlogs, found.has_remote_clients)
    }

    fn serves(&self, listener: &ContainerSettings) -> bool {
        self.urls.iter().any(|url| url == listener.factory.url())
    }

    fn describe(&self, backlog: &EmbeddedBacklog, provider: &dyn Provider) -> QueueSummary {
        let EmbeddedBacklog {
            destination,
            subscription,
            client_id,
            ..
        } = backlog;
        let mut summary = QueueSummary::new(name_of(backlog), Some(destination.clone()));
        summary.subscription = subscription.name().map(ToString::to_string);
        summary.is_dead_letter_queue = backlog.is_dead_letter_queue;
        summary.is_unconsumed = is_unconsumed(backlog);
        summary.advice = Some(advice_on(backlog).to_owned());

        if let Some(queue) =
            provider.embedded_queue(destination, subscription, client_id.as_deref())
        {
            let mut disabled = self.disabled_listeners.iter();
            let is_declared = disabled.any(|it| self.serves(it) && consumes(it, backlog));
            embedded::add_without_listener(&mut summary, &queue, is_declared);
        }
        if summary.subscription.is_none() {
            let source = Scheduled {
                factory: self.factory.clone(),
                destination: destination.clone(),
                selector: None,
            };
            let count = exact_count(backlog.scheduled, 0);
            summary.set(State::Scheduled, Some(count), Some(Arc::new(source)));
        }
        summary
    }
}

fn consumes(listener: &ContainerSettings, backlog: &EmbeddedBacklog) -> bool {
    match &backlog.subscription {
        SubscriptionKind::Unnamed => listener.destination.includes(&backlog.destination),
        SubscriptionKind::Durable(_) => {
            listener.subscription == backlog.subscription
                && listener.factory.client_id() == backlog.client_id.as_deref()
        }
        shared => listener.subscription == *shared,
    }
}

fn message_count(backlog: &EmbeddedBacklog) -> u64 {
    backlog.pending + backlog.scheduled
}

/// Returns whether `backlog` has the scheduled messages of a topic.
fn is_bare_topic(backlog: &EmbeddedBacklog) -> bool {
    backlog.destination.is_topic() && backlog.subscription.name().is_none()
}

fn is_unconsumed(backlog: &EmbeddedBacklog) -> bool {
    !backlog.has_consumer && !backlog.is_dead_letter_queue && !is_bare_topic(backlog)
}

/// Returns a name that depends on no other backlog. The quotes keep two subscriptions from having
/// the same name.
fn name_of(backlog: &EmbeddedBacklog) -> String {
    let destination = &backlog.destination;
    match (backlog.subscription.name(), &backlog.client_id) {
        (None, _) => destination.to_string(),
        (Some(name), None) => format!("{destination} (shared subscription {name:?})"),
        (Some(name), Some(client)) => {
            format!("{destination} (subscription {name:?} of client {client:?})")
        }
    }
}

fn advice_on(backlog: &EmbeddedBacklog) -> &'static str {
    if is_bare_topic(backlog) {
        SCHEDULED_FOR_TOPIC
    } else if backlog.destination.is_topic() {
        NO_SUBSCRIBER
    } else if backlog.is_dead_letter_queue {
        NO_OWNER
    } else {
        NO_LISTENER
    }
}
