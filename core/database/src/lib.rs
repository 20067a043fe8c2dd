//! Database support that is shared by the data sources, the PostgreSQL provider and the SQL message
//! store.
//!
//! The crate contains database URLs, SQL dialects, schema migrations, a small connection pool and
//! the rules for leases.
//!
//! The Cargo features `postgres`, `mysql` and `sqlite` each add a driver.

mod activity;
mod data_source;
mod dialect;
mod error;
#[doc(hidden)]
pub mod internal;
pub mod lease;
mod named_ca;
mod namespace;
mod pool;
mod rotation;
mod schema;
mod url_options;

pub use activity::ServerActivity;
pub use data_source::{DataSource, MYSQL_SETUP};
pub use dialect::Dialect;
pub use dialect::column;
pub use error::{
    SqlError, is_read_only, is_resource_failure, is_shutdown, is_unavailable, pooler_advice,
};
pub use namespace::DEFAULT_SCHEMA;
pub use namespace::Namespace;
pub use pool::{ConnectionPool, PooledConnection, Reservation};
pub use rotation::Rotation;
pub use schema::{Installed, Schema};
