//! Administration and monitoring of a running broker.

pub(crate) mod browse;
pub(crate) mod embedded_queue;
pub(crate) mod embedded_schedule;
pub(crate) mod job_senders;
pub(crate) mod queue_admin;
pub(crate) mod retained;
mod scheduler;

pub use browse::{PendingMessage, QueueCursor};
pub use corriere_core::error::QueueError;
pub use queue_admin::{QueueAdmin, all};
pub(crate) use scheduler::submit_scheduler_request;
