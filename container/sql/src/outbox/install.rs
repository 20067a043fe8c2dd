//! Prepares a database for an outbox.

use std::error::Error as StdError;

use corriere_database::{DataSource, Dialect, SqlError};
use sqlx::{AnyConnection, Connection, Executor};

use super::tables::SCHEMA;

const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// Creates or upgrades the tables of the outbox, the inbox and the jobs.
pub(super) async fn tables(
    source: &DataSource,
    queue_schema: Option<&str>,
) -> Result<(), Box<dyn StdError + Send + Sync>> {
    let mut connection = source.connect().await?;
    let obstacle = find_obstacle(&mut connection, source, queue_schema).await;
    _ = connection.close().await;
    if let Some(obstacle) = obstacle.map_err(source.error("query"))? {
        return Err(obstacle.into());
    }
    match migrate(source).await {
        Err(error) if is_denied(&error) => Err(format!(
            "{error}; if the schema is installed, grant the user access to it and its tables; otherwise grant `CREATE`, \
             set the data source's `schema` to one that the user owns, or run the script of `corriere::postgres::migrations`"
        )
        .into()),
        result => Ok(result?),
    }
}

async fn migrate(source: &DataSource) -> Result<(), SqlError> {
    // It has the functions that send, whatever the broker is.
    #[cfg(feature = "postgres")]
    if source.dialect() == Dialect::Postgres {
        corriere_postgres::SCHEMA.migrate(source).await?;
    }
    SCHEMA.migrate(source).await
}

fn is_denied(error: &SqlError) -> bool {
    let SqlError::Database { source: sqlx::Error::Database(error), .. } = error else { return false };
    error.code().as_deref() == Some(INSUFFICIENT_PRIVILEGE)
}

/// Returns the reason why the tables must not be created.
async fn find_obstacle(
    connection: &mut AnyConnection,
    source: &DataSource,
    queue_schema: Option<&str>,
) -> sqlx::Result<Option<String>> {
    if has_unreleased_layout(connection, source.dialect()).await? {
        return Ok(Some(format!(
            "database `{source}` has the tables of a development version of Corriere, which cannot be upgraded; let that \
             version finish its messages and sagas, and drop the tables `corriere_*`"
        )));
    }
    // PostgreSQL's default `search_path` puts a schema with the name of the user before `public`.
    let hides = "SELECT 1 WHERE current_user::text = $1 AND current_setting('search_path') LIKE '%$user%' \
                 AND NOT EXISTS (SELECT 1 FROM pg_namespace WHERE nspname = current_user)";
    for schema in [source.namespace().schema(), queue_schema] {
        if let Some(schema) = schema
            && sqlx::query(hides).bind(schema).fetch_optional(&mut *connection).await?.is_some()
        {
            return Ok(Some(format!(
                "schema `{schema}` in database `{source}` has the name of the user, so creating it would hide the tables \
                 in `public`; choose another with the data source's `schema`, or set the user's `search_path`"
            )));
        }
    }
    Ok(None)
}

async fn has_unreleased_layout(connection: &mut AnyConnection, dialect: Dialect) -> sqlx::Result<bool> {
    if dialect != Dialect::Postgres {
        return Ok(connection.execute("SELECT message FROM corriere_outbox WHERE 1 = 0").await.is_ok());
    }
    // A failed statement would be in the server's log at each start.
    let select =
        "SELECT 1 FROM pg_attribute WHERE attrelid = to_regclass('corriere_outbox') AND attname = 'message'";
    Ok(connection.fetch_optional(select).await?.is_some())
}
