//! The waiting and the retrying messages of a broker in this process.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use anyhow::{Result, bail};
use async_trait::async_trait;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{
    Capability, EmbeddedCounts, EmbeddedMessage, EmbeddedQueue, QueueChange, QueuePart,
};
use corriere_core::{Message, Selector};
use parking_lot::Mutex;

use super::browsed::{is_selected_by, was_scheduled};
use super::shared_ids;
use super::summary::QueueSummary;
use crate::internal::{ListenerContainerInternals, QueueSummaryInternals, QueuedMessageInternals};
use crate::listener_container::ListenerContainer;
use crate::service::error::ServiceError;
use crate::service::model::{Count, Operation, QueuedMessage, State};
use crate::service::source::{Backend, Listing, ListingBuilder, MAX_PAGE_BYTES, Query, Source};

/// The maximum number of ids that a count reads at once. The broker is locked meanwhile.
const MAX_IDS: usize = 5_000;
const QUEUE_ADVICE: &str =
    "the embedded broker shows running messages and due reminders as waiting";
const SUBSCRIPTION_ADVICE: &str = "the embedded broker shows running messages as waiting; a \
    scheduled message belongs to all subscribers of its topic, so it cannot be deleted here, and \
    running it now delivers it to all of them";

/// Describes the waiting and the retrying messages of `container` in `summary`. Returns `false` if
/// its broker is not embedded, or if it has neither a physical queue nor a durable subscription.
pub(super) fn add_to(
    summary: &mut QueueSummary,
    container: &ListenerContainer,
    all_containers: &[ListenerContainer],
) -> bool {
    let settings = container.settings();
    let destination = &settings.destination;
    let subscription = &settings.subscription;
    let client_id = settings.factory.client_id();
    let provider = settings.factory.provider().ok();
    let Some(queue) =
        provider.and_then(|it| it.embedded_queue(destination, subscription, client_id))
    else {
        return false;
    };

    let shares_queue = |other: &&ListenerContainer| {
        let other = other.settings();
        other.destination == *destination
            && other.subscription == *subscription
            && (subscription.durable_name().is_none() || other.factory.client_id() == client_id)
    };
    let source = |part| -> Arc<dyn Source> {
        Arc::new(Embedded {
            queue: Arc::clone(&queue),
            part,
            // A topic has already applied the selector.
            selector: if destination.is_topic() {
                None
            } else {
                settings.selector.clone()
            },
            listeners: all_containers
                .iter()
                .filter(shares_queue)
                .cloned()
                .collect(),
            has_declared_listener: true,
        })
    };

    let counts = queue.counts();
    // A `TestApp` can have the rules of a broker that lets no client browse.
    let can_browse = settings.factory.profile().may_have(Capability::Browse);
    summary.set(
        State::Waiting,
        Some(waiting_count(&counts)),
        can_browse.then(|| source(QueuePart::Waiting)),
    );
    if can_browse {
        let advice = if destination.is_topic() {
            SUBSCRIPTION_ADVICE
        } else {
            QUEUE_ADVICE
        };
        summary.advice = Some(advice.to_owned());
    }

    let retries = source(QueuePart::Retries);
    if summary.count(State::Retrying).is_some() {
        // Under the rules of another broker, a `TestApp` can also have stored retries.
        summary.add(
            State::Retrying,
            "broker".to_owned(),
            counts.retries,
            retries,
        );
    } else {
        summary.set(State::Retrying, Some(retry_count(&counts)), Some(retries));
    }
    true
}

/// Describes the waiting and the retrying messages of a `queue` that has no listener in this
/// process.
pub(super) fn add_without_listener(
    summary: &mut QueueSummary,
    queue: &Arc<dyn EmbeddedQueue>,
    has_declared_listener: bool,
) {
    let source = |part| -> Option<Arc<dyn Source>> {
        Some(Arc::new(Embedded {
            queue: Arc::clone(queue),
            part,
            selector: None,
            listeners: Vec::new(),
            has_declared_listener,
        }))
    };
    let counts = queue.counts();
    summary.set(
        State::Waiting,
        Some(waiting_count(&counts)),
        source(QueuePart::Waiting),
    );
    summary.set(
        State::Retrying,
        Some(retry_count(&counts)),
        source(QueuePart::Retries),
    );
}

fn waiting_count(counts: &EmbeddedCounts) -> Count {
    Count {
        due_for: counts.longest_wait,
        ..exact_count(counts.waiting, counts.waiting)
    }
}

fn retry_count(counts: &EmbeddedCounts) -> Count {
    Count {
        due_for: counts.longest_retry_wait,
        ..exact_count(counts.retries, counts.due_retries)
    }
}

pub(super) fn exact_count(messages: u64, due: u64) -> Count {
    Count {
        messages,
        due,
        is_complete: true,
        ..Count::default()
    }
}

#[derive(Debug)]
struct Embedded {
    queue: Arc<dyn EmbeddedQueue>,
    part: QueuePart,
    /// The listener's selector. Messages that do not match it are meant for other consumers.
    selector: Option<Selector>,
    /// The listeners of the queue. Any of them can be waiting for one of its retries.
    listeners: Vec<ListenerContainer>,
    /// Whether the application has a listener for the queue, even a disabled one. Otherwise nothing
    /// will ever take the due reminders, so a bulk action includes them.
    has_declared_listener: bool,
}

impl Embedded {
    /// Counts all retries without reading their bodies.
    fn count_retries(&self, query: &Query) -> Listing {
        let limit = query.limit.min(MAX_IDS);
        let found = self.queue.retry_ids(query.after, limit);
        let last = if found.len() == limit {
            found.last()
        } else {
            None
        };
        Listing {
            next: last.map(|(position, _)| *position),
            examined: found.len() as u64,
            ids: found.into_iter().map(|(_, id)| id).collect(),
            ..Listing::default()
        }
    }

    /// Returns `ids`, with the broker's own id in the place of each JMS id. Fails if a JMS id names
    /// several messages.
    async fn resolve_jms_ids(&self, ids: &[String]) -> Result<Vec<String>> {
        let mut resolved = ids.to_vec();
        let jms_ids = jms_ids_among(ids);
        if jms_ids.is_empty() {
            return Ok(resolved);
        }

        resolved.retain(|id| !jms_ids.contains(id));
        let mut candidates = HashMap::<_, Vec<_>>::new();
        let mut visit = |found: EmbeddedMessage| {
            if let Some(jms_id) = found.message.headers().jms_message_id()
                && jms_ids.contains(&jms_id)
                && is_selected_by(self.selector.as_ref(), &found.message)
            {
                let origin = shared_ids::origin_of(&found.message);
                let described = format!("`{}` ({origin})", found.id);
                candidates.entry(jms_id).or_default().push(described);
                resolved.push(found.id);
            }
            true
        };
        self.queue.scan(self.part, None, 0, &mut visit).await;

        if let Some((id, all)) = candidates.iter().find(|(_, all)| all.len() > 1) {
            bail!(shared_ids::ambiguous(
                id,
                all,
                "select one of them by its own id"
            ));
        }
        Ok(resolved)
    }
}

fn jms_ids_among<'a>(ids: impl IntoIterator<Item = &'a String>) -> HashSet<&'a String> {
    ids.into_iter().filter(|id| id.starts_with("ID:")).collect()
}

#[async_trait]
impl Source for Embedded {
    fn backend(&self) -> Backend {
        Backend::Broker
    }

    fn operations(&self) -> &'static [Operation] {
        match self.part {
            QueuePart::Waiting => &[Operation::List, Operation::Delete],
            QueuePart::Retries => &[Operation::List, Operation::RunNow, Operation::Delete],
        }
    }

    async fn list(&self, query: &Query) -> Result<Listing> {
        if query.cause.is_some() {
            let reason = "the embedded broker stores no error with a retry, so it cannot select \
                by cause; select by the message's content or id";
            bail!(ServiceError::Refused(reason.to_owned()));
        }
        let selects_all =
            query.conditions.is_empty() && query.ids.is_none() && self.selector.is_none();
        if self.part == QueuePart::Retries && query.is_count && selects_all {
            return Ok(self.count_retries(query));
        }

        let jms_ids = jms_ids_among(query.ids.iter().flatten());
        let mut builder = ListingBuilder::new(query, MAX_PAGE_BYTES);
        let mut visit = |found: EmbeddedMessage| {
            // Fired reminders and running retries are listed as waiting, because no other source
            // shows them. A count leaves them out, so that a bulk action does not touch them.
            let is_spared = query.is_count
                && self.part == QueuePart::Waiting
                && self.has_declared_listener
                && (found.has_failed || was_scheduled(&found.message));
            if is_spared || !is_selected_by(self.selector.as_ref(), &found.message) {
                return true;
            }
            // The message keeps the id by which the query has asked for it.
            let id = match found.message.headers().jms_message_id() {
                Some(id) if jms_ids.contains(&id) => id,
                _ => found.id,
            };
            let message = QueuedMessage {
                attempts: Some(found.failures),
                due_at: found.due_at,
                ..QueuedMessage::new(id, Arc::unwrap_or_clone(found.message))
            };
            builder.examine(found.position, message)
        };
        // The broker cannot look up a JMS id, so the whole queue must be read for one.
        let ids = if jms_ids.is_empty() {
            query.ids.clone().map(Vec::from_iter)
        } else {
            None
        };
        let unreadable = self
            .queue
            .scan(self.part, ids.as_deref(), query.after, &mut visit)
            .await;
        Ok(Listing {
            is_truncated: unreadable > 0,
            ..builder.finish()
        })
    }

    async fn apply(&self, operation: Operation, ids: &[String]) -> Result<u64> {
        let change = match operation {
            Operation::RunNow => QueueChange::EndDelay,
            _ => QueueChange::Delete(self.part),
        };
        let deleted_retries = Mutex::new(Vec::new());
        let filter = |message: &Message| {
            let is_selected = is_selected_by(self.selector.as_ref(), message);
            if is_selected && change == QueueChange::Delete(QueuePart::Retries) {
                deleted_retries.lock().push(message.headers().clone());
            }
            is_selected
        };
        let ids = self.resolve_jms_ids(ids).await?;
        let changed = self.queue.apply(change, &ids, &filter).await?;

        // A retry that a worker has just taken is forgotten too. Its next failure records it again.
        let deleted_retries = deleted_retries.into_inner();
        for listener in &self.listeners {
            listener.forget_retries(&deleted_retries);
        }
        Ok(changed)
    }
}
