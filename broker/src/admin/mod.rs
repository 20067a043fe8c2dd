//! Administration of a running broker.

mod browse;
mod queue_handle;
mod scheduler;

pub use browse::{PendingMessage, QueueCursor};
pub use queue_handle::{QueueError, QueueHandle, all};
pub(crate) use scheduler::submit_scheduler_request;
