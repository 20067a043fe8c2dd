//! Creates and upgrades the provider's tables and functions.

use corriere_core::provider::ProviderError;
use sqlx::{AssertSqlSafe, Executor, PgConnection};

use crate::failure::Failure;
use crate::settings::{Settings, check_schema, in_schema};

/// The script of each version, which also records that version. A released one never changes.
const VERSIONS: &[&str] = &[concat!(
    include_str!("../sql/tables/1.sql"),
    include_str!("../sql/routines/sending.sql"),
    include_str!("../sql/routines/delays.sql"),
    include_str!("../sql/routines/claims.sql"),
    include_str!("../sql/routines/browsing.sql"),
    include_str!("../sql/routines/leases.sql"),
    include_str!("../sql/routines/housekeeping.sql"),
    include_str!("../sql/routines/planner.sql"),
)];

/// The lock is the one that Corriere's other tables are migrated under, because they may be in the same new schema.
const BEGIN: &str = "BEGIN; SELECT pg_advisory_xact_lock(hashtext('corriere_schema'))";

/// `IF NOT EXISTS` would need the privilege to create a schema even if it exists.
const CREATE_SCHEMA: &str = "DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'corriere') THEN
        EXECUTE format('CREATE SCHEMA %I', 'corriere');
    END IF;
END $$;
";

/// Returns the SQL that creates the queues in `schema`, for a database in which the application may not create them
/// itself. Each version is one transaction. To upgrade, run only those that `queue_versions` does not list yet.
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
pub fn migrations(schema: &str) -> Result<String, ProviderError> {
    check_schema(schema).map_err(|reason| ProviderError::InvalidOption {
        url: "postgres://".to_owned(),
        option: "postgres.schema".to_owned(),
        reason: reason.to_owned(),
    })?;
    let mut script = CREATE_SCHEMA.to_owned();
    for version in VERSIONS {
        script.push_str(&format!("\nBEGIN;\n{version}COMMIT;\n"));
    }
    Ok(in_schema(&script, schema))
}

/// Applies the missing versions. Several processes can do so at once. If none is missing, this only reads. After an error,
/// the connection may still be in a transaction.
pub(crate) async fn migrate(connection: &mut PgConnection, settings: &Settings) -> Result<(), Failure> {
    let (schema, supported) = (&settings.schema, VERSIONS.len());
    let mut found = version(connection, settings).await?;
    if found < supported {
        found = match upgrade(connection, settings).await {
            Err(failure) if failure.is_denied() => {
                return Err(Failure::Login(ProviderError::Security {
                    reason: format!(
                        "cannot bring the queues in schema `{schema}` of `{}` from version {found} to {supported}: \
                         {failure}; grant `CREATE`, or run the script of `corriere::postgres::migrations`",
                        settings.url
                    ),
                }));
            }
            result => result?,
        };
    }
    if found > supported {
        return Err(Failure::Unusable(format!(
            "the queues in schema `{schema}` have version {found}, but this program supports only version \
             {supported}; upgrade Corriere"
        )));
    }
    Ok(())
}

/// Returns the version that it has found once it had the lock.
async fn upgrade(connection: &mut PgConnection, settings: &Settings) -> Result<usize, Failure> {
    execute(connection, BEGIN.to_owned()).await?;
    let found = version(connection, settings).await?;
    let missing = VERSIONS.get(found..).unwrap_or_default().concat();
    execute(connection, in_schema(&format!("{CREATE_SCHEMA}{missing}COMMIT"), &settings.schema)).await?;
    Ok(found)
}

async fn execute(connection: &mut PgConnection, script: String) -> sqlx::Result<()> {
    connection.execute(AssertSqlSafe(script)).await.map(drop)
}

async fn version(connection: &mut PgConnection, settings: &Settings) -> sqlx::Result<usize> {
    let exists = "SELECT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'corriere' AND tablename = 'queue_versions')";
    if !sqlx::query_scalar::<_, bool>(settings.sql(exists)).fetch_one(&mut *connection).await? {
        return Ok(0);
    }
    let latest = settings.sql("SELECT coalesce(max(version), 0) FROM corriere.queue_versions");
    Ok(sqlx::query_scalar::<_, i32>(latest).fetch_one(connection).await? as usize)
}
