//! Database URLs, SQL dialects and schema migrations, shared by the outbox and the SQL message store.
//!
//! The Cargo features `postgres`, `mysql` and `sqlite` each add a driver.

mod data_source;
mod dialect;
mod error;
mod schema;

pub use data_source::DataSource;
pub use dialect::Dialect;
#[doc(hidden)]
pub use dialect::column;
pub use error::SqlError;
#[doc(hidden)]
pub use schema::Schema;
