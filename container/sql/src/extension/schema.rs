//! Chooses the PostgreSQL schema of a data source.

use corriere_config::{Configuration, DataSourceConfig};
use corriere_container::extension::DataSourcePlan;
use corriere_core::ConnectionFactory;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_database::internal::DialectInternals;
use corriere_database::{DataSource, Dialect, Namespace};

use crate::outbox::DatabaseQueues;

/// Returns whether `url` chooses a schema.
pub(super) fn is_in_url(url: &str) -> bool {
    url.split(['?', '&'])
        .any(|option| option.starts_with("postgres.schema="))
}

/// Returns the URL of `table`. If the table has a valid `schema` and its PostgreSQL URL names none,
/// the schema is added as an option.
pub(super) fn url_of(table: &DataSourceConfig) -> String {
    let url = &table.url.value.0;
    match &table.schema {
        Some(schema)
            if is_postgres(table)
                && !is_in_url(url)
                && Namespace::postgres(&schema.value).is_ok() =>
        {
            with_options(url, &format!("postgres.schema={}", schema.value))
        }
        _ => url.to_string(),
    }
}

/// Appends `options` to the query of `url`.
pub(super) fn with_options(url: &str, options: &str) -> String {
    format!(
        "{url}{}{options}",
        if url.contains('?') { '&' } else { '?' }
    )
}

pub(super) fn postgres_sources(
    configuration: &Configuration,
) -> impl Iterator<Item = &DataSourceConfig> {
    configuration
        .data_sources
        .values()
        .filter(|table| is_postgres(table))
}

fn is_postgres(table: &DataSourceConfig) -> bool {
    matches!(Dialect::from_url(&table.url.value.0), Ok(Dialect::Postgres))
}

/// Fails if a setting would be ignored, or if the tables might not be where the user expects them.
pub(super) fn check(
    plan: &DataSourcePlan<'_>,
    source: &DataSource,
    factory: &ConnectionFactory,
) -> Result<(), String> {
    let key = format!("data_sources.{}.schema", plan.name);
    let url = url_of(plan.table);
    if let Some(schema) = &plan.table.schema {
        let chosen =
            Namespace::postgres(&schema.value).map_err(|error| format!("`{key}`: {error}"))?;
        // A mismatch is expected in a test, because the test kit replaces the database or the
        // schema.
        if chosen != *source.namespace() && !plan.is_test {
            return Err(format!(
                "`{key}` needs a PostgreSQL URL that has no other `postgres.schema`"
            ));
        }
    }

    if plan.is_test || source.dialect() != Dialect::Postgres {
        return Ok(());
    }

    // Only the PostgreSQL provider knows the options `postgres.*`, so it validates them.
    let own = ConnectionFactory::from_url(&url).map_err(|error| error.to_string())?;
    own.provider().map_err(|error| error.to_string())?;

    let mut all = postgres_sources(plan.configuration)
        .flat_map(|table| DataSource::of_application(&url_of(table)));
    if all.any(|other| other.namespace() != source.namespace()) {
        return Err(format!(
            "`{key}` must be the same for all PostgreSQL data sources, because a transaction does not say which one it \
             belongs to"
        ));
    }

    // The data source's tables do not default to the queues' schema. If they did, switching to
    // another broker would change their schema, and the application would no longer find its sagas
    // and inbox keys.
    if let Some(queues) = DatabaseQueues::in_database(factory, source.driver_url())
        && Some(queues.schema()) != source.namespace().schema()
        && !is_in_url(&url)
    {
        let schema = queues.schema();
        return Err(format!(
            "the queues are in schema `{schema}` of this database; set `{key} = \"{schema}\"` to keep the other tables \
             there too"
        ));
    }

    Ok(())
}
