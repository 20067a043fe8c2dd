//! Keeps an outbox from feeding a broker that forgets its messages. The outbox deletes a row once
//! the broker has it.

use std::path::PathBuf;

use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{ConfigError, ConfigErrors, Configuration, Setting};
use corriere_container::extension::{Planned, vm_name};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_sql::{DataSource, Dialect};

use crate::config::{EmbeddedBrokerConfig, GENERATED_SUBDIRECTORY};
use crate::settings::local_journal;

/// Gives a generated broker a store in or beside the application's only data source. PostgreSQL
/// needs no broker.
pub(crate) fn add_store(table: &mut EmbeddedBrokerConfig, configuration: &Configuration) {
    let [data_source] = configuration.data_sources.values().collect::<Vec<_>>()[..] else {
        return;
    };
    let (url, location) = (&data_source.url.value.0, data_source.url.location.clone());
    let Ok(source) = DataSource::of_application(url) else {
        return;
    };

    match source.dialect() {
        Dialect::Sqlite => {
            table.data_directory = Some(Setting {
                value: directory_beside(&source),
                location,
            });
        }
        Dialect::MySql => {
            table.store.url = Some(Setting {
                value: url.to_string(),
                location,
            });
        }
        Dialect::Postgres => {}
    }
}

/// Rejects each data source that feeds the broker of `table`, if the table neither names a store
/// nor asks for none.
pub(crate) fn check(table: &EmbeddedBrokerConfig, plan: &Planned<'_>, problems: &mut ConfigErrors) {
    if table.has_store() || table.persistent.is_some() {
        return;
    }
    for (name, data_source) in plan.configuration.data_sources.iter() {
        let selected = data_source.connection_factory.as_ref();
        let mut factories = plan
            .factories
            .iter()
            .filter(|it| selected.is_none_or(|named| named.value == it.name));
        let is_local = |url: &String| vm_name(url) == Some(table.name.as_str());
        if factories.any(|named| named.factory.broker_urls().iter().any(is_local))
            && DataSource::of_application(&data_source.url.value.0).is_ok()
        {
            let reason = format!(
                "data source `{name}` would send its committed messages to a broker for which \
                 the configuration names no store; {}",
                advice(table, plan.configuration)
            );
            problems.push(ConfigError::invalid(data_source.location.clone(), reason));
        }
    }
}

/// Says how to give the broker of `table` a store. The store that [`add_store`] chose for an
/// earlier configuration comes first, because another store would start empty.
fn advice(table: &EmbeddedBrokerConfig, configuration: &Configuration) -> String {
    if let Some(directory) = existing_directories(configuration).next() {
        let mut advice = format!(
            "to keep the queues that are beside the SQLite database, set \
             `broker.data_directory = {:?}`",
            directory.to_string_lossy()
        );
        if !table.is_generated && table.name != GENERATED_SUBDIRECTORY {
            advice += &format!(" and `broker.name = {GENERATED_SUBDIRECTORY:?}`");
        }
        return advice;
    }

    let mut advice = String::new();
    if data_sources(configuration).any(|source| source.dialect() == Dialect::MySql) {
        advice += "if the queues have been in the MySQL database so far, keep them by setting \
                   `broker.store.url` to that database's URL; otherwise ";
    }
    advice
        + "set `connection_factories.default.url` to a PostgreSQL database or another broker, set \
           `broker.data_directory`, or accept the loss with `broker.persistent = false`"
}

/// Warns about each journal beside a SQLite database that the broker of `table` does not use.
///
/// Another process may use that journal, so it is never opened here.
pub(crate) fn warn_about_unused_journals(
    table: &EmbeddedBrokerConfig,
    configuration: &Configuration,
) {
    let used = match local_journal(table) {
        Some(journal) if table.store.url.is_none() => journal.directory.canonicalize().ok(),
        _ => None,
    };
    for directory in existing_directories(configuration) {
        let journal = directory.join(GENERATED_SUBDIRECTORY);
        if journal.canonicalize().ok() != used {
            tracing::warn!(
                "the embedded broker does not use the queues in {}; unless another process uses \
                 them, set `broker.data_directory = {:?}` and `broker.name = \
                 {GENERATED_SUBDIRECTORY:?}` to get their messages back",
                journal.display(),
                directory.to_string_lossy()
            );
        }
    }
}

/// Returns the data directories that have a journal and are beside a SQLite data source.
fn existing_directories(configuration: &Configuration) -> impl Iterator<Item = PathBuf> {
    data_sources(configuration)
        .filter(|source| source.dialect() == Dialect::Sqlite)
        .map(|source| directory_beside(&source))
        .filter(|directory| directory.join(GENERATED_SUBDIRECTORY).is_dir())
}

fn data_sources(configuration: &Configuration) -> impl Iterator<Item = DataSource> {
    let tables = configuration.data_sources.values();
    tables.filter_map(|table| DataSource::of_application(&table.url.value.0).ok())
}

fn directory_beside(sqlite: &DataSource) -> PathBuf {
    let mut directory = sqlite.sqlite_file().into_os_string();
    directory.push(".queues");
    directory.into()
}
