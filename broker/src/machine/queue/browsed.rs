//! The view of a message that a browse query returns.

use std::sync::Arc;

use corriere_core::provider::QueuePart;
use corriere_core::{Destination, Message, Timestamp};

use crate::machine::ids::Location;
use crate::status::MessageState;

/// A queued message returned by a browse query.
#[derive(Clone, Debug)]
pub struct BrowsedMessage {
    /// The message's location in the broker. Admin requests use this value to refer to the message.
    pub location: Location,
    /// The message, or `None` if it is paged out.
    pub body: Option<Arc<Message>>,
    /// The message size in bytes.
    pub size: u64,
    /// The delivery state.
    pub state: MessageState,
    /// The number of failed delivery attempts.
    pub failed_deliveries: u32,
    /// For a scheduled message, its destination and next delivery time. `None` for any other
    /// message.
    pub job: Option<(Destination, Timestamp)>,
    pub(crate) retry: RetryState,
}

/// Whether a browsed message waits for another attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryState {
    pub(crate) part: QueuePart,
    /// Whether the message has failed or was postponed, even if it is in flight again.
    pub(crate) has_failed: bool,
    /// The steady time at which the delay of a retry ends. A restart can forget a past time.
    pub(crate) due_at: Option<Timestamp>,
}

impl RetryState {
    pub(crate) const NEVER_FAILED: Self = Self {
        part: QueuePart::Waiting,
        has_failed: false,
        due_at: None,
    };
}
