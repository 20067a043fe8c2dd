//! An unacknowledged message and its local redelivery state.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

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
    pub(super) failures: u32,
    conversion_failed: bool,
    /// Whether the message is flagged as redelivered even if `failures` is 0.
    pub(super) is_redelivered: bool,
    /// The earliest time for redelivery.
    pub(super) not_before: Option<Instant>,
    /// The delivery number that was assigned when the message was last delivered.
    pub(super) number: u64,
    pub(super) was_delivered: bool,
}

pub(super) enum FailureOutcome {
    Counted,
    NotCounted,
    Exhausted,
}

impl UnackedMessage {
    pub(super) fn new(id: MessageId, message: Message, failures: u32) -> Self {
        Self {
            id,
            message: Arc::new(message),
            failures,
            conversion_failed: false,
            is_redelivered: false,
            not_before: None,
            number: 0,
            was_delivered: false,
        }
    }

    /// Records a failed delivery attempt and decides whether and when to redeliver the message. Applies the
    /// same redelivery rules as the Corriere broker.
    pub(super) fn fail(
        &mut self,
        policy: &RedeliveryPolicy,
        delay: Option<Duration>,
        cause: &Cause,
        now: Instant,
    ) -> FailureOutcome {
        let is_counted = match cause.kind {
            CauseKind::Failure => true,
            CauseKind::Conversion => std::mem::replace(&mut self.conversion_failed, true),
            CauseKind::Resource | CauseKind::Overtaken => false,
        };
        self.is_redelivered |= cause.kind == CauseKind::Overtaken;
        self.failures = self.failures.saturating_add(u32::from(is_counted));
        let seed = jitter_seed(&self.id);
        let delay = match cause.kind {
            CauseKind::Conversion if !is_counted => None,
            CauseKind::Failure | CauseKind::Conversion => {
                Some(delay.unwrap_or_else(|| policy.delay_with_jitter(self.failures, seed)))
            }
            CauseKind::Resource | CauseKind::Overtaken => {
                Some(delay.unwrap_or_else(|| policy.delay_with_jitter(1, seed)))
            }
        };
        self.not_before = delay
            .filter(|delay| !delay.is_zero())
            .map(|delay| now.checked_add(delay).unwrap_or_else(|| now + FAR_FUTURE));
        match is_counted {
            true if policy.is_exhausted(self.failures) => FailureOutcome::Exhausted,
            true => FailureOutcome::Counted,
            false => FailureOutcome::NotCounted,
        }
    }
}

/// Derives the seed for redelivery jitter from the message id, so that a given message always gets the same
/// delays.
fn jitter_seed(id: &MessageId) -> u64 {
    let mut hasher = DefaultHasher::new();
    id.to_string().hash(&mut hasher);
    hasher.finish()
}
