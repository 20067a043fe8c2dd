//! An unacknowledged message and its local redelivery state.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::attempts::{Attempts, FailureOutcome, longest_delay};
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{Cause, CauseKind};
use corriere_core::{Message, RedeliveryPolicy};
use tokio::time::Instant;

use crate::codec::structures::MessageId;

/// The delay to use if the requested redelivery delay would overflow `Instant`.
const FAR_FUTURE: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

#[derive(Debug)]
pub(super) struct UnackedMessage {
    pub(super) id: MessageId,
    pub(super) message: Arc<Message>,
    pub(super) attempts: Attempts,
    /// Whether a Corriere broker has dispatched the message as its last attempt.
    pub(super) is_last_attempt: bool,
    /// The earliest time for redelivery.
    pub(super) not_before: Option<Instant>,
    /// The error of the latest attempt, unless that was only back pressure or an earlier message's
    /// failure.
    pub(super) last_error: Option<Arc<str>>,
    /// Whether all later messages wait until `not_before`.
    pub(super) blocks_consumer: bool,
    /// When the message is or was due, if it has been postponed and lets other messages pass.
    pub(super) postponed_until: Option<Instant>,
    /// The delivery number that was assigned when the message was last delivered.
    pub(super) number: u64,
    pub(super) was_delivered: bool,
    /// Whether a listener's closing consumer must not report the message as delivered, because
    /// ActiveMQ would count an attempt that the message has not used.
    pub(super) is_spared: bool,
    /// The failures that the broker had counted when the message arrived.
    earlier_failures: u32,
}

impl UnackedMessage {
    pub(super) fn new(
        id: MessageId,
        message: Message,
        failures: u32,
        attempts: Attempts,
        is_last_attempt: bool,
    ) -> Self {
        Self {
            id,
            // Once the message is shared, the consumer would have to copy it to mark it.
            message: Arc::new(message.received(attempts.delivery_count())),
            attempts,
            is_last_attempt,
            not_before: None,
            last_error: None,
            blocks_consumer: false,
            postponed_until: None,
            number: 0,
            was_delivered: false,
            is_spared: false,
            earlier_failures: failures,
        }
    }

    /// Records a failed delivery attempt and decides whether and when to redeliver the message.
    pub(super) fn fail(
        &mut self,
        policy: &RedeliveryPolicy,
        delay: Option<Duration>,
        cause: &Cause,
        now: Instant,
    ) -> FailureOutcome {
        let is_grouped = self.message.group_id().is_some();
        let policy = policy.for_message(is_grouped);
        let outcome =
            self.attempts
                .record_failure(cause.kind, delay, &policy, jitter_seed(&self.id));
        // A delay ends when its message expires, because an expired message must not hold back the
        // others.
        self.not_before = match outcome
            .delay()
            .map(|delay| delay.min(longest_delay(&self.message)))
        {
            Some(delay) if !delay.is_zero() => {
                Some(now.checked_add(delay).unwrap_or_else(|| now + FAR_FUTURE))
            }
            _ => None,
        };
        let is_throttle = matches!(cause.kind, CauseKind::Resource | CauseKind::Overtaken);
        self.last_error = (!is_throttle).then(|| Arc::clone(&cause.text));

        // ActiveMQ can flag an interrupted message only by counting an attempt. That is worth the
        // first attempt, unless the message has no other.
        let needs_flag = cause.kind == CauseKind::Overtaken
            && self.earlier_failures == 0
            && !policy.is_exhausted(1);
        self.is_spared = !needs_flag && self.attempts.failures() == self.earlier_failures;

        self.blocks_consumer = policy.blocks_consumer(cause.kind, is_grouped);
        let takes_turns = cause.kind == CauseKind::Postponed && !self.blocks_consumer;
        self.postponed_until = takes_turns.then_some(self.not_before.unwrap_or(now));
        outcome
    }
}

/// Derives the seed for redelivery jitter from the message id, so that a given message always gets
/// the same delays.
fn jitter_seed(id: &MessageId) -> u64 {
    let mut hasher = DefaultHasher::new();
    id.to_string().hash(&mut hasher);
    hasher.finish()
}
