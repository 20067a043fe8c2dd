//! Versioned schema migrations.
//!
//! The table `corriere_schema` has two rows for each component. One row holds the component's
//! schema version. The other row holds the oldest compatible version. For example, if the rows hold
//! 5 and 4, a program that was built for version 4 can still use the tables. A program accepts any
//! newer schema that is still compatible with the program's own version. A release can therefore
//! run alongside its predecessor, and can be rolled back.
//!
//! A schema-only copy of a database has Corriere's tables but none of their rows, so it would lose
//! these versions. In an application's schema on PostgreSQL, `corriere_schema` is therefore a view
//! that returns the versions as constants. Every dump includes the definition of that view. In all
//! other cases, the migrations run again on the copy and skip the objects that already exist.

use sqlx::{AnyConnection, AssertSqlSafe, Connection, Executor, SqlSafeStr, SqlStr};

use crate::data_source::DataSource;
use crate::dialect::Dialect;
use crate::error::SqlError;
use crate::namespace::Namespace;

const CREATE_VERSIONS: &str = "CREATE TABLE IF NOT EXISTS corriere_schema (component {key} PRIMARY KEY, version BIGINT NOT NULL)";
const POSTGRES_LOCK: &str = "pg_advisory_xact_lock(hashtext('corriere_schema'))";
/// Creates the PostgreSQL schema and the view of its versions.
///
/// The statement avoids `CREATE SCHEMA IF NOT EXISTS`, which needs the privilege to create a schema
/// even if the schema exists.
const CREATE_POSTGRES_SCHEMA: &str =
    "IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'corriere') THEN
    EXECUTE format('CREATE SCHEMA %I', 'corriere');
END IF;
IF to_regclass('corriere.corriere_schema') IS NULL THEN
    CREATE VIEW corriere.corriere_schema (component, version) AS SELECT ''::text, 0::bigint WHERE false;
END IF;";
/// The start of the loop that retries a migration.
///
/// While a migration waits for a table lock, the running instances wait behind the migration. The
/// migration therefore gives up its locks after a short time, lets the instances catch up, and
/// tries again. The caller's own `lock_timeout` is restored at the end.
const BEGIN_ATTEMPTS: &str = "FOR attempt IN 1 .. 30 LOOP BEGIN
PERFORM set_config('lock_timeout', '500ms', true);";
const END_ATTEMPTS: &str = "PERFORM set_config('lock_timeout', v_lock_timeout, true);
EXIT;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    IF attempt = 30 THEN
        RAISE;
    END IF;
    RAISE WARNING 'the migration is waiting for a long transaction that uses its tables';
    PERFORM pg_sleep(2);
END; END LOOP;";

/// The schema migrations of one component, such as the outbox.
///
/// The previous release must keep working after a migration, so follow these rules:
///
/// - A migration only adds to the schema.
/// - A new column has a default.
/// - A routine whose signature changes gets a new name.
/// - If a release stops using something, only the next release removes it.
#[derive(Clone, Copy, Debug)]
pub struct Schema<'a> {
    /// The key of the component's row in `corriere_schema`.
    pub component: &'static str,
    /// The statements of each version, in the syntax of [`Namespace::sql`].
    ///
    /// MySQL cannot roll back an interrupted migration, and both MySQL and SQLite repeat the
    /// migrations in a copy of the database. On these two databases, the statements must therefore
    /// be idempotent. For `CREATE INDEX` and `ADD COLUMN`, `upgrade` ignores the duplicate-name
    /// error.
    ///
    /// Never change a released version. Append a new version instead, even if only the encoding of
    /// a column changes.
    ///
    /// The first versions in the list can be empty, which marks them as no longer supported. A
    /// database whose tables have such a version is refused. In a new database, the first non-empty
    /// version creates the tables from scratch.
    pub versions: &'a [&'a [&'a str]],
    /// The current functions and views on PostgreSQL, which each upgrade installs again.
    ///
    /// To change a routine, edit it in place and append a version, which may be empty. The new
    /// version ensures that an older program never replaces the routines.
    pub routines: &'a [&'a str],
    /// The oldest compatible version. A program that was built for this version can still use the
    /// latest schema. Raise the number only when a migration removes something.
    pub oldest_compatible: usize,
}

/// The result row of [`Schema::select_installed`].
///
/// It contains the schema version in the database, and the oldest version that is compatible with
/// that schema.
pub type Installed = (Option<i64>, Option<i64>);

impl Schema<'_> {
    /// Creates or upgrades the tables.
    ///
    /// Several processes can call this method concurrently. If the schema is current or newer, no
    /// DDL privileges are required.
    pub async fn migrate(&self, source: &DataSource) -> Result<(), SqlError> {
        let mut connection = source.connect().await?;
        let result = self.migrate_on(&mut connection, source).await;
        _ = connection.close().await;
        result
    }

    /// Like [`Self::migrate`], but uses an existing connection to `source`.
    ///
    /// Close the connection after an error, because it may still hold a lock.
    pub async fn migrate_on(
        &self,
        connection: &mut AnyConnection,
        source: &DataSource,
    ) -> Result<(), SqlError> {
        let installed = match self.installed(connection, source.namespace()).await {
            Ok(installed) if !self.needs_upgrade(installed) => Ok(installed),
            _ => self.upgrade(connection, source.namespace()).await,
        };
        self.check(
            installed.map_err(source.error("create or upgrade the tables in"))?,
            &source.to_string(),
        )
    }

    /// Returns the query for the [`Installed`] versions. The query fails in a new database.
    pub fn select_installed(&self, namespace: &Namespace) -> SqlStr {
        namespace.sql(&format!(
            "SELECT {}, {}",
            version_of(self.component),
            version_of(&self.oldest_key())
        ))
    }

    /// Returns whether the schema in the database is out of date and can be migrated.
    #[must_use]
    pub fn needs_upgrade(&self, (version, _): Installed) -> bool {
        let version = version.unwrap_or(0) as usize;
        version < self.versions.len() && !self.is_retired(version)
    }

    /// Fails if this program cannot use the tables of `database`.
    pub fn check(&self, (version, oldest): Installed, database: &str) -> Result<(), SqlError> {
        let found = version.unwrap_or(0) as usize;
        let is_too_new = oldest.map_or(found, |oldest| oldest as usize) > self.versions.len();
        if is_too_new || self.is_retired(found) {
            return Err(self.unsupported(found, database));
        }
        Ok(())
    }

    /// Returns a single PostgreSQL statement that applies all pending migrations of `components`.
    #[must_use]
    pub fn postgres_script(components: &[Self], namespace: &Namespace) -> String {
        let mut parts = vec![
            "DO $migration$ DECLARE v_lock_timeout text := current_setting('lock_timeout'); BEGIN"
                .to_owned(),
            format!("PERFORM {POSTGRES_LOCK};"),
            terminated(if namespace.schema().is_some() {
                CREATE_POSTGRES_SCHEMA
            } else {
                CREATE_VERSIONS
            }),
            BEGIN_ATTEMPTS.to_owned(),
        ];

        for schema in components {
            for (version, statements) in (1..).zip(schema.versions) {
                if schema.is_retired(version) {
                    let error = schema.unsupported(version, "%").to_string();
                    parts.push(format!(
                        "\nIF {} = {version} THEN RAISE '{}', current_database(); END IF;",
                        version_of(schema.component),
                        error.replace('\'', "''")
                    ));
                    continue;
                }
                parts.push(format!(
                    "\nIF coalesce({}, 0) < {version} THEN",
                    version_of(schema.component)
                ));
                parts.extend(statements.iter().copied().map(terminated));
                if version == schema.versions.len() {
                    parts.extend(schema.routines.iter().copied().map(terminated));
                    parts.push(terminated(&schema.record_version(namespace)));
                }
                parts.push("END IF;".to_owned());
            }
        }

        parts.push(END_ATTEMPTS.to_owned());
        parts.push("END $migration$;\n".to_owned());
        namespace.script(&parts.join("\n"))
    }

    /// Returns the transaction in which a starting program runs its
    /// [script](Self::postgres_script).
    pub fn postgres_upgrade(&self, namespace: &Namespace) -> SqlStr {
        // Turn off the application's timeouts, which are meant for its requests. The script itself
        // limits each wait that could delay a request.
        let transaction = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL client_min_messages = warning; \
             SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0; {} COMMIT",
            Self::postgres_script(&[*self], namespace)
        );
        AssertSqlSafe(transaction).into_sql_str()
    }

    fn is_retired(&self, version: usize) -> bool {
        (1..=self
            .versions
            .iter()
            .take_while(|statements| statements.is_empty())
            .count())
            .contains(&version)
    }

    fn unsupported(&self, found: usize, database: &str) -> SqlError {
        SqlError::UnsupportedSchema {
            component: self.component,
            database: database.to_owned(),
            found,
            supported: self.versions.len(),
        }
    }

    fn oldest_key(&self) -> String {
        format!("{}, oldest compatible", self.component)
    }

    fn record_version(&self, namespace: &Namespace) -> String {
        let Self {
            component,
            versions,
            oldest_compatible,
            ..
        } = self;
        let oldest_key = self.oldest_key();
        let values = format!(
            "VALUES ('{component}', {}), ('{oldest_key}', {oldest_compatible})",
            versions.len()
        );
        let rows = format!("INTO corriere_schema (component, version) {values}");

        match namespace.dialect() {
            Dialect::Postgres if namespace.schema().is_some() => format!(
                "EXECUTE 'CREATE OR REPLACE VIEW corriere.corriere_schema (component, version) AS VALUES ' || (
    SELECT string_agg(format('(%L::text, %s::bigint)', component, version), ', ') FROM (
        SELECT component, version FROM corriere_schema WHERE component NOT IN ('{component}', '{oldest_key}')
        UNION ALL {values}
    ) AS versions
)"
            ),
            Dialect::Postgres => {
                format!("INSERT {rows} ON CONFLICT (component) DO UPDATE SET version = excluded.version")
            }
            Dialect::MySql | Dialect::Sqlite => format!("REPLACE {rows}"),
        }
    }

    async fn installed(
        &self,
        connection: &mut AnyConnection,
        namespace: &Namespace,
    ) -> sqlx::Result<Installed> {
        sqlx::query_as(self.select_installed(namespace))
            .fetch_one(connection)
            .await
    }

    /// Applies the pending migrations under a database-wide lock. Another program may have taken
    /// the lock first and already applied them.
    async fn upgrade(
        &self,
        connection: &mut AnyConnection,
        namespace: &Namespace,
    ) -> sqlx::Result<Installed> {
        match namespace.dialect() {
            Dialect::Postgres => _ = connection.execute(self.postgres_upgrade(namespace)).await?,
            Dialect::MySql => {
                self.apply_each(
                    connection,
                    namespace,
                    "DO GET_LOCK('corriere_schema', 3600)",
                )
                .await?;
                connection
                    .execute("DO RELEASE_LOCK('corriere_schema')")
                    .await?;
            }
            Dialect::Sqlite => {
                self.apply_each(connection, namespace, "BEGIN IMMEDIATE")
                    .await?;
            }
        }
        self.installed(connection, namespace).await
    }

    async fn apply_each(
        &self,
        connection: &mut AnyConnection,
        namespace: &Namespace,
        lock: &'static str,
    ) -> sqlx::Result<()> {
        connection.execute(lock).await?;
        connection.execute(namespace.sql(CREATE_VERSIONS)).await?;

        let installed @ (version, _) = self.installed(connection, namespace).await?;
        if !self.needs_upgrade(installed) {
            return connection.execute("COMMIT").await.map(drop);
        }

        for statement in self.versions[version.unwrap_or(0) as usize..].concat() {
            match connection.execute(namespace.sql(statement)).await {
                Err(sqlx::Error::Database(error)) if is_duplicate_name(error.message()) => {}
                result => _ = result?,
            }
        }

        connection
            .execute(namespace.sql(&self.record_version(namespace)))
            .await?;
        connection.execute("COMMIT").await.map(drop)
    }
}

/// Returns whether `message` is MySQL's or SQLite's error for an index or column that already
/// exists.
///
/// The two databases have no common `IF NOT EXISTS` syntax for indexes and columns.
fn is_duplicate_name(message: &str) -> bool {
    let message = message.to_lowercase();
    message.starts_with("duplicate key name")
        || message.starts_with("duplicate column name")
        || (message.starts_with("index ") && message.ends_with("already exists"))
}

fn version_of(key: &str) -> String {
    format!("(SELECT version FROM corriere_schema WHERE component = '{key}')")
}

fn terminated(sql: &str) -> String {
    format!("{};", sql.trim_end().trim_end_matches(';'))
}
