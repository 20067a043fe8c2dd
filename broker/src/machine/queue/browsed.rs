//! The view of a message that a browse query returns.

use std::sync::Arc;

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
}
