//! Distributes the messages of one RabbitMQ queue among local consumers and applies their redelivery policies.
//! This module performs no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::attempts::Attempts;
use corriere_core::provider::{Ack, AckKind, Cause, CauseKind, Command, Credit, Dispatch, Subscribe};
use corriere_core::{Message, RedeliveryPolicy, SessionId, SubscriptionId};
use lapin::BasicProperties;
use tokio::time::Instant;

use super::reader::Tag;

/// How far a message's requeue count may exceed the redelivery limit before the message is assumed to be
/// crashing its consumers. The margin is needed because RabbitMQ also counts the requeues of messages that
/// were only prefetched.
const REQUEUE_MARGIN: u32 = 20;
/// The number of messages awaiting redelivery at which the dispatcher stops requesting more from RabbitMQ.
const MAX_DELAYED_MESSAGES: usize = 1_000;
/// The maximum redelivery delay, which keeps the due time from overflowing.
const MAX_DELAY: Duration = Duration::from_secs(365 * 24 * 3_600);

/// A message that RabbitMQ has delivered and that the provider has not acknowledged.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) tag: Tag,
    pub(super) message: Arc<Message>,
    pub(super) properties: Box<BasicProperties>,
    /// The failed attempts, including the times that RabbitMQ requeued the message.
    pub(super) attempts: Attempts,
}

impl Entry {
    pub(super) fn new(tag: Tag, message: Message, properties: BasicProperties, failures: u32) -> Self {
        let (message, properties) = (Arc::new(message), Box::new(properties));
        Self { tag, message, properties, attempts: Attempts::new(failures) }
    }
}

#[derive(Debug)]
struct Consumer {
    session: SessionId,
    credit: Credit,
    /// The unused credit of a consumer with [`Credit::Explicit`].
    granted: usize,
    policy: RedeliveryPolicy,
    is_open: bool,
    /// The time until which the consumer receives no messages, because it is waiting out a redelivery delay.
    blocked_until: Option<Instant>,
    epoch: u32,
    last_number: u64,
    /// The dispatched messages that the application is not known to have received, with their delivery numbers.
    prefetched: VecDeque<(u64, Entry)>,
    /// The unsettled messages that the application has received, by delivery number.
    delivered: BTreeMap<u64, Entry>,
}

impl Consumer {
    fn new(subscribe: &Subscribe) -> Self {
        Self {
            session: subscribe.session,
            credit: subscribe.credit,
            granted: 0,
            policy: subscribe.redelivery.clone().unwrap_or_default().apply_to(&RedeliveryPolicy::default()),
            is_open: true,
            blocked_until: None,
            epoch: 0,
            last_number: 0,
            prefetched: VecDeque::new(),
            delivered: BTreeMap::new(),
        }
    }

    fn unsettled(&self) -> usize {
        self.prefetched.len() + self.delivered.len()
    }

    /// Returns the consumer's share of the AMQP prefetch count.
    fn window(&self) -> usize {
        match self.credit {
            Credit::Window { prefetch, extension } => {
                prefetch.saturating_add(extension.unwrap_or(prefetch.div_ceil(2))) as usize
            }
            Credit::Explicit => 0,
        }
    }

    fn has_credit(&self) -> bool {
        let has_credit = match self.credit {
            Credit::Window { prefetch, extension } => {
                self.unsettled()
                    < prefetch as usize + self.delivered.len().min(extension.unwrap_or(u32::MAX) as usize)
            }
            Credit::Explicit => self.granted > 0,
        };
        has_credit && self.is_open && self.blocked_until.is_none()
    }

    fn mark_delivered(&mut self, last: u64) {
        let count = self.prefetched.partition_point(|(number, _)| *number <= last);
        self.delivered.extend(self.prefetched.drain(..count));
    }

    fn recall(&mut self, ready: &mut BTreeMap<Tag, Entry>) {
        self.granted += self.prefetched.len();
        ready.extend(self.prefetched.drain(..).map(|(_, entry)| (entry.tag, entry)));
    }
}

/// Distributes the messages of one RabbitMQ queue among the connection's consumers. The caller passes in
/// messages and commands, calls [`Self::dispatch`], and then takes the contents of `acks` and `dead_letters`.
#[derive(Debug, Default)]
pub(super) struct Dispatcher {
    consumers: BTreeMap<SubscriptionId, Consumer>,
    /// The messages that can be dispatched, in order of arrival.
    ready: BTreeMap<Tag, Entry>,
    /// The messages that await redelivery, by due time and arrival.
    delayed: BTreeMap<(Instant, u64), Entry>,
    /// The delivery tags to acknowledge.
    pub(super) acks: Vec<Tag>,
    pub(super) dead_letters: Vec<(Entry, Cause)>,
}

impl Dispatcher {
    pub(super) fn push(&mut self, entry: Entry) {
        self.ready.insert(entry.tag, entry);
    }

    pub(super) fn apply(&mut self, command: Command, now: Instant) {
        match command {
            Command::OpenSubscription(subscribe) => {
                self.consumers.insert(subscribe.subscription, Consumer::new(&subscribe));
            }
            Command::Acknowledge(ack) => self.settle(&ack, now),
            Command::MarkDelivered { subscription, number } => {
                self.update(subscription, |consumer| consumer.mark_delivered(number));
            }
            Command::GrantCredit { subscription, credit } => {
                self.update(subscription, |consumer| consumer.granted += credit as usize);
            }
            Command::Drain { subscription } => self.update(subscription, |consumer| consumer.granted = 0),
            Command::SetPrefetch { subscription, prefetch, extension } => {
                self.update(subscription, |consumer| {
                    if consumer.credit != Credit::Explicit {
                        consumer.credit = Credit::Window { prefetch, extension };
                    }
                });
            }
            Command::CloseSubscription { subscription, last_delivered } => {
                if let Some(consumer) = self.consumers.get_mut(&subscription) {
                    consumer.mark_delivered(last_delivered);
                    consumer.recall(&mut self.ready);
                    consumer.is_open = false;
                }
            }
            Command::CloseSession { session } => {
                for consumer in self.consumers.values_mut().filter(|consumer| consumer.session == session) {
                    consumer.recall(&mut self.ready);
                    consumer.is_open = false;
                    for mut entry in std::mem::take(&mut consumer.delivered).into_values() {
                        entry.attempts.count_failure();
                        if consumer.policy.is_exhausted(entry.attempts.failures()) {
                            self.dead_letters.push((
                                entry,
                                Cause::failure("the session closed without acknowledging the message"),
                            ));
                        } else {
                            self.ready.insert(entry.tag, entry);
                        }
                    }
                }
            }
            // The router forwards no other commands.
            _ => {}
        }
    }

    fn update(&mut self, subscription: SubscriptionId, change: impl FnOnce(&mut Consumer)) {
        self.consumers.entry(subscription).and_modify(change);
    }

    fn settle(&mut self, ack: &Ack, now: Instant) {
        let Some(consumer) = self.consumers.get_mut(&ack.subscription) else { return };
        consumer.mark_delivered(ack.last);
        if matches!(ack.kind, AckKind::Redelivered { .. }) {
            consumer.recall(&mut self.ready);
            consumer.epoch = consumer.epoch.wrapping_add(1);
        }
        let entries =
            consumer.delivered.extract_if(ack.first..=ack.last, |_, _| true).map(|(_, entry)| entry);
        match &ack.kind {
            AckKind::Standard | AckKind::Individual | AckKind::Expired | AckKind::Unmatched => {
                self.acks.extend(entries.map(|entry| entry.tag));
            }
            AckKind::Poison { cause } => {
                for mut entry in entries {
                    entry.attempts.count_failure();
                    self.dead_letters.push((entry, cause.clone()));
                }
            }
            AckKind::Undeliverable { reason } => {
                self.dead_letters.extend(entries.map(|entry| (entry, Cause::failure(Arc::clone(reason)))));
            }
            AckKind::Redelivered { delay, cause } => {
                for mut entry in entries {
                    let Some(default_delay) = record_failure(&mut entry, cause.kind, &consumer.policy) else {
                        self.dead_letters.push((entry, cause.clone()));
                        continue;
                    };
                    let due = now + delay.unwrap_or(default_delay).min(MAX_DELAY);
                    if !consumer.policy.non_blocking {
                        consumer.blocked_until = consumer.blocked_until.max(Some(due));
                    }
                    self.delayed.insert((due, entry.tag.arrival), entry);
                }
            }
            // These acks settle nothing, and an unused `extract_if` iterator removes nothing.
            AckKind::Delivered | AckKind::Retained | AckKind::PossiblyDelivered => {}
        }
    }

    /// Assigns each ready message to the consumer that has credit and the fewest unsettled messages.
    pub(super) fn dispatch(&mut self, now: Instant) -> Vec<Dispatch> {
        let due = self.delayed.extract_if(..=(now, u64::MAX), |_, _| true);
        self.ready.extend(due.map(|(_, entry)| (entry.tag, entry)));
        for consumer in self.consumers.values_mut() {
            consumer.blocked_until.take_if(|until| *until <= now);
        }
        let mut batch = Vec::new();
        while let Some(next) = self.ready.first_entry() {
            let candidates = self.consumers.iter_mut().filter(|(_, consumer)| consumer.has_credit());
            let Some((&subscription, consumer)) = candidates.min_by_key(|(_, consumer)| consumer.unsettled())
            else {
                break;
            };
            let entry = next.remove();
            let failures = entry.attempts.failures();
            if consumer.policy.is_exhausted(failures.saturating_sub(REQUEUE_MARGIN)) {
                let cause =
                    format!("RabbitMQ requeued the message {failures} times; it may crash its consumers");
                self.dead_letters.push((entry, Cause::failure(cause)));
                continue;
            }
            consumer.granted = consumer.granted.saturating_sub(1);
            consumer.last_number += 1;
            batch.push(Dispatch {
                subscription,
                number: consumer.last_number,
                epoch: consumer.epoch,
                message: Arc::clone(&entry.message),
                delivery_count: entry.attempts.delivery_count(),
                is_last_attempt: consumer.policy.is_exhausted(failures.saturating_add(1)),
            });
            consumer.prefetched.push_back((consumer.last_number, entry));
        }
        batch
    }

    /// Returns `true` if a consumer could take another message from RabbitMQ.
    pub(super) fn has_demand(&self) -> bool {
        self.delayed.len() < MAX_DELAYED_MESSAGES && self.consumers.values().any(Consumer::has_credit)
    }

    /// Returns the prefetch count to request from RabbitMQ: the sum of the prefetch windows of all open
    /// consumers.
    pub(super) fn prefetch(&self) -> u16 {
        let windows = self.consumers.values().filter(|consumer| consumer.is_open).map(Consumer::window);
        windows.sum::<usize>().try_into().unwrap_or(u16::MAX)
    }

    /// Returns `true` if more than one open consumer prefetches, in which case no order is guaranteed.
    pub(super) fn has_competing_consumers(&self) -> bool {
        self.consumers.values().filter(|consumer| consumer.is_open && consumer.window() > 0).count() > 1
    }

    pub(super) fn subscriptions(&self) -> impl Iterator<Item = SubscriptionId> {
        self.consumers.keys().copied()
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Removes the ready messages and returns their delivery tags.
    pub(super) fn take_ready(&mut self) -> Vec<Tag> {
        std::mem::take(&mut self.ready).into_keys().collect()
    }

    /// Removes the closed consumers that have no unsettled messages, and returns their ids.
    pub(super) fn take_finished(&mut self) -> Vec<SubscriptionId> {
        self.consumers
            .extract_if(.., |_, consumer| !consumer.is_open && consumer.unsettled() == 0)
            .map(|(id, _)| id)
            .collect()
    }

    pub(super) fn next_redelivery(&self) -> Option<Instant> {
        self.delayed.first_key_value().map(|((due, _), _)| *due)
    }
}

/// Records a failed attempt. Returns the policy's redelivery delay, or `None` if no attempts are left.
fn record_failure(entry: &mut Entry, kind: CauseKind, policy: &RedeliveryPolicy) -> Option<Duration> {
    let (kind, delay) = match kind {
        // RabbitMQ does not record that a conversion has failed, so any earlier failure may have been one.
        CauseKind::Conversion if entry.attempts.failures() > 0 => (CauseKind::Failure, None),
        // This provider flags the message as redelivered in these cases, and applies no jitter.
        CauseKind::Resource | CauseKind::Postponed | CauseKind::Overtaken => {
            (CauseKind::Overtaken, Some(policy.initial_delay))
        }
        _ => (kind, None),
    };
    entry.attempts.record_failure(kind, delay, policy, entry.tag.arrival).delay()
}
