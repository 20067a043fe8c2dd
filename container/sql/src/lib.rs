//! Transactional outbox, inbox and saga store for Corriere.

mod outbox;
#[doc(hidden)]
pub mod saga;

pub use corriere_database::{DataSource, Dialect, SqlError};
pub use outbox::{
    BeginWrite, Driver, Inbox, InboxError, InboxTransaction, JobRow, MESSAGE_KEY, Outbox, OutboxOptions,
    OutboxStatus, SendInTransaction,
};
pub use sqlx;
