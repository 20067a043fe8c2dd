//! A consumer's place in a log that the broker keeps for all of its readers, as Kafka and NATS do.

use std::sync::Arc;

use easy_ext::ext;

use crate::time::Timestamp;

/// The name under which Kafka or NATS keeps a consumer's progress, and where a new one starts. Other brokers refuse
/// anything but the default.
///
/// ```
/// use corriere::core::{ConsumerOptions, Cursor, StartPosition};
///
/// fn main() {
///     let cursor = Cursor::default().with_group("billing").with_start(StartPosition::Earliest);
///     let options = ConsumerOptions::default().with_cursor(cursor);
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cursor {
    /// The Kafka consumer group or the NATS consumer. Default: a name derived from the queue or the subscription.
    pub group: Option<Arc<str>>,
    /// Where the group starts if the broker has no position for it. Default: as the connection URL says.
    pub start: Option<StartPosition>,
    /// Whether the group's position must outlast any time without consumers. Counting its messages restores it.
    #[doc(hidden)]
    pub is_permanent: bool,
}

impl Cursor {
    /// Sets [`group`](Self::group).
    #[must_use]
    pub fn with_group(self, group: impl Into<Arc<str>>) -> Self {
        Self { group: Some(group.into()), ..self }
    }

    /// Sets [`start`](Self::start).
    #[must_use]
    pub fn with_start(self, start: StartPosition) -> Self {
        Self { start: Some(start), ..self }
    }
}

/// The methods of [`Cursor`] that only Corriere's own crates call.
#[ext(CursorInternals)]
pub impl Cursor {
    /// Returns `true` if neither field is set.
    fn is_default(&self) -> bool {
        self.group.is_none() && self.start.is_none()
    }

    /// Returns why a broker without a log refuses this cursor.
    fn refusal(&self) -> String {
        let setting = if self.group.is_some() { "consumer_group" } else { "start_position" };
        format!("`{setting}` has a meaning only on Kafka and NATS; remove it for this broker")
    }
}

/// The first message of a new Kafka consumer group or NATS consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPosition {
    /// The oldest message that the broker still has.
    Earliest,
    /// The first message that arrives after the consumer has been created.
    Latest,
    /// The first message at or after this time.
    Time(Timestamp),
}
