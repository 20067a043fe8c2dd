//! Administration of a running broker.

mod browse;
mod queue_handle;

pub use browse::{PendingMessage, QueueCursor};
pub use queue_handle::{QueueError, QueueHandle, all};
