//! Administration and monitoring of a running broker.

mod browse;
pub(crate) mod job_senders;
mod queue_handle;
pub(crate) mod retained;
mod scheduler;

pub use browse::{PendingMessage, QueueCursor};
pub use queue_handle::{QueueError, QueueHandle, all};
pub(crate) use scheduler::submit_scheduler_request;
