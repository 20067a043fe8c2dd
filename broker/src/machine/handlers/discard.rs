//! Reports the messages that the broker drops without their being consumed or dead-lettered.

use corriere_broker_store::SubscriptionName;
use corriere_core::{Destination, DiscardReason};

use crate::machine::cache::RoutedMessage;
use crate::machine::ids::{QueueKey, Target};
use crate::machine::io::Discard;
use crate::machine::state::Machine;
use crate::reserved_names;

impl Machine {
    /// Reports `count` messages of a queue. Call this before deleting the queue.
    pub(super) fn report_discards_from(
        &mut self,
        key: QueueKey,
        reason: DiscardReason,
        count: u64,
    ) {
        if let Some(queue) = self.destinations.queue(key) {
            let destination = queue.destination().clone();
            let subscription = queue
                .durable_name()
                .map(|it| self.durables.public_name(it).clone());
            self.push_discard(reason, destination, subscription, count);
        }
    }

    /// Reports one message that never reached a queue.
    pub(super) fn report_discard(&mut self, destination: &Destination, reason: DiscardReason) {
        self.push_discard(reason, destination.clone(), None, 1);
    }

    /// Reports a send that was rolled back.
    pub(super) fn report_rolled_back(&mut self, target: Target) {
        if let Some(destination) = self.destinations.name(target).cloned() {
            self.push_discard(DiscardReason::RolledBack, destination, None, 1);
        }
    }

    /// Reports a message that no subscription of its topic has received, unless it has another
    /// recipient.
    pub(super) fn report_if_unmatched(&mut self, routed: &RoutedMessage) {
        let Some(topic) = self.destinations.name(routed.target) else {
            return;
        };
        // The copy for a wildcard subscription is covered by the topic to which the message was
        // published.
        if !topic.is_physical() || !routed.copies.is_empty() {
            return;
        }
        // A transaction enqueues the copies separately, so `routed` may not list the other
        // recipients.
        let has_recipients = routed.message.body().and_then(|body| {
            self.destinations
                .has_recipients(topic, body, self.context.budget())
        });
        if !has_recipients.unwrap_or_else(|| self.destinations.recipients(topic).nth(1).is_some()) {
            self.push_discard(DiscardReason::NoSubscriber, topic.clone(), None, 1);
        }
    }

    fn push_discard(
        &mut self,
        reason: DiscardReason,
        destination: Destination,
        subscription: Option<SubscriptionName>,
        count: u64,
    ) {
        if count == 0 {
            return;
        }
        let destination = reserved_names::job_target(&destination).unwrap_or(destination);
        let discards = &mut self.context.effects().discards;
        match discards.last_mut() {
            Some(last)
                if last.reason == reason
                    && last.destination == destination
                    && last.subscription == subscription =>
            {
                last.count += count;
            }
            _ => discards.push(Discard {
                reason,
                destination,
                subscription,
                count,
            }),
        }
    }
}
