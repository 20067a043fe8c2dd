//! The unsettled messages of one receiver, and their distribution among local consumers. This
//! module does no I/O.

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
    dead_letter,
};
use tokio::time::Instant;

use self::backlog::Backlog;
use self::dispatcher::Consumer;

/// A message from the broker.
#[derive(Debug)]
#[non_exhaustive]
pub struct Incoming<T> {
    /// The value that the receiver needs to settle the message, such as a delivery tag or an
    /// offset.
    pub tag: T,
    /// The message, with its `destination` header set.
    pub message: Arc<Message>,
    /// The number of attempts that are known to have failed.
    ///
    /// If the redelivery policy allows no further attempt, the kit dead-letters the message without
    /// delivering it. Default: 0.
    pub failures: u32,
    /// The number of earlier deliveries, as counted by the broker. Use this field if the broker
    /// also counts deliveries in which the message was only prefetched, and never reached a
    /// handler.
    ///
    /// Each requeue counts as an attempt. However, a handler may never have seen the message, so it
    /// is still delivered when requeues have used up all attempts. If the requeues exceed the
    /// redelivery limit by more than 10, the message may be crashing its consumers. Such a message
    /// is called a *suspect*, and is delivered alone. Default: 0.
    pub requeues: u32,
    /// The number of processes that ended while this message was their [`Window::running_suspect`].
    ///
    /// If the number exceeds the redelivery limit, the message is dead-lettered.
    ///
    /// `None` means that the receiver does not count crashes. The kit then dead-letters the
    /// receiver's first message whose requeues exceed the limit by more than 20. Default: `None`.
    pub crashes: Option<u32>,
    /// Whether to flag the message as redelivered even if `failures` and `requeues` are both 0.
    /// Default: `false`.
    pub is_redelivered: bool,
    /// Whether the conversion of the message's payload has failed before. The first such failure
    /// does not count as an attempt. Default: `false`.
    pub has_failed_conversion: bool,
    /// Whether a process has died while it had the message. A request for redelivery clears this
    /// flag, unless a recurring job is waiting for its lease or its store.
    ///
    /// If such a message has used up at least one attempt, no other message runs during its last
    /// attempt. This prevents another message from crashing the process during that attempt.
    /// Default: `false`.
    pub was_in_crash: bool,
    /// The time at which the message's redelivery delay ends.
    ///
    /// If possible, a receiver should pass this time on to the message's next consumer. Default:
    /// `None`.
    pub retry_at: Option<Instant>,
    /// The error of the latest attempt in this process. The kit sets it.
    pub last_error: Option<Arc<str>>,
    /// The ordering key.
    ///
    /// Messages with the same key go to one consumer at a time, in the order of their arrival.
    /// While a message waits for its redelivery or is being dead-lettered, the other messages with
    /// its key wait too. Default: `None`.
    pub key: Option<u64>,
}

impl<T> Incoming<T> {
    /// Creates a first delivery without a key.
    #[must_use]
    pub fn new(tag: T, message: Message) -> Self {
        Self {
            tag,
            // Mark the message as received now. Once the window shares the message, a consumer
            // would have to copy it to do so.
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

    /// Returns whether the message is a retry that has a replace key.
    ///
    /// Such a retry must pass through the broker, because only the broker knows whether a later
    /// message has replaced it.
    pub(crate) fn may_be_replaced(&self) -> bool {
        self.retry_at.is_some() && matches!(self.message.replace_key(), Ok(Some(_)))
    }
}

/// The messages that a receiver has taken from the broker and that are not settled yet.
///
/// The receiver checks [`Self::room`] to learn how many messages to fetch, and adds them with
/// [`Self::push`]. The kit passes the messages to the connection's consumers, and applies the
/// consumers' redelivery policies. When the kit is done with a message, it gives the tag back to
/// the receiver. The receiver then *settles* the message, for example by acknowledging it.
#[derive(Debug)]
pub struct Window<T> {
    broker: &'static str,
    selector: Option<Selector>,
    /// The redelivery policy of the first consumer. It applies to messages that are dead-lettered
    /// before any consumer has seen them.
    first_policy: RedeliveryPolicy,
    /// The connection whose messages a `no_local` subscriber skips.
    skipped_sender: Option<ConnectionId>,
    consumers: BTreeMap<SubscriptionId, Consumer<T>>,
    /// Whether the oldest ready message must run alone, and waits for earlier messages to finish.
    /// No other message may overtake it.
    is_held_up: bool,
    /// Whether the next turn goes to a postponed message, provided that one is due.
    is_postponed_next: bool,
    /// The time of the retry that an ordered listener is waiting for. The window stores it because
    /// the wait outlasts the listener's consumer.
    ordered_retry_at: Option<Instant>,
    /// Whether a message has been dead-lettered because it was requeued too often. That message is
    /// assumed to have caused the requeues of the messages behind it.
    has_removed_suspect: bool,
    /// The consumer and the delivery number of the latest suspect.
    suspect: Option<(SubscriptionId, u64)>,
    is_job_waiting: bool,
    /// The destination to name in the warning that retries have filled the window. The warning is
    /// logged only once, and this field is `None` afterwards.
    unreported_overflow: Option<Destination>,
    /// Whether the receiver stores attempts.
    pub(crate) stores_attempts: bool,
    /// Whether the receiver [keeps messages](crate::Receiver::keeps_messages).
    pub(crate) keeps_messages: bool,
    /// The latest consumer of each worker whose messages the receiver keeps. Even if it is closed,
    /// that consumer stays until its session ends.
    keeping_consumers: HashMap<SessionId, SubscriptionId>,
    pub(crate) backlog: Backlog<T>,
    /// The deliveries to pass to the client.
    pub(crate) dispatched: Vec<Dispatch>,
    /// The events to pass to the client.
    pub(crate) events: Vec<Event>,
}

impl<T> Window<T> {
    pub(crate) fn new(
        broker: &'static str,
        connection: &ConnectionId,
        subscribe: &Subscribe,
    ) -> Self {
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
            is_job_waiting: false,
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
        if self.is_selected(&incoming.message) {
            self.push_selected(incoming);
        } else {
            self.skip(incoming);
        }
    }

    /// Acknowledges a message without delivering it, because it is not for this subscription.
    pub fn skip(&mut self, incoming: Incoming<T>) {
        let entry = self.backlog.admit(incoming);
        self.backlog.finish(entry);
    }

    /// Like [`Self::push`], but ignores the subscription's selector. Use it for a message that an
    /// earlier selector has accepted.
    pub fn push_selected(&mut self, incoming: Incoming<T>) {
        let entry = self.backlog.admit(incoming);

        // The new message cannot overtake a message with the same key. Whatever keeps the earlier
        // message waiting also applies to the new message.
        match self.consumer_for(entry.incoming.key) {
            Some(subscription)
                if self.is_held_up || self.must_wait_to_run_alone(subscription, &entry) =>
            {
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

    /// Dead-letters a message that was `published_to` a topic which the subscription has since left
    /// for `topic`. The listener's handler might misread it.
    pub fn dead_letter_of_former_topic(
        &mut self,
        mut incoming: Incoming<T>,
        published_to: &Destination,
        topic: &Destination,
    ) {
        let (source, cause) = dead_letter::of_former_topic(published_to, topic);
        Arc::make_mut(&mut incoming.message)
            .headers_mut()
            .destination = Some(source);
        self.dead_letter(incoming, cause);
    }

    /// Returns how many more messages the consumers can take now.
    ///
    /// The result is 0 while the window is full. It is full when 64 MiB of messages are waiting, or
    /// when 1,000 messages are waiting for something other than their own redelivery delay.
    #[must_use]
    pub fn room(&self) -> usize {
        if self.is_held_up || self.backlog.is_full() {
            0
        } else {
            self.consumers.values().map(Consumer::room).sum::<usize>() + self.lookahead()
        }
    }

    /// Returns how many ordinary messages to fetch beyond the consumers' credit.
    ///
    /// Each postponed message that a consumer has prefetched needs an ordinary message to alternate
    /// with. The postponed messages could otherwise use up all credit for ever.
    fn lookahead(&self) -> usize {
        let turns = self.backlog.dispatched_turns;
        if turns == 0 || self.prefetch() == 0 {
            return 0;
        }
        turns - self.backlog.unrestricted().take(turns).count()
    }

    /// Returns whether the receiver must ask the broker for an ordinary message before the next
    /// dispatch.
    ///
    /// This is the case when it is an ordinary message's turn, but only a postponed message is
    /// available. The postponed message would otherwise take the credit of a consumer that has no
    /// prefetch.
    pub(crate) fn must_look_ahead(&self) -> bool {
        self.backlog.next_turn().is_some()
            && !self.is_postponed_next
            && self
                .backlog
                .ready
                .values()
                .all(|entry| self.consumer_for(entry.incoming.key).is_none())
            && self.has_demand()
    }

    /// Returns the largest number of messages that any single consumer can take now.
    ///
    /// Messages with the same key go to one consumer, so this is the upper limit for one key.
    #[must_use]
    pub fn room_for_key(&self) -> usize {
        self.consumers
            .values()
            .map(Consumer::room)
            .max()
            .unwrap_or(0)
    }

    /// Returns the number of half-empty consumers, and the total number of consumers.
    ///
    /// A consumer is half empty if it has room for at least as many messages as it holds.
    #[must_use]
    pub fn half_empty_consumers(&self) -> (usize, usize) {
        let is_half_empty =
            |consumer: &&Consumer<T>| consumer.room() >= consumer.unsettled().max(1);
        (
            self.consumers.values().filter(is_half_empty).count(),
            self.consumers.len(),
        )
    }

    /// Returns the keys whose further messages would have to wait in the window, in no particular
    /// order.
    pub fn busy_keys(&self) -> impl Iterator<Item = u64> {
        self.backlog
            .keys
            .keys()
            .copied()
            .filter(|key| self.consumer_for(Some(*key)).is_none())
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
        self.backlog
            .keys
            .get(&key)
            .is_some_and(|state| state.failed > 0)
    }

    /// Takes back the messages that wait behind an earlier message with the same key.
    ///
    /// This happens only if those messages have filled the window, so that idle consumers cannot
    /// get messages with other keys. Otherwise the result is empty.
    ///
    /// The receiver must push the messages again in the same order, and before any later message
    /// with the same key.
    pub fn take_followers(&mut self) -> Vec<Incoming<T>> {
        if !self.backlog.is_full()
            || !self.backlog.has_ready()
            || self.is_held_up
            || !self.wants_more()
        {
            return Vec::new();
        }
        self.backlog
            .take_followers(self.consumers.values().flat_map(Consumer::entries))
    }

    /// Returns the failed messages, and the messages that wait behind them.
    ///
    /// A failed message is waiting for its redelivery or is being dead-lettered. Each item is a
    /// message's tag and its [`failures`](Incoming::failures).
    pub fn failed_and_waiting(&self) -> impl Iterator<Item = (&T, u32)> {
        let entries = self.backlog.entries().filter(|entry| {
            entry.has_failed() || entry.incoming.key.is_some_and(|key| self.has_failed(key))
        });
        entries.map(|entry| {
            (
                &entry.incoming.tag,
                entry.attempts.failures() - entry.incoming.requeues,
            )
        })
    }

    /// Returns `true` if the window has messages that can be released without breaking the order.
    ///
    /// These are messages that wait for a consumer or for their key. The result is `false` if a
    /// message that stays in the window would overtake them.
    #[must_use]
    pub fn has_spare_messages(&self) -> bool {
        !self.is_held_up && self.backlog.has_spare()
    }

    /// Returns `true` if [`Self::room`] is not 0.
    #[must_use]
    pub fn has_demand(&self) -> bool {
        !self.is_held_up && !self.backlog.is_full() && self.wants_more()
    }

    /// Returns the sum of the consumers' prefetch windows, for a broker that needs a fixed limit.
    ///
    /// The sum is 0 if the consumers request each message separately. Transactions and redelivery
    /// delays can create demand beyond this number.
    #[must_use]
    pub fn prefetch(&self) -> usize {
        self.consumers.values().map(Consumer::window).sum()
    }

    /// Returns `true` if a consumer is open or still has unsettled messages.
    #[must_use]
    pub fn has_consumers(&self) -> bool {
        !self.consumers.is_empty()
    }

    /// Returns `true` if a consumer is open. A paused listener has closed its consumers.
    #[must_use]
    pub fn has_open_consumers(&self) -> bool {
        self.consumers.values().any(|consumer| consumer.is_open)
    }

    /// Returns `true` if any message is with a consumer, or waits for a consumer.
    ///
    /// A message does not count while it waits for a retry or is being dead-lettered. A postponed
    /// message does not count either, because it may keep coming back.
    #[must_use]
    pub fn has_runnable_messages(&self) -> bool {
        let dispatched: usize = self.consumers.values().map(Consumer::unsettled).sum();
        self.backlog.has_ready() || dispatched > self.backlog.dispatched_turns
    }

    /// Returns `true` if a running or paused listener
    /// [keeps the messages](crate::Receiver::keeps_messages).
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        !self.keeping_consumers.is_empty()
    }

    /// Returns `true` if more than one consumer prefetches, in which case only keys guarantee an
    /// order.
    #[must_use]
    pub fn has_competing_consumers(&self) -> bool {
        self.consumers
            .values()
            .filter(|consumer| consumer.window() > 0)
            .count()
            > 1
    }

    /// Returns the number of unsettled messages.
    #[must_use]
    pub fn len(&self) -> usize {
        self.backlog.waiting()
            + self
                .consumers
                .values()
                .map(Consumer::unsettled)
                .sum::<usize>()
    }

    /// Returns `true` if every message has been settled.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the tags of the unsettled messages that have not been revoked, in no particular
    /// order.
    pub fn tags(&self) -> impl Iterator<Item = &T> {
        let entries = self
            .backlog
            .entries()
            .chain(self.consumers.values().flat_map(Consumer::entries));
        entries
            .filter(|entry| !entry.is_revoked)
            .map(|entry| &entry.incoming.tag)
    }

    /// Returns the tag of the [suspect](Incoming::requeues) that the application has received and
    /// not settled.
    ///
    /// A listener starts the suspect's handler only after the next call to
    /// [`adjust`](crate::Receiver::adjust), so the receiver can record the attempt in that call.
    #[must_use]
    pub fn running_suspect(&self) -> Option<&T> {
        let (subscription, number) = self.suspect?;
        let entry = self.consumers.get(&subscription)?.delivered.get(&number)?;
        Some(&entry.incoming.tag)
    }

    /// Returns whether the latest message that came back was a recurring job that waits for its
    /// lease. Its handler has not run, so a suspect has not shown that it is harmless.
    #[must_use]
    pub fn is_job_waiting(&self) -> bool {
        self.is_job_waiting
    }

    /// Takes back the waiting messages whose tags match, so that another process can continue with
    /// them.
    ///
    /// This covers messages that wait for a consumer, for their key or for a redelivery. It also
    /// covers messages whose dead letter could not be sent.
    ///
    /// The messages are returned in arbitrary order. Their [`failures`](Incoming::failures) are up
    /// to date.
    pub fn withdraw(&mut self, matches: impl FnMut(&T) -> bool) -> Vec<Incoming<T>> {
        let messages = self.backlog.withdraw(matches);
        self.assign_ready();
        messages
    }

    /// Forgets the messages that the broker has taken back, for example in a rebalance.
    ///
    /// The kit does not redeliver, release or acknowledge a revoked message. A consumer that has
    /// prefetched the message skips it. A handler that is working on the message is told to stop.
    pub fn revoke(&mut self, mut is_revoked: impl FnMut(&T) -> bool) {
        for (&subscription, consumer) in &mut self.consumers {
            let numbers = consumer.revoke(&mut is_revoked);
            if !numbers.is_empty() {
                self.events.push(Event::Revoked {
                    subscription,
                    numbers,
                });
            }
        }
        self.backlog.revoke(is_revoked);
        self.assign_ready();
    }

    /// Returns whether releasing the ready messages could break the order of an ordered listener.
    ///
    /// An earlier message of the listener may still be returned to the broker. If the broker
    /// redelivers in the order of the returns, the released messages would overtake that message.
    pub(crate) fn must_keep_ready(&self) -> bool {
        let may_return = |consumer: &Consumer<T>| {
            consumer.policy.orders_ungrouped() && !consumer.delivered.is_empty()
        };
        !self.stores_attempts
            && (self.ordered_retry_at.is_some() || self.consumers.values().any(may_return))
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
            && id
                .producer
                .strip_prefix(connection.as_str())
                .is_some_and(|rest| rest.starts_with(':'))
        {
            return false;
        }
        self.selector
            .as_ref()
            .is_none_or(|selector| selector.matches(message))
    }
}
