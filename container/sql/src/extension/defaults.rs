//! The default data source and the default queues, for an application that does not configure its
//! own.

use std::path::Path;

use corriere_config::internal::{ConfigErrorInternals, DocumentInternals};
use corriere_config::{ConfigError, Configuration, DataSourceConfig, Document};
use corriere_container::application::ConfigNotice;
use corriere_container::extension::Draft;
use corriere_container::internal::ConfigNoticeInternals;
use corriere_container::listener::ListenerDef;
use corriere_core::ConnectionFactory;
use corriere_database::internal::DialectInternals;
use corriere_database::{DataSource, Dialect};

use super::schema;
use crate::inbox::transaction_arguments;

/// The URL of the data source that an application gets if it has sagas but no data source.
pub(super) const SAGA_DATABASE_KEY: &str = "data_sources.sagas.url";

pub(super) fn add(draft: &mut Draft<'_>) {
    add_data_source(draft);
    if draft.document.contains(&["data_sources"]) {
        add_queues(draft);
        check_dead_letter_tables(draft);
    }
}

/// Reports an error if several data sources collect dead letters. An application has only one
/// collector, so a second table would stay empty.
fn check_dead_letter_tables(draft: &mut Draft<'_>) {
    let (configuration, _) = draft.document.read_partial(draft.listener_ids);
    let collecting = configuration
        .data_sources
        .values()
        .filter(|table| table.collect_dead_letters);
    for table in collecting.skip(1) {
        draft.problems.push(ConfigError::invalid(
            table.location.clone(),
            "only one data source can set `collect_dead_letters`".to_owned(),
        ));
    }
}

fn has_factory(draft: &Draft<'_>) -> bool {
    !draft.factories.is_empty() || draft.document.contains(&["connection_factories"])
}

fn add_data_source(draft: &mut Draft<'_>) {
    // `DATABASE_URL` alone does not imply a data source. A service that uses another broker may set
    // the variable only for its own tables, and a broker process may set it for its message store.
    let has_transactions = draft
        .listeners
        .iter()
        .any(|listener| transaction_arguments(listener).next().is_some());
    if draft
        .document
        .variable("DATABASE_URL")
        .is_some_and(|url| Dialect::from_url(url).is_ok())
        && !draft.document.contains(&["data_sources"])
        && !draft.document.contains(&["broker"])
        && (has_transactions || !has_factory(draft))
    {
        draft
            .document
            .set_default(&["data_sources", "database", "url"], "${env:DATABASE_URL}");
    }

    if needs_saga_database(draft.listeners, &draft.document) {
        let provider = draft
            .document
            .read_partial(draft.listener_ids)
            .0
            .local_provider;
        let directory = provider.and_then(|provider| provider.data_directory);
        let url = saga_database_url(&directory.unwrap_or_default());
        draft
            .document
            .set_default(&["data_sources", "sagas", "url"], &url);
        // Show the notice only if the default is really used, because an environment variable may
        // override it.
        if draft
            .document
            .text_in_each("data_sources", "url")
            .iter()
            .any(|(_, effective)| *effective == url)
        {
            draft.notices.push(ConfigNotice::default_saga_database(url));
        }
    }
}

/// Puts the queues into the only data source, if that is PostgreSQL and the application names no
/// broker.
fn add_queues(draft: &mut Draft<'_>) {
    if draft.is_test {
        return;
    }
    let (configuration, _) = draft.document.read_partial(draft.listener_ids);
    let has_broker = has_factory(draft) || draft.document.contains(&["broker"]);
    if !has_broker && let Some(table) = only_postgres_source(&configuration) {
        // An invalid URL is ignored here, because the data source's bean reports it.
        let factory = ConnectionFactory::from_url(&schema::url_of(table));
        draft
            .factories
            .extend(factory.map(|factory| ("default".to_owned(), factory)));
    }
}

pub(super) fn only_postgres_source(configuration: &Configuration) -> Option<&DataSourceConfig> {
    let [table] = configuration.data_sources.values().collect::<Vec<_>>()[..] else {
        return None;
    };
    // An invalid URL is ignored here, because the data source's bean reports it.
    let source = DataSource::of_application(&table.url.value.0).ok()?;
    (source.dialect() == Dialect::Postgres).then_some(table)
}

/// Returns whether the application has sagas but no data source.
pub(super) fn needs_saga_database(listeners: &[ListenerDef], document: &Document) -> bool {
    listeners.iter().any(|listener| listener.saga.is_some())
        && !document.contains(&["data_sources"])
}

/// Returns the default value of [`SAGA_DATABASE_KEY`], for a database in `directory`.
pub(super) fn saga_database_url(directory: &Path) -> String {
    let path = directory.join("sagas.db").display().to_string();
    format!(
        "sqlite:{}",
        path.replace('%', "%25")
            .replace('?', "%3F")
            .replace('#', "%23")
    )
}
