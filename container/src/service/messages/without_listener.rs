//! The backlogs of the application's embedded broker that none of its listeners consumes.
//!
//! They remain after a queue or a subscription is renamed, a listener is removed, or a name is
//! misspelled.

use std::cmp::Reverse;

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{
    EmbeddedBacklog, EmbeddedBacklogs, Provider, SHARED_CLIENT_ID, SubscriptionKind,
};
use corriere_core::{ConnectionFactory, Destination};

use super::embedded::{self, exact_count};
use super::embedded_schedule;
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
    template does, add a listener, or delete the messages";
const NO_OWNER: &str = "no listener of this application uses this dead-letter queue; to handle \
    the letters, add a listener that receives from it";
const SCHEDULED_FOR_TOPIC: &str = "a scheduled message belongs to all subscribers of its topic, so \
    it cannot be deleted here; use `JmsTemplate::cancel_scheduled`";
const NOT_LISTED: &str = "only the largest backlogs without a listener are listed; empty them to \
    see the others, or select a queue by its name with `app.service()`";
const MAY_BELONG_TO_OTHERS: &str = "other processes can use the embedded broker, so the queues \
    without a listener may be theirs; set `broker.admin` to see them in the broker's own console";

/// The broker that the application itself has started.
#[derive(Debug)]
pub(crate) struct LocalBroker {
    /// A factory that connects directly to the broker.
    factory: ConnectionFactory,
    /// The URLs of all factories that reach the broker.
    urls: Vec<String>,
    /// The id and the settings of each disabled listener.
    disabled_listeners: Vec<(&'static str, ContainerSettings)>,
}

impl LocalBroker {
    /// Returns `None` if none of `factories` reaches a broker whose URL passes `is_local`.
    pub(crate) fn find(
        factories: &[(String, ConnectionFactory)],
        is_local: impl Fn(&str) -> bool,
        disabled_listeners: Vec<(&'static str, ContainerSettings)>,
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
        let EmbeddedBacklogs {
            mut backlogs,
            has_remote_clients,
        } = self.not_shown_by(containers, &*provider);

        let mut others = QueueSummary::new(OTHER_QUEUES.to_owned(), None);
        if has_remote_clients && !backlogs.is_empty() {
            others.advice = Some(MAY_BELONG_TO_OTHERS.to_owned());
            return vec![others];
        }

        let rest = backlogs.split_off(MAX_ROWS.min(backlogs.len()));
        if let Some(wanted) = wanted {
            backlogs.extend(rest.iter().find(|it| name_of(it) == wanted).cloned());
        }
        let owners = self.owners(containers, &*provider);
        let describe = |backlog| self.describe(backlog, &owners, &*provider);
        let mut queues = Vec::from_iter(backlogs.iter().map(describe));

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
        let EmbeddedBacklogs {
            mut backlogs,
            has_remote_clients,
        } = self.not_shown_by(containers, &*provider);
        let owners = self.owners(containers, &*provider);
        backlogs.retain(|backlog| !owners.iter().any(|owner| owner.owns(backlog)));
        // A topic passes its scheduled messages on, also to the queues of a virtual topic.
        backlogs.retain(|backlog| backlog.is_recovered && !is_scheduled_for_topic(backlog));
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

    /// Returns the backlogs that appear on the pages of none of `containers`, largest first.
    fn not_shown_by(
        &self,
        containers: &[ListenerContainer],
        provider: &dyn Provider,
    ) -> EmbeddedBacklogs {
        let mut found = provider.embedded_backlogs().unwrap_or_default();
        let listeners = containers.iter().map(ListenerContainer::settings);
        let listeners = Vec::from_iter(listeners.filter(|settings| self.serves(settings)));
        let mut dead_letter_queues = Vec::new();
        for settings in &listeners {
            dead_letter_queues.extend(settings.dead_letter_queues(provider));
            let topics = topics_of(settings, provider);
            dead_letter_queues.extend(settings.former_dead_letter_queues(&topics));
        }

        let backlogs = &mut found.backlogs;
        backlogs.retain(|backlog| {
            // A listener's page cannot browse a dead-letter queue whose name is a wildcard, so only
            // an equal name counts.
            !listeners.iter().any(|settings| consumes(settings, backlog))
                && !dead_letter_queues.contains(&backlog.destination)
        });
        backlogs.sort_by_key(|backlog| Reverse(message_count(backlog)));
        found
    }

    /// Returns the declared listeners that use this broker, whether they are enabled or not.
    fn owners<'a>(
        &'a self,
        containers: &'a [ListenerContainer],
        provider: &dyn Provider,
    ) -> Vec<Owner<'a>> {
        let enabled = containers
            .iter()
            .map(|it| Owner::new(it.listener().id, it.settings(), provider));
        let disabled = self.disabled_listeners.iter().map(|(id, settings)| Owner {
            is_disabled: true,
            ..Owner::new(id, settings, provider)
        });
        let all = enabled.chain(disabled);
        all.filter(|owner| self.serves(owner.settings)).collect()
    }

    fn serves(&self, listener: &ContainerSettings) -> bool {
        self.urls.iter().any(|url| url == listener.factory.url())
    }

    fn describe(
        &self,
        backlog: &EmbeddedBacklog,
        owners: &[Owner<'_>],
        provider: &dyn Provider,
    ) -> QueueSummary {
        let EmbeddedBacklog {
            destination,
            subscription,
            client_id,
            ..
        } = backlog;
        let mut summary = QueueSummary::new(name_of(backlog), Some(destination.clone()));
        summary.subscription = subscription.name().map(ToString::to_string);

        let owner = owners.iter().find(|owner| owner.owns(backlog));
        let has_letters = owner.is_some_and(|owner| owner.has_letters_in(backlog));
        summary.is_dead_letter_queue = backlog.is_dead_letter_queue || has_letters;
        summary.is_unconsumed = is_unconsumed(backlog) && !has_letters;
        summary.advice = Some(owner.map_or_else(|| advice_on(backlog), Owner::advice));

        if let Some(queue) =
            provider.embedded_queue(destination, subscription, client_id.as_deref())
        {
            let is_declared = owner.is_some_and(|owner| consumes(owner.settings, backlog));
            embedded::add_without_listener(&mut summary, &queue, is_declared);
        }
        if summary.subscription.is_none() {
            embedded_schedule::add_to(&mut summary, provider, destination, None);
        }
        summary
    }
}

/// A declared listener, to which a backlog can belong although the listener's page lacks it.
struct Owner<'a> {
    id: &'a str,
    settings: &'a ContainerSettings,
    is_disabled: bool,
    dead_letter_queues: Vec<Destination>,
}

impl<'a> Owner<'a> {
    fn new(id: &'a str, settings: &'a ContainerSettings, provider: &dyn Provider) -> Self {
        // An expired message goes to the broker's dead-letter queue, even if the listener names
        // another one.
        let topics = topics_of(settings, provider);
        let sources = topics
            .iter()
            .chain([&settings.destination])
            .flat_map(Destination::members);
        let of_broker = sources.flat_map(|source| provider.dead_letter_queues(&source));
        Self {
            id,
            settings,
            is_disabled: false,
            dead_letter_queues: of_broker
                .chain(settings.dead_letter_queue.clone())
                .chain(settings.former_dead_letter_queues(&topics))
                .collect(),
        }
    }

    fn owns(&self, backlog: &EmbeddedBacklog) -> bool {
        consumes(self.settings, backlog) || self.has_letters_in(backlog)
    }

    fn has_letters_in(&self, backlog: &EmbeddedBacklog) -> bool {
        let mut queues = self.dead_letter_queues.iter();
        queues.any(|queue| queue.includes(&backlog.destination))
    }

    fn advice(&self) -> String {
        let id = self.id;
        if self.is_disabled {
            format!(
                "these messages belong to the listener `{id}`, which is disabled; enable it to \
                 handle them"
            )
        } else {
            format!(
                "these are dead letters of the listener `{id}`, which its page cannot show; to \
                 handle them, add a listener that receives from this queue"
            )
        }
    }
}

/// Returns the topics that the durable subscription of `listener` has had.
fn topics_of(listener: &ContainerSettings, provider: &dyn Provider) -> Vec<Destination> {
    let client_id = listener.factory.client_id();
    let queue = provider.embedded_queue(&listener.destination, &listener.subscription, client_id);
    queue.map_or_default(|queue| queue.topics())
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

fn is_scheduled_for_topic(backlog: &EmbeddedBacklog) -> bool {
    backlog.destination.is_topic() && backlog.subscription.name().is_none()
}

fn is_unconsumed(backlog: &EmbeddedBacklog) -> bool {
    !backlog.has_consumer && !backlog.is_dead_letter_queue && !is_scheduled_for_topic(backlog)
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

fn advice_on(backlog: &EmbeddedBacklog) -> String {
    if let Some(name) = backlog.subscription.name() {
        let client_id = backlog.client_id.as_deref().unwrap_or(SHARED_CLIENT_ID);
        return format!(
            "no listener of this application uses this subscription, but it keeps collecting \
             messages; to delete it, call `app.broker()?.delete_subscription({client_id:?}, \
             {name:?})` once"
        );
    }
    let advice = if is_scheduled_for_topic(backlog) {
        SCHEDULED_FOR_TOPIC
    } else if backlog.is_dead_letter_queue {
        NO_OWNER
    } else {
        NO_LISTENER
    };
    advice.to_owned()
}
