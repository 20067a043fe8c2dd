//! Prepares a database for an outbox.

use std::error::Error as StdError;

use corriere_database::SqlError;

use super::tables::SCHEMA;
use crate::database::Database;

const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// Creates or upgrades the tables of the outbox, the inbox and the jobs.
pub(super) async fn tables(
    database: &Database,
    queue_schema: Option<&str>,
) -> Result<(), Box<dyn StdError + Send + Sync>> {
    if let Some(reason) = reason_not_to_install(database, queue_schema)
        .await
        .map_err(database.source().error("connect to"))?
    {
        return Err(reason.into());
    }

    match migrate(database).await {
        Err(error) if is_denied(&error) => Err(format!(
            "{error}; if the schema is installed, grant the user access to it and its tables; otherwise grant `CREATE`, \
             set the data source's `schema` to one that the user owns, or run the script of `corriere::postgres::migrations`"
        )
        .into()),
        result => Ok(result?),
    }
}

async fn migrate(database: &Database) -> Result<(), SqlError> {
    // The SQL functions that send messages are in the queues' schema, so that schema is needed with
    // every broker.
    #[cfg(feature = "postgres")]
    if database.dialect() == corriere_database::Dialect::Postgres {
        database.migrate(&corriere_postgres::SCHEMA).await?;
    }
    database.migrate(&SCHEMA).await
}

fn is_denied(error: &SqlError) -> bool {
    let SqlError::Database {
        source: sqlx::Error::Database(error),
        ..
    } = error
    else {
        return false;
    };
    error.code().as_deref() == Some(INSUFFICIENT_PRIVILEGE)
}

/// Returns the reason why the tables must not be created, or `None` if they may be.
async fn reason_not_to_install(
    database: &Database,
    queue_schema: Option<&str>,
) -> sqlx::Result<Option<String>> {
    let source = database.source();
    // PostgreSQL's default `search_path` puts a schema with the name of the user before `public`.
    // Creating such a schema would therefore change where the application's unqualified table names
    // lead.
    let hides = "SELECT 1 WHERE current_user::text = $1 AND current_setting('search_path') LIKE '%$user%' \
                 AND NOT EXISTS (SELECT 1 FROM pg_namespace WHERE nspname = current_user)";

    for schema in [source.namespace().schema(), queue_schema] {
        if let Some(schema) = schema
            && database
                .fetch_optional(sqlx::query(hides).bind(schema))
                .await?
                .is_some()
        {
            return Ok(Some(format!(
                "schema `{schema}` in database `{source}` has the name of the user, so creating it would hide the tables \
                 in `public`; choose another with the data source's `schema`, or set the user's `search_path`"
            )));
        }
    }

    Ok(None)
}
