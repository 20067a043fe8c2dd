//! The unsettled messages of one receiver, and their distribution among local consumers. This module does no I/O.

mod backlog;
mod dispatcher;
#[cfg(test)]
mod tests;
mod waiting_retries;

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use corriere_core::internal::{MessageInternals, RedeliveryOverridesInternals};
use corriere_core::provider::{Cause, Dispatch, Event, Subscribe};
use corriere_core::{
    ConnectionId, Destination, Message, RedeliveryPolicy, Selector, SessionId, SubscriptionId,
};
use tokio::time::Instant;

use self::backlog::Backlog;
use self::dispatcher::Consumer;

/// A message from the broker.
#[derive(Debug)]
#[non_exhaustive]
pub struct Incoming<T> {
    /// What the receiver needs to settle the message.
    pub tag: T,
    /// The message, with its `destination` header set.
    pub message: Arc<Message>,
    /// The attempts that are known to have failed. If the redelivery policy allows no more, the kit dead-letters the
    /// message without delivering it. Default: 0.
    pub failures: u32,
    /// The broker's count of earlier deliveries, if it includes those that were only prefetched. They use up attempts,
    /// but the message is still delivered. If they exceed the redelivery limit by 10, it is a *suspect*, and
    /// is delivered alone. Default: 0.
    pub requeues: u32,
    /// The number of processes that ended while this was their [`Window::running_suspect`]. If it exceeds the
    /// redelivery limit, the message is dead-lettered. If the receiver does not count this, the kit dead-letters its
    /// first message whose requeues exceed the limit by 20. Default: not counted.
    pub crashes: Option<u32>,
    /// Whether to flag the message as redelivered even if both counts are 0. Default: `false`.
    pub is_redelivered: bool,
    /// Whether the message has used up its one free conversion failure. Default: `false`.
    pub has_failed_conversion: bool,
    /// Whether a process has died while it had the message, which has not failed otherwise
    /// since. If it has a counted failure, its last attempt runs alone, so that no other message
    /// can make that attempt fail. Default: `false`.
    pub was_in_crash: bool,
    /// The end of the message's redelivery delay. A receiver that can should pass it on to the message's next consumer.
    /// Default: none.
    pub retry_at: Option<Instant>,
    /// The error of the latest attempt in this process. The kit sets it.
    pub last_error: Option<Arc<str>>,
    /// The ordering key. Messages with the same key go to one consumer at a time, in the order of their arrival. They
    /// wait while one of them awaits redelivery or is being dead-lettered. Default: none.
    pub key: Option<u64>,
}

impl<T> Incoming<T> {
    /// Creates a first delivery without a key.
    #[must_use]
    pub fn new(tag: T, message: Message) -> Self {
        Self {
            tag,
            // The window shares the message, so a consumer would have to copy it to mark it.
            message: Arc::new(message.received(1)),
            failures: 0,
            requeues: 0,
            crashes: None,
            is_redelivered: false,
            has_failed_conversion: false,
            was_in_crash: false,
            retry_at: None,
            last_error: None,
            key: None,
        }
    }

    /// Sets [`Self::key`] to the hash of `key`.
    #[must_use]
    pub fn with_key(mut self, key: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        self.key = Some(hasher.finish());
        self
    }

    /// Returns whether a retry must pass through the broker, which alone knows if a later message has replaced this one.
    pub(crate) fn may_be_replaced(&self) -> bool {
        self.retry_at.is_some() && matches!(self.message.replace_key(), Ok(Some(_)))
    }
}

/// The messages that a receiver has taken from the broker and that are not settled yet.
///
/// The receiver asks for [`Self::room`] and calls [`Self::push`]. The kit passes the messages to the connection's
/// consumers, applies their redelivery policies, and gives each tag back to the receiver when it is done.
#[derive(Debug)]
pub struct Window<T> {
    broker: &'static str,
    selector: Option<Selector>,
    /// The policy of the first consumer, for the dead letters that no consumer has seen.
    first_policy: RedeliveryPolicy,
    /// The connection whose messages a `no_local` subscriber skips.
    skipped_sender: Option<ConnectionId>,
    consumers: BTreeMap<SubscriptionId, Consumer<T>>,
    /// Whether the oldest ready message must run alone, and waits for earlier ones. No message may pass it.
    is_held_up: bool,
    /// Whether the next turn goes to a postponed message, provided that one is due.
    is_postponed_next: bool,
    /// The end of the delay for which a listener waits to keep its order. It outlasts the listener's consumer.
    ordered_retry_at: Option<Instant>,
    /// Whether a message has been dead-lettered for its requeues. It explains those of the messages behind it.
    has_removed_suspect: bool,
    /// The consumer and the delivery number of the latest suspect.
    suspect: Option<(SubscriptionId, u64)>,
    /// The destination to name in the one warning that retries have filled the window.
    unreported_overflow: Option<Destination>,
    /// Whether the receiver stores attempts.
    pub(crate) stores_attempts: bool,
    /// Whether the receiver [keeps messages](crate::Receiver::keeps_messages).
    pub(crate) keeps_messages: bool,
    /// The latest consumer of each worker whose messages the receiver keeps. Even if it is closed, that consumer stays
    /// until its session ends.
    keeping_consumers: HashMap<SessionId, SubscriptionId>,
    pub(crate) backlog: Backlog<T>,
    /// The deliveries to pass to the client.
    pub(crate) dispatched: Vec<Dispatch>,
    /// The events to pass to the client.
    pub(crate) events: Vec<Event>,
}

impl<T> Window<T> {
    pub(crate) fn new(broker: &'static str, connection: &ConnectionId, subscribe: &Subscribe) -> Self {
        let no_local = subscribe.no_local && subscribe.destination.is_topic();
        Self {
            broker,
            selector: subscribe.selector.clone(),
            first_policy: subscribe
                .redelivery
                .clone()
                .unwrap_or_default()
                .apply_to(&RedeliveryPolicy::default()),
            skipped_sender: no_local.then(|| connection.clone()),
            consumers: BTreeMap::new(),
            is_held_up: false,
            is_postponed_next: false,
            ordered_retry_at: None,
            has_removed_suspect: false,
            suspect: None,
            unreported_overflow: Some(subscribe.destination.clone()),
            stores_attempts: false,
            keeps_messages: false,
            keeping_consumers: HashMap::new(),
            backlog: Backlog::new(),
            dispatched: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Adds a message. If no consumer can take it, it waits in the window.
    pub fn push(&mut self, incoming: Incoming<T>) {
        let entry = self.backlog.admit(incoming);
        if !self.is_selected(&entry.incoming.message) {
            return self.backlog.finish(entry);
        }
        // Whatever keeps an earlier message waiting also applies to this one, unless their keys differ.
        match self.consumer_for(entry.incoming.key) {
            Some(subscription) if self.is_held_up || self.must_wait_to_run_alone(subscription, &entry) => {
                self.is_held_up = true;
                self.backlog.make_ready(entry);
            }
            Some(subscription) => self.assign(subscription, entry),
            None => self.backlog.make_ready(entry),
        }
    }

    /// Moves a message to its dead-letter queue without delivering it.
    pub fn dead_letter(&mut self, incoming: Incoming<T>, mut cause: Cause) {
        let entry = self.backlog.admit(incoming);
        cause = self.first_policy.attribute(&cause);
        self.backlog.reject(entry, cause);
    }

    /// Returns how many more messages the consumers can take now. The result is 0 while 64 MiB wait in the window, or
    /// 1,000 messages wait for something other than their own redelivery delay.
    #[must_use]
    pub fn room(&self) -> usize {
        if self.is_held_up || self.backlog.is_full() {
            0
        } else {
            self.consumers.values().map(Consumer::room).sum::<usize>() + self.lookahead()
        }
    }

    /// Returns how many ordinary messages must still be fetched to alternate with the postponed messages that the
    /// consumers have prefetched. The postponed messages could otherwise use up all credit for ever.
    fn lookahead(&self) -> usize {
        let turns = self.backlog.dispatched_turns;
        if turns == 0 || self.prefetch() == 0 {
            return 0;
        }
        turns - self.backlog.unrestricted().take(turns).count()
    }

    /// Returns whether a postponed message would take the credit of a consumer without a prefetch, although it is the
    /// turn of a message that the broker may have.
    pub(crate) fn must_look_ahead(&self) -> bool {
        self.backlog.next_turn().is_some()
            && !self.is_postponed_next
            && self.backlog.ready.values().all(|entry| self.consumer_for(entry.incoming.key).is_none())
            && self.has_demand()
    }

    /// Returns how many more messages with one key a consumer can take at best.
    #[must_use]
    pub fn room_for_key(&self) -> usize {
        self.consumers.values().map(Consumer::room).max().unwrap_or(0)
    }

    /// Returns how many consumers have room for at least as many messages as they hold, and the total number of consumers.
    #[must_use]
    pub fn half_empty_consumers(&self) -> (usize, usize) {
        let is_half_empty = |consumer: &&Consumer<T>| consumer.room() >= consumer.unsettled().max(1);
        (self.consumers.values().filter(is_half_empty).count(), self.consumers.len())
    }

    /// Returns the keys whose further messages would have to wait in the window, in no particular order.
    pub fn busy_keys(&self) -> impl Iterator<Item = u64> {
        self.backlog.keys.keys().copied().filter(|key| self.consumer_for(Some(*key)).is_none())
    }

    /// Returns `true` if a message with `key` would go to a consumer at once, or at the next turn.
    #[must_use]
    pub fn has_demand_for(&self, key: u64) -> bool {
        if self.is_held_up {
            return false;
        }
        self.consumer_for(Some(key)).is_some()
            || (!self.backlog.keys.contains_key(&key) && self.lookahead() > 0)
    }

    /// Returns `true` if a message with `key` awaits its redelivery or is being dead-lettered.
    #[must_use]
    pub fn has_failed(&self, key: u64) -> bool {
        self.backlog.keys.get(&key).is_some_and(|state| state.failed > 0)
    }

    /// Takes back the messages that wait for their key, if they have filled the window and keep other keys from idle
    /// consumers. The receiver must push them again, in their order and before any later message with the same key.
    pub fn take_followers(&mut self) -> Vec<Incoming<T>> {
        if !self.backlog.is_full() || !self.backlog.has_ready() || self.is_held_up || !self.wants_more() {
            return Vec::new();
        }
        self.backlog.take_followers(self.consumers.values().flat_map(Consumer::entries))
    }

    /// Returns the messages that await a redelivery or their dead letter, and those that wait behind them, each with its
    /// [`failures`](Incoming::failures).
    pub fn failed_and_waiting(&self) -> impl Iterator<Item = (&T, u32)> {
        let entries = self
            .backlog
            .entries()
            .filter(|entry| entry.has_failed() || entry.incoming.key.is_some_and(|key| self.has_failed(key)));
        entries.map(|entry| (&entry.incoming.tag, entry.attempts.failures() - entry.incoming.requeues))
    }

    /// Returns `true` if messages wait for a consumer or for their key, and none that stays would overtake them if they
    /// were released.
    #[must_use]
    pub fn has_spare_messages(&self) -> bool {
        !self.is_held_up && self.backlog.has_spare()
    }

    /// Returns `true` if [`Self::room`] is not 0.
    #[must_use]
    pub fn has_demand(&self) -> bool {
        !self.is_held_up && !self.backlog.is_full() && self.wants_more()
    }

    /// Returns the sum of the consumers' prefetch windows, for a broker that needs a fixed limit. It is 0 if they
    /// pull each message. Transactions and redelivery delays can create demand beyond this number.
    #[must_use]
    pub fn prefetch(&self) -> usize {
        self.consumers.values().map(Consumer::window).sum()
    }

    /// Returns `true` if a consumer is open or still has unsettled messages.
    #[must_use]
    pub fn has_consumers(&self) -> bool {
        !self.consumers.is_empty()
    }

    /// Returns `true` if a message is with a consumer or waits for one, rather than for a retry or its dead letter.
    /// A postponed message does not count, because it may keep coming back.
    #[must_use]
    pub fn has_runnable_messages(&self) -> bool {
        let dispatched: usize = self.consumers.values().map(Consumer::unsettled).sum();
        self.backlog.has_ready() || dispatched > self.backlog.dispatched_turns
    }

    /// Returns `true` if a running or paused listener [keeps the messages](crate::Receiver::keeps_messages).
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        !self.keeping_consumers.is_empty()
    }

    /// Returns `true` if more than one consumer prefetches, in which case only keys guarantee an order.
    #[must_use]
    pub fn has_competing_consumers(&self) -> bool {
        self.consumers.values().filter(|consumer| consumer.window() > 0).count() > 1
    }

    /// Returns the number of unsettled messages.
    #[must_use]
    pub fn len(&self) -> usize {
        self.backlog.waiting() + self.consumers.values().map(Consumer::unsettled).sum::<usize>()
    }

    /// Returns `true` if every message has been settled.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the tags of the unsettled messages that have not been revoked, in no particular order.
    pub fn tags(&self) -> impl Iterator<Item = &T> {
        let entries = self.backlog.entries().chain(self.consumers.values().flat_map(Consumer::entries));
        entries.filter(|entry| !entry.is_revoked).map(|entry| &entry.incoming.tag)
    }

    /// Returns the [suspect](Incoming::requeues) that the application has received and not settled. A listener starts
    /// its handler only after the next [`adjust`](crate::Receiver::adjust), which can record the attempt.
    #[must_use]
    pub fn running_suspect(&self) -> Option<&T> {
        let (subscription, number) = self.suspect?;
        let entry = self.consumers.get(&subscription)?.delivered.get(&number)?;
        Some(&entry.incoming.tag)
    }

    /// Takes back the matching messages that wait for a consumer, their key, a redelivery or a dead letter that has
    /// failed, so that another process can continue with them.
    /// Their [`failures`](Incoming::failures) are up to date, and their order is arbitrary.
    pub fn withdraw(&mut self, matches: impl FnMut(&T) -> bool) -> Vec<Incoming<T>> {
        let messages = self.backlog.withdraw(matches);
        self.assign_ready();
        messages
    }

    /// Forgets the messages that the broker has taken back, for example in a rebalance. The kit does not redeliver,
    /// release or acknowledge them. Consumers skip those that they have prefetched, and a running handler is told to stop.
    pub fn revoke(&mut self, mut is_revoked: impl FnMut(&T) -> bool) {
        for (&subscription, consumer) in &mut self.consumers {
            let numbers = consumer.revoke(&mut is_revoked);
            if !numbers.is_empty() {
                self.events.push(Event::Revoked { subscription, numbers });
            }
        }
        self.backlog.revoke(is_revoked);
        self.assign_ready();
    }

    /// Returns whether the ready messages must stay, because an earlier message of an ordered listener may still return
    /// to a broker that redelivers in the order of the returns.
    pub(crate) fn must_keep_ready(&self) -> bool {
        let may_return =
            |consumer: &Consumer<T>| consumer.policy.orders_ungrouped() && !consumer.delivered.is_empty();
        !self.stores_attempts && (self.ordered_retry_at.is_some() || self.consumers.values().any(may_return))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.backlog.is_full()
    }

    pub(crate) fn has_received(&self) -> bool {
        self.backlog.arrivals > 0
    }

    fn wants_more(&self) -> bool {
        self.has_credit() || self.lookahead() > 0
    }

    fn has_credit(&self) -> bool {
        self.consumers.values().any(|consumer| consumer.room() > 0)
    }

    fn is_selected(&self, message: &Message) -> bool {
        if let Some(connection) = &self.skipped_sender
            && let Some(id) = &message.headers().message_id
            && id.producer.strip_prefix(connection.as_str()).is_some_and(|rest| rest.starts_with(':'))
        {
            return false;
        }
        self.selector.as_ref().is_none_or(|selector| selector.matches(message))
    }
}
