//! Administration and monitoring of a running broker.
//!
//! The public modules contain only data types, which the state machine fills in.

mod browse;
pub(crate) mod operation_counts;
mod queue_handle;
mod scheduler;
pub(crate) mod stats;
pub(crate) mod status;
pub(crate) mod subscriptions;

pub use browse::{PendingMessage, QueueCursor};
pub use queue_handle::{QueueError, QueueHandle, all};
pub(crate) use scheduler::submit_scheduler_request;
