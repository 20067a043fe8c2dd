//! A file-based e-mail outbox, shared by the examples.

mod outbox;

pub use outbox::{Outbox, OutboxError};
