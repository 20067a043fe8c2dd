//! Database URLs, SQL dialects and schema migrations, shared by the outbox and the SQL message store.
//!
//! The Cargo features `postgres`, `mysql` and `sqlite` each add a driver.

mod data_source;
mod dialect;
mod error;
mod namespace;
mod rotation;
mod schema;
mod url_options;

pub use data_source::DataSource;
pub use dialect::Dialect;
#[doc(hidden)]
pub use dialect::column;
pub use error::{SqlError, pooler_advice};
pub use namespace::DEFAULT_SCHEMA;
#[doc(hidden)]
pub use namespace::Namespace;
pub use rotation::Rotation;
#[doc(hidden)]
pub use schema::{Installed, Schema};
