//! The script that creates all of Corriere's tables and functions in PostgreSQL.

use corriere_container::application::Error;
use corriere_database::{Namespace, Schema};

use crate::{dead_letters, outbox, retries, saga};

/// Returns the SQL that creates or upgrades all of Corriere's tables and functions in `schema`, for an administrator or
/// a migration tool. It is one atomic statement, which applies only what is missing, so it can be run again.
///
/// ```
/// // Needs Corriere's `postgres` feature.
/// use corriere::postgres::{DEFAULT_SCHEMA, migrations};
///
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     print!("{}", migrations(DEFAULT_SCHEMA)?);
///     Ok(())
/// }
/// ```
///
/// # Errors
/// Fails unless `schema` has 1 to 63 lower-case letters, digits and `_`, and starts with no digit.
pub fn migrations(schema: &str) -> Result<String, Error> {
    let components = [
        corriere_postgres::SCHEMA,
        outbox::tables::SCHEMA,
        saga::SCHEMA,
        dead_letters::SCHEMA,
        retries::SCHEMA,
    ];
    let namespace = Namespace::postgres(schema).map_err(|error| Error::Database(error.into()))?;
    Ok(Schema::postgres_script(&components, &namespace))
}
