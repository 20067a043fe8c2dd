//! Creates and upgrades the provider's tables and functions.

use corriere_core::provider::ProviderError;
use corriere_database::{Installed, Schema};
use sqlx::{Executor, PgConnection};

use crate::failure::Failure;
use crate::settings::Settings;

/// The tables and routines of the queues.
pub const SCHEMA: Schema<'_> = Schema {
    component: "queue",
    versions: &[
        &[],
        &[include_str!("../sql/tables/2.sql")],
        &[include_str!("../sql/tables/3.sql")],
        &[include_str!("../sql/tables/4.sql")],
        &[include_str!("../sql/tables/5.sql")],
    ],
    routines: &[
        include_str!("../sql/routines/sending.sql"),
        include_str!("../sql/routines/delays.sql"),
        include_str!("../sql/routines/claims.sql"),
        include_str!("../sql/routines/browsing.sql"),
        include_str!("../sql/routines/leases.sql"),
        include_str!("../sql/routines/housekeeping.sql"),
        include_str!("../sql/routines/operating.sql"),
        include_str!("../sql/routines/interface.sql"),
        include_str!("../sql/routines/planner.sql"),
        include_str!("../sql/routines/changes.sql"),
    ],
    oldest_compatible: 2,
};

/// Applies the schema versions that the database is missing.
///
/// Several processes can call this function at once. If no version is missing, it only reads. After
/// an error, the connection may still be in a transaction.
pub(crate) async fn migrate(
    connection: &mut PgConnection,
    settings: &Settings,
) -> Result<(), Failure> {
    let mut found = installed(connection, settings).await?;
    if SCHEMA.needs_upgrade(found) {
        match connection
            .execute(SCHEMA.postgres_upgrade(settings.namespace()))
            .await
            .map_err(Failure::from)
        {
            Err(failure) if failure.is_denied() => {
                let reason = format!(
                    "cannot create or upgrade the queues in schema `{}` of `{}`: {failure}; grant `CREATE`, or run the \
                     script of `corriere::postgres::migrations`",
                    settings.schema, settings.url
                );
                return Err(Failure::Login(ProviderError::Security { reason }));
            }
            result => _ = result?,
        }
        found = installed(connection, settings).await?;
    }

    SCHEMA
        .check(found, &settings.url)
        .map_err(|error| Failure::Unusable(error.to_string()))
}

async fn installed(connection: &mut PgConnection, settings: &Settings) -> sqlx::Result<Installed> {
    let exists = "SELECT EXISTS (SELECT FROM pg_views WHERE schemaname = 'corriere' AND viewname = 'corriere_schema')";
    if !sqlx::query_scalar::<_, bool>(settings.sql(exists))
        .fetch_one(&mut *connection)
        .await?
    {
        return Ok((None, None));
    }
    sqlx::query_as(SCHEMA.select_installed(settings.namespace()))
        .fetch_one(connection)
        .await
}
