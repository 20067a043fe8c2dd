//! Warns operators about limits, and names the consumer that is furthest behind.

use std::cmp::Reverse;

use corriere_core::Destination;

use crate::machine::admission::Limit;
use crate::machine::clients::Consumer;
use crate::machine::ids::{QueueKey, Target};
use crate::machine::io::FlowWarning;
use crate::machine::queue::Queue;
use crate::machine::state::Machine;
use crate::machine::warnings::WarningKind;
use crate::reserved_names::public_name;

/// The number of backlogs that the description of a full store names, besides dead letters.
const NAMED_BACKLOGS: usize = 3;

impl Machine {
    /// Formats `limit` for use in errors and warnings. The text names the configuration setting
    /// that controls the limit.
    pub(super) fn describe_limit(&self, limit: Limit) -> String {
        let text = match limit {
            Limit::BrokerMemory => format!(
                "`broker.memory_limit` is reached ({} bytes)",
                self.cache.limit()
            ),
            Limit::DestinationMemory(bytes) => {
                format!("the policy's `memory_limit` is reached ({bytes} bytes)")
            }
            Limit::DestinationLength(count) => {
                return format!("the policy's `max_messages` is reached ({count})");
            }
            Limit::StoreFull => return "the store is full (`broker.store.store_limit`)".to_owned(),
            Limit::StoreShare(bytes) => {
                return format!(
                    "`broker.store.store_limit` is nearly reached, and the sender's share of the rest ({bytes} bytes) \
                     has no room"
                );
            }
        };
        match self.pager.spills().and_then(|spills| spills.error.as_ref()) {
            Some(error) => format!("{text}; {error}"),
            None => text,
        }
    }

    /// Warns that `limit` is reached. Also records an exceeded store share for the health check.
    pub(super) fn warn_full(&mut self, destination: &Destination, limit: Limit, action: &str) {
        self.has_exceeded_store_share |= matches!(limit, Limit::StoreShare(_));
        if self
            .warnings
            .is_due(destination, WarningKind::Full, self.context.now())
        {
            let cause = match limit {
                Limit::BrokerMemory => self.cache.largest_users(1).next().map(|(target, _)| target),
                Limit::StoreFull | Limit::StoreShare(_) => self.largest_backlog(),
                _ => self.destinations.find(destination),
            };
            self.advise_full(destination, &self.describe_limit(limit));
            self.warn(
                public_name(destination),
                cause,
                format!("{action}: {}", self.describe_limit(limit)),
            );
        }
    }

    pub(super) fn warn_store_full(&mut self, destination: &Destination) {
        if let Some(reason) = self.admission.store_full_reason()
            && self
                .warnings
                .is_due(destination, WarningKind::Full, self.context.now())
        {
            let text = format!(
                "producer blocked: {reason}; if the store is full, free disk space or raise \
                 `broker.store.store_limit`"
            );
            self.advise_full(destination, "the store is full");
            self.warn(public_name(destination), self.largest_backlog(), text);
        }
    }

    fn largest_backlog(&self) -> Option<Target> {
        let largest = self
            .stored_backlogs()
            .max_by_key(|it| it.estimated_stored_bytes())?;
        Some(Target::Queue(largest.key()))
    }

    /// Says why the store is full and which queues fill it. Returns `None` unless the store refuses
    /// sends, or a send has exceeded its share of the reserve.
    #[must_use]
    pub fn describe_full_store(&self) -> Option<String> {
        let mut text = if let Some(reason) = self.admission.store_full_reason() {
            // An unreachable store has this state too.
            format!(
                "the store refuses sends: {reason}; if it is full, free disk space or raise \
                 `broker.store.store_limit`"
            )
        } else if self.has_exceeded_store_share {
            // Senders use up their shares first, so the store may never reach the limit itself.
            "the store is nearly full, and sends may fail; delete messages or raise \
             `broker.store.store_limit`"
                .to_owned()
        } else {
            return None;
        };

        let mut queues = Vec::from_iter(self.stored_backlogs());
        queues.sort_by_key(|queue| Reverse(queue.estimated_stored_bytes()));
        // The sizes of recovered messages are unknown, so the ranking can be wrong. Dead letters
        // are a likely cause, because nothing consumes them.
        let rest = queues.split_off(NAMED_BACKLOGS.min(queues.len()));
        queues.extend(rest.into_iter().find(|queue| queue.policy().is_dlq));
        let backlogs = Vec::from_iter(queues.iter().map(|queue| self.describe_backlog(queue)));

        if !backlogs.is_empty() {
            text += "; largest backlogs: ";
            text += &backlogs.join(", ");
        }
        Some(text)
    }

    /// Names the queue that takes the most memory. Returns `None` unless sends keep failing for
    /// lack of memory.
    #[must_use]
    pub fn describe_full_memory(&self) -> Option<String> {
        if !self.admission.memory_refusals.is_memory_full() {
            return None;
        }
        let mut text = format!(
            "the memory refuses sends: {}; delete messages or raise that limit",
            self.describe_limit(Limit::BrokerMemory)
        );
        if let Some((target, _)) = self.cache.largest_users(1).next()
            && self.destinations.name(target).is_some()
            && let Some(queue) = self.destinations.longest_queue(target)
        {
            text += "; largest backlog: ";
            text += &self.describe_backlog(queue);
        }
        Some(text)
    }

    fn stored_backlogs(&self) -> impl Iterator<Item = &Queue> {
        let queues = self.destinations.all_queues();
        queues.filter(|queue| queue.is_persistent() && queue.backlog().len() > 0)
    }

    fn describe_backlog(&self, queue: &Queue) -> String {
        let destination = public_name(queue.destination());
        let count = queue.backlog().len();
        match queue.durable_name().map(|it| self.durables.public_name(it)) {
            Some(it) => format!(
                "subscription `{}` of {destination} ({count} pending)",
                it.name
            ),
            None if destination == *queue.destination() => {
                format!("{destination} ({count} pending)")
            }
            None => format!("{destination} ({count} scheduled)"),
        }
    }

    /// Emits a warning about a queue's backlog. Warnings are rate-limited per destination and
    /// warning kind.
    pub(super) fn warn_queue(
        &mut self,
        key: QueueKey,
        kind: WarningKind,
        text: impl FnOnce(&Self) -> String,
    ) {
        if let Some(queue) = self.destinations.queue(key)
            && self
                .warnings
                .is_due(queue.destination(), kind, self.context.now())
        {
            // A spill can start with a message that a healthy subscriber has not acknowledged yet.
            let cause = if kind == WarningKind::Spill {
                queue.target()
            } else {
                Target::Queue(key)
            };
            self.warn(queue.destination().clone(), Some(cause), text(self));
        }
    }

    /// Emits a flow control warning about `destination`. The warning also names the slowest
    /// consumer of `cause`, the destination whose backlog caused the problem.
    pub(super) fn warn(&mut self, destination: Destination, cause: Option<Target>, text: String) {
        let consumer = if let Some(target) = cause
            && self.destinations.name(target).is_some()
            && let Some(queue) = self.destinations.longest_queue(target)
        {
            self.describe_slowest_consumer(queue)
        } else {
            "none".to_owned()
        };
        self.context.effects().flow_warnings.push(FlowWarning {
            destination,
            consumer,
            text,
        });
    }

    fn describe_slowest_consumer(&self, queue: &Queue) -> String {
        let unacked = |key: &_| self.clients.consumer(*key).map(Consumer::unacked_count);
        let slowest = queue.dispatcher().consumers().max_by_key(unacked);
        let consumer = match (
            queue.durable_name().map(|it| self.durables.public_name(it)),
            slowest,
        ) {
            (Some(name), _) => format!(
                "durable subscription `{}` of client `{}`",
                name.name, name.client_id
            ),
            (None, Some((connection, id))) => {
                let client = self
                    .clients
                    .client_id(connection)
                    .map(|id| format!(" (client `{id}`)"));
                format!(
                    "consumer {id} of {}{}",
                    self.clients.describe(connection),
                    client.unwrap_or_default()
                )
            }
            (None, None) => "no consumer".to_owned(),
        };
        format!(
            "{consumer} on {}, {} messages pending",
            queue.destination(),
            queue.backlog().len()
        )
    }
}
