//! SQL message store, transactional outbox and inbox for Corriere.

mod data_source;
mod dialect;
mod error;
mod schema;

pub use data_source::DataSource;
pub use dialect::Dialect;
pub use error::SqlError;
pub use sqlx;
