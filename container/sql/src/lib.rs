//! SQL message store, transactional outbox, inbox and saga store for Corriere.

mod data_source;
mod dialect;
mod error;
mod outbox;
#[doc(hidden)]
pub mod saga;
mod schema;
#[cfg(feature = "store")]
pub mod store;

pub use data_source::DataSource;
pub use dialect::Dialect;
pub use error::SqlError;
pub use outbox::{
    BeginWrite, Driver, Inbox, InboxError, InboxTransaction, JobRow, MESSAGE_KEY, Outbox, OutboxOptions,
    OutboxStatus, SendInTransaction,
};
pub use sqlx;
