//! Administer the database schema of queues in PostgreSQL.
//!
//! To use the queues, an application needs only a `postgres://` URL, and none of the items in this
//! module.

pub use corriere_sql::{DEFAULT_SCHEMA, migrations};
