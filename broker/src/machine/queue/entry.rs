//! A queued message and its delivery state.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::{Attempt, DeliveryState, Hold, RecoveredMessage};
use corriere_core::attempts::{Attempts, FailureOutcome};
use corriere_core::internal::SelectorInternals;
use corriere_core::provider::{Cause, CauseKind, QueuePart};
use corriere_core::time::Moment;
use corriere_core::{Message, RedeliveryPolicy, Selector, Timestamp};

use super::browsed::RetryState;
use super::groups::{GroupHold, GroupKey};
use crate::machine::cache::{MessageCache, MessageRef, SpillState};
use crate::machine::ids::{EntryKey, Target};
use crate::machine::timers::{Timer, Timers};
use crate::status::MessageState;

/// The minimum delay before a message is dispatched again after an `AckKind::Undeliverable` ack,
/// for example because it could not be encoded for the consumer.
///
/// The redelivery limit does not apply to such messages, so a zero delay would cause a busy loop.
const MIN_UNDELIVERABLE_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryState {
    /// Available to any consumer.
    Ready,
    /// Available to any consumer after its redelivery delay. A postponed message then still waits
    /// for its turn.
    Delayed,
    /// Held for redelivery to the same consumer, possibly after a delay.
    Reserved,
    /// Dispatched and unacknowledged, or acknowledged in an uncommitted transaction.
    InFlight,
    /// A scheduled job that is due. Its message is delivered once the destination has space.
    Due,
    /// To be dead-lettered once its body is paged in and the store has space.
    AwaitingDeadLetter,
    /// The message could not be read from the store. It stays in the store but is not delivered
    /// until the broker restarts.
    Quarantined,
}

/// A failed delivery and the rules for redelivering the message.
#[derive(Debug)]
pub(crate) struct Failure<'a> {
    pub(crate) cause: &'a Cause,
    pub(crate) policy: &'a RedeliveryPolicy,
    /// The redelivery delay, or `None` to use the delay from the redelivery policy.
    pub(crate) delay: Option<Duration>,
}

impl<'a> Failure<'a> {
    pub(crate) fn without_delay(cause: &'a Cause, policy: &'a RedeliveryPolicy) -> Self {
        Self {
            cause,
            policy,
            delay: Some(Duration::ZERO),
        }
    }

    fn delay_kind(&self, is_grouped: bool) -> DelayKind {
        let blocks = self.policy.blocks_consumer(self.cause.kind, is_grouped);
        match self.cause.kind {
            CauseKind::Resource | CauseKind::Overtaken if blocks => DelayKind::Backoff,
            CauseKind::Postponed if blocks => DelayKind::BlockingPostponement,
            CauseKind::Postponed => DelayKind::Postponement,
            _ => DelayKind::Retry,
        }
    }
}

/// Why a message waits for its redelivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DelayKind {
    /// The message has never been delayed or postponed.
    None,
    Retry,
    /// Other messages pass this one, and take turns with it once it is due.
    Postponement,
    BlockingPostponement,
    /// The delay slows down the consumer of a healthy message. It ends with that consumer, and is
    /// not stored.
    Backoff,
}

/// What a consumer needs to know about a message that is being dispatched to it.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) message: Arc<Message>,
    pub(crate) attempt: Attempt,
    pub(crate) delivery_count: u32,
    pub(crate) size: u64,
    pub(crate) is_persistent: bool,
    /// Whether any consumer could have received the message.
    pub(super) was_ready: bool,
    pub(super) takes_turns: bool,
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub(super) message: MessageRef,
    pub(super) state: EntryState,
    /// The message's sequence number in the store, or 0 if it is not stored or the number is
    /// unknown.
    pub(super) store_sequence: u64,
    /// The message's group, or `None` if the message has no group or the queue has message groups
    /// disabled.
    pub(super) group: Option<GroupKey>,
    /// The earliest delivery time. It must not change in the `Delayed` and `Reserved` states,
    /// because the backlog then uses it as an index key. It is a wall-clock time for a scheduled
    /// job, and otherwise a steady time.
    pub(super) not_before: Timestamp,
    /// The reason for `not_before`. The store does not keep it.
    delay_kind: DelayKind,
    /// Whether the body is being paged in.
    pub(super) is_loading: bool,
    /// Whether the message was recovered from the store and has not been dispatched since.
    pub(super) is_recovered: bool,
    /// Whether the current delivery no longer needs the body, because the client has it.
    pub(super) is_body_released: bool,
    /// The number of deliveries that reached the application and were not acknowledged. For a
    /// scheduled job, this is the number of times that the job has been delivered.
    pub(super) failed_deliveries: u32,
    /// Whether a listener has already failed to convert the message. The first conversion failure
    /// does not increment `failed_deliveries`.
    conversion_failed: bool,
    /// Whether an application may already have seen the message, even if `failed_deliveries` is
    /// zero.
    possibly_delivered: bool,
    /// Whether the store has already rejected an attempt to dead-letter this message.
    was_deferred: bool,
}

impl Entry {
    pub(super) fn new(message: MessageRef) -> Self {
        Self {
            message,
            state: EntryState::Ready,
            group: None,
            store_sequence: 0,
            not_before: Timestamp(0),
            delay_kind: DelayKind::None,
            is_loading: false,
            is_recovered: false,
            is_body_released: false,
            failed_deliveries: 0,
            conversion_failed: false,
            possibly_delivered: false,
            was_deferred: false,
        }
    }

    pub(super) fn recovered(
        message: &RecoveredMessage,
        target: Target,
        not_before: Option<Timestamp>,
    ) -> Self {
        Self {
            not_before: not_before.unwrap_or(Timestamp(0)),
            delay_kind: not_before.map_or(DelayKind::None, |_| DelayKind::Retry),
            is_recovered: true,
            group: message.group,
            store_sequence: message.sequence,
            failed_deliveries: message.state.failed_deliveries,
            conversion_failed: message.state.conversion_failed,
            possibly_delivered: message.state.possibly_delivered,
            ..Self::new(MessageRef::recovered(message, target))
        }
    }

    pub(crate) fn message(&self) -> &MessageRef {
        &self.message
    }

    pub(crate) fn body(&self) -> Option<&Arc<Message>> {
        self.message.body()
    }

    pub(crate) fn state(&self) -> EntryState {
        self.state
    }

    /// Converts the entry's internal state to the `MessageState` that the admin API reports.
    pub(crate) fn public_state(&self) -> MessageState {
        match self.state {
            EntryState::Ready => MessageState::Ready,
            EntryState::InFlight => MessageState::InFlight,
            EntryState::Quarantined => MessageState::Parked,
            _ if self.is_parked() => MessageState::Parked,
            _ => MessageState::Delayed,
        }
    }

    /// Returns whether `body` matches the selector. `JMSXDeliveryCount` is evaluated with the value
    /// that the next delivery would have.
    pub(crate) fn matches(&self, selector: Option<&Selector>, body: &Message) -> bool {
        selector.is_none_or(|selector| selector.matches_delivery(body, self.delivery_count()))
    }

    /// If this message prevents its message group from being reassigned to another consumer,
    /// returns the group and the reason. Otherwise returns `None`.
    pub(super) fn group_hold(&self) -> Option<(GroupKey, GroupHold)> {
        let group = self.group?;
        match self.state {
            EntryState::InFlight | EntryState::Reserved => Some((group, GroupHold::Unsettled)),
            EntryState::Delayed if !self.is_parked() => Some((group, GroupHold::Delayed)),
            _ => None,
        }
    }

    /// Returns whether the message is waiting to be dispatched, now or after a delay.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(
            self.state,
            EntryState::Ready | EntryState::Delayed | EntryState::Reserved
        )
    }

    /// Returns whether a delivery has failed or was postponed. This never becomes `false` again.
    #[inline]
    pub(super) fn has_failed(&self) -> bool {
        self.failed_deliveries > 0 || self.conversion_failed || self.delay_kind != DelayKind::None
    }

    /// Returns whether an operator sees the message as waiting or as a retry.
    pub(crate) fn part(&self) -> QueuePart {
        match self.public_state() {
            MessageState::Ready | MessageState::Delayed if self.has_failed() => QueuePart::Retries,
            _ => QueuePart::Waiting,
        }
    }

    pub(super) fn retry_state(&self) -> RetryState {
        let part = self.part();
        let has_due_time = part == QueuePart::Retries && self.not_before != Timestamp(0);
        RetryState {
            part,
            has_failed: self.has_failed(),
            due_at: has_due_time.then_some(self.not_before),
        }
    }

    /// Returns whether the message has expired, but is still waiting because its expiry timer is
    /// being held back.
    pub(crate) fn awaits_expiry(&self, now: Timestamp) -> bool {
        self.is_waiting() && self.message.is_expired(now)
    }

    /// Returns whether the redelivery delay, if any, has ended.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        self.not_before <= now
    }

    pub(crate) fn is_paged_out(&self) -> bool {
        self.body().is_none()
    }

    pub(crate) fn can_page_out(&self) -> bool {
        self.has_idle_body() && self.message.can_page_out()
    }

    /// Returns `true` if the message body is in memory and is not referenced by an in-flight
    /// delivery.
    pub(crate) fn has_idle_body(&self) -> bool {
        (self.state != EntryState::InFlight || self.is_body_released) && !self.is_paged_out()
    }

    pub(crate) fn release_body(&mut self) {
        self.is_body_released = true;
    }

    pub(crate) fn set_spill_state(&mut self, state: SpillState, cache: &mut MessageCache) {
        cache.set_spill_state(&mut self.message, state);
    }

    pub(crate) fn store_sequence(&self) -> u64 {
        self.store_sequence
    }

    /// Returns `true` if the entry can be evicted from memory. This requires that reading the entry
    /// back from the store gives the same state, whether or not pending writes have completed.
    pub(super) fn can_unload(&self) -> bool {
        let has_delivery_state =
            self.delivery_count() > 1 || self.has_failed() || self.not_before != Timestamp(0);
        self.store_sequence > 0
            && self.state == EntryState::Ready
            && self.is_paged_out()
            && !self.is_loading
            && !has_delivery_state
    }

    pub(crate) fn failed_deliveries(&self) -> u32 {
        self.failed_deliveries
    }

    /// Returns how many times a scheduled job has been delivered.
    pub(crate) fn firings(&self) -> u32 {
        self.failed_deliveries
    }

    /// Returns the next delivery time of a scheduled job.
    pub(crate) fn job_time(&self) -> Timestamp {
        if self.not_before == Timestamp(0) {
            self.message.expiration().unwrap_or_default()
        } else {
            self.not_before
        }
    }

    /// Returns `JMSXDeliveryCount` for the next delivery. JMS requires at least 2 when
    /// `JMSRedelivered` is set.
    pub(crate) fn delivery_count(&self) -> u32 {
        self.failed_deliveries
            .max(self.possibly_delivered.into())
            .saturating_add(1)
    }

    /// Sets `JMSRedelivered` for later deliveries. Does not increment `failed_deliveries`.
    ///
    /// Returns `true` if the flag was not already set.
    pub(crate) fn flag_redelivered(&mut self) -> bool {
        let was_unset = self.delivery_count() == 1;
        self.possibly_delivered |= was_unset;
        was_unset
    }

    /// Returns the current delivery attempt, or the next one if the message is not in flight.
    pub(crate) fn attempt(&self) -> Attempt {
        Attempt {
            stored: self.message.id(),
            delivery: self.failed_deliveries.saturating_add(1),
        }
    }

    /// Returns whether the message was recovered from the store and has not been dispatched since.
    pub(crate) fn is_recovered(&self) -> bool {
        self.is_recovered
    }

    pub(crate) fn is_grouped(&self) -> bool {
        self.group.is_some()
    }

    pub(crate) fn group(&self) -> Option<GroupKey> {
        self.group
    }

    fn is_backoff(&self) -> bool {
        self.delay_kind == DelayKind::Backoff
    }

    /// Returns whether the message was postponed, and has let other messages pass.
    pub(crate) fn takes_turns(&self) -> bool {
        self.delay_kind == DelayKind::Postponement
    }

    /// Returns whether a consumer with `policy` would be waiting for this delayed message if it had
    /// released it. After a restart, only a message that has never failed is known to be postponed.
    pub(crate) fn would_block(&self, policy: &RedeliveryPolicy) -> bool {
        let is_postponed = matches!(
            self.delay_kind,
            DelayKind::Postponement | DelayKind::BlockingPostponement
        ) || self.failed_deliveries == 0;
        let cause = if is_postponed {
            CauseKind::Postponed
        } else {
            CauseKind::Failure
        };
        policy.blocks_consumer(cause, self.is_grouped())
    }

    pub(crate) fn count_failure(&mut self) {
        self.failed_deliveries = self.failed_deliveries.saturating_add(1);
    }

    /// Records a failed delivery and sets the redelivery time. Returns `true` if the message has no
    /// redeliveries left.
    ///
    /// [`Attempts`] decides which failures count towards the redelivery limit. `is_reserved` says
    /// that the message will wait for the same consumer.
    pub(crate) fn record_failure(
        &mut self,
        failure: &Failure<'_>,
        is_reserved: bool,
        now: Timestamp,
    ) -> bool {
        let mut attempts = Attempts::resume(
            self.failed_deliveries,
            self.conversion_failed,
            self.possibly_delivered,
        );
        let policy = failure.policy.for_message(self.is_grouped());
        let outcome = attempts.record_failure(
            failure.cause.kind,
            failure.delay,
            &policy,
            self.message.id().0,
        );
        (self.failed_deliveries, self.conversion_failed) =
            (attempts.failures(), attempts.has_failed_conversion());
        if attempts.delivery_count() > 1 {
            self.flag_redelivered();
        }

        let was_delayed = self.delay_kind != DelayKind::None;
        self.delay_kind = failure.delay_kind(self.is_grouped());
        self.not_before = match outcome.delay() {
            // A stored delay would postpone the dead letter after a crash.
            None => now,
            Some(_) if self.is_backoff() && !is_reserved => now,
            Some(delay) => now.saturating_add(delay),
        };
        // A message that is only handed back, for example at a pause, does not become a retry.
        if !was_delayed && self.is_due(now) && failure.cause.kind != CauseKind::Postponed {
            self.delay_kind = DelayKind::None;
        }
        outcome == FailureOutcome::Exhausted
    }

    /// Delays the next delivery of a message that could not be passed to its consumer. Does not
    /// increment `failed_deliveries`.
    pub(crate) fn delay_undeliverable(&mut self, policy: &RedeliveryPolicy, now: Timestamp) {
        let earliest = now.saturating_add(MIN_UNDELIVERABLE_DELAY);
        self.not_before = policy
            .next_delivery(now, 1, self.message.id().0)
            .max(earliest);
        self.delay_kind = DelayKind::Retry;
    }

    /// Delays the message indefinitely, until an admin request retries, moves or purges it.
    pub(crate) fn park(&mut self) {
        self.not_before = DeliveryState::PARKED;
        self.delay_kind = DelayKind::Retry;
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.not_before == DeliveryState::PARKED
    }

    /// Records that the store rejected an attempt to dead-letter this message. Returns `true` for
    /// the first rejection.
    pub(crate) fn mark_deferred(&mut self) -> bool {
        !std::mem::replace(&mut self.was_deferred, true)
    }

    /// Returns the failure count and the redelivery time in the form in which they are persisted.
    pub(crate) fn delivery_state(&self, now: Moment) -> DeliveryState {
        let not_before = if self.is_backoff() || self.is_parked() {
            None
        } else if self.is_due(now.steady) {
            // After a restart, only this time shows that a message without failures is a retry.
            (self.failed_deliveries == 0 && self.delay_kind != DelayKind::None).then(|| now.wall())
        } else {
            Some(now.to_wall(self.not_before))
        };
        DeliveryState {
            failed_deliveries: self.failed_deliveries,
            not_before,
            since: not_before.map_or(Timestamp(0), |_| now.wall()),
            conversion_failed: self.conversion_failed,
            possibly_delivered: self.possibly_delivered,
            hold: if self.is_parked() {
                Some(Hold::Parked)
            } else {
                None
            },
        }
    }

    pub(crate) fn start_timers(&self, at: EntryKey, timers: &mut Timers, now: Timestamp) {
        // This timer has fired in vain if the clock was ahead while the message was in flight.
        if let Some(expiration) = self.message.expiration() {
            timers.insert(expiration, Timer::Expiry(at));
        }
        if !self.is_due(now) {
            timers.insert(self.not_before, Timer::Redelivery(at));
        }
    }

    /// Returns whether the message waits for a delay that ends when its consumer closes. A backoff
    /// always does, and the delay after the first failure does if `ends_first_delay`. Later delays
    /// remain, or a client that closes its consumer after each rollback would use up all attempts
    /// at once.
    pub(crate) fn delay_ends_on_close(&self, ends_first_delay: bool, now: Timestamp) -> bool {
        !self.is_due(now)
            && (self.is_backoff() || (ends_first_delay && self.failed_deliveries <= 1))
    }

    /// Ends the redelivery delay of a message that has been made ready.
    pub(crate) fn end_delay(&mut self, at: EntryKey, timers: &mut Timers, now: Timestamp) {
        debug_assert_eq!(
            self.state,
            EntryState::Ready,
            "the time is an index key while the message waits"
        );
        timers.remove(self.not_before, Timer::Redelivery(at));
        self.not_before = now;
    }

    pub(crate) fn cancel_timers(&self, at: EntryKey, timers: &mut Timers, now: Timestamp) {
        if let Some(expiration) = self.message.expiration() {
            timers.remove(expiration, Timer::Expiry(at));
        }
        if self.not_before != Timestamp(0) {
            timers.remove(self.not_before, Timer::Job(at));
        }
        if !self.is_due(now) {
            timers.remove(self.not_before, Timer::Redelivery(at));
        }
    }

    /// Pages out this entry's message body and returns the entry. The entry must already have been
    /// removed from its backlog.
    pub(crate) fn into_paged_out(mut self, cache: &mut MessageCache) -> Self {
        cache.page_out(&mut self.message);
        self
    }

    pub(crate) fn release(self, cache: &mut MessageCache) {
        cache.release(self.message);
    }
}
