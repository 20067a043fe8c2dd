//! Versioned schema migrations. The `corriere_schema` table holds the current version of each component.

use sqlx::{AnyConnection, Connection, Executor};

use crate::data_source::DataSource;
use crate::dialect::Dialect;
use crate::error::SqlError;

/// The schema migrations of one component, such as the outbox.
#[derive(Debug)]
pub struct Schema {
    /// The key of the component's row in `corriere_schema`.
    pub component: &'static str,
    /// The statements of each version, in the syntax of [`Dialect::sql`]. They must be idempotent, because
    /// MySQL cannot roll back an interrupted migration. For `CREATE INDEX` and `ADD COLUMN`, `upgrade` ignores the
    /// duplicate-name error.
    ///
    /// A released version never changes. Append another one, also if only the encoding of a column changes.
    /// The first versions can be empty. Tables of such a version are refused, and the next version creates new ones.
    pub versions: &'static [&'static [&'static str]],
}

impl Schema {
    /// Creates or upgrades the tables. Several processes can call this method concurrently. If the schema is
    /// current, no DDL privileges are required.
    pub async fn migrate(&self, source: &DataSource) -> Result<(), SqlError> {
        let (dialect, supported) = (source.dialect(), self.versions.len());
        let mut connection = source.connect().await?;
        let found = match self.version(&mut connection, dialect).await {
            Ok(version) if version >= supported || self.is_retired(version) => Ok(version),
            _ => self.upgrade(&mut connection, dialect).await,
        };
        // Closing the connection releases the migration lock.
        _ = connection.close().await;
        let found = found.map_err(source.error("create or upgrade the tables in"))?;
        if found > supported {
            let database = source.to_string();
            return Err(SqlError::NewerSchema { component: self.component, database, found, supported });
        }
        if self.is_retired(found) {
            return Err(SqlError::OlderSchema { database: source.to_string() });
        }
        Ok(())
    }

    fn is_retired(&self, version: usize) -> bool {
        version > 0 && self.versions.get(version - 1).is_some_and(|statements| statements.is_empty())
    }

    async fn version(&self, connection: &mut AnyConnection, dialect: Dialect) -> sqlx::Result<usize> {
        let query =
            sqlx::query_scalar(dialect.sql("SELECT version FROM corriere_schema WHERE component = ?"));
        let version: Option<i64> = query.bind(self.component).fetch_optional(connection).await?;
        Ok(version.unwrap_or(0) as usize)
    }

    /// Applies the pending migrations under a database-wide lock. Returns the previous schema version.
    async fn upgrade(&self, connection: &mut AnyConnection, dialect: Dialect) -> sqlx::Result<usize> {
        let lock = match dialect {
            Dialect::Postgres => {
                "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL client_min_messages = warning; \
                 SELECT 1 FROM pg_advisory_xact_lock(hashtext('corriere_schema'))"
            }
            Dialect::MySql => "DO GET_LOCK('corriere_schema', 3600)",
            Dialect::Sqlite => "BEGIN IMMEDIATE",
        };
        connection.execute(lock).await?;
        let create = "CREATE TABLE IF NOT EXISTS corriere_schema (component {key} PRIMARY KEY, version BIGINT NOT NULL)";
        connection.execute(dialect.sql(create)).await?;
        let found = self.version(connection, dialect).await?;
        if self.is_retired(found) {
            return Ok(found);
        }
        let mut has_row = found > 0;
        for (version, statements) in (1_i64..).zip(self.versions).skip(found) {
            if statements.is_empty() {
                continue;
            }
            for statement in *statements {
                match connection.execute(dialect.sql(statement)).await {
                    // MySQL has no `IF NOT EXISTS` for these.
                    Err(sqlx::Error::Database(error))
                        if error.message().starts_with("Duplicate key name")
                            || error.message().starts_with("Duplicate column name") => {}
                    result => _ = result?,
                }
            }
            let set_version = if has_row {
                "UPDATE corriere_schema SET version = ? WHERE component = ?"
            } else {
                "INSERT INTO corriere_schema (version, component) VALUES (?, ?)"
            };
            has_row = true;
            sqlx::query(dialect.sql(set_version))
                .bind(version)
                .bind(self.component)
                .execute(&mut *connection)
                .await?;
        }
        connection.execute("COMMIT").await?;
        Ok(found)
    }
}
