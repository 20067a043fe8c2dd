//! A consumer's position in a log. Kafka and NATS keep such a log and share it between all readers.

use std::sync::Arc;

use easy_ext::ext;

use crate::time::Timestamp;

/// Selects a Kafka consumer group or a NATS consumer, and the position at which it starts.
///
/// Kafka and NATS store a consumer's progress under the name of the group. The start position
/// applies only if the group is new. Other brokers accept only the default cursor.
///
/// ```
/// use corriere::core::{ConsumerOptions, Cursor, StartPosition};
///
/// fn main() {
///     let cursor = Cursor::default()
///         .with_group("billing")
///         .with_start(StartPosition::Earliest);
///     let options = ConsumerOptions::default().with_cursor(cursor);
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cursor {
    /// The Kafka consumer group or the NATS consumer. Default: a name derived from the queue or the
    /// subscription.
    pub group: Option<Arc<str>>,
    /// Where the group starts if the broker has no stored position (offset) for it. By default, the
    /// setting of the connection URL applies.
    pub start: Option<StartPosition>,
    /// Whether the group's position must be kept, no matter how long the group has no consumers.
    ///
    /// Counting the group's messages restores the position.
    #[doc(hidden)]
    pub is_permanent: bool,
}

impl Cursor {
    /// Sets [`group`](Self::group).
    #[must_use]
    pub fn with_group(self, group: impl Into<Arc<str>>) -> Self {
        Self {
            group: Some(group.into()),
            ..self
        }
    }

    /// Sets [`start`](Self::start).
    #[must_use]
    pub fn with_start(self, start: StartPosition) -> Self {
        Self {
            start: Some(start),
            ..self
        }
    }
}

/// The methods of [`Cursor`] that only Corriere's own crates call.
#[ext(CursorInternals)]
pub impl Cursor {
    /// Returns `true` if neither `group` nor `start` is set.
    fn is_default(&self) -> bool {
        self.group.is_none() && self.start.is_none()
    }

    /// Returns why a broker without a log refuses this cursor.
    fn refusal(&self) -> String {
        let setting = if self.group.is_some() {
            "consumer_group"
        } else {
            "start_position"
        };
        format!("`{setting}` has a meaning only on Kafka and NATS; remove it for this broker")
    }
}

/// The message at which a new Kafka consumer group or NATS consumer starts reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPosition {
    /// The oldest message that the broker still has.
    Earliest,
    /// The first message that arrives after the consumer has been created.
    Latest,
    /// The first message at or after this time.
    Time(Timestamp),
}
