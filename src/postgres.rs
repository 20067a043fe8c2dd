//! Queues in PostgreSQL. An application needs only a `postgres://` URL. These items are for its administration.

pub use corriere_sql::{DEFAULT_SCHEMA, migrations};
