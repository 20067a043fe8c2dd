//! Keeps an outbox from feeding a broker that forgets its messages. The outbox deletes a row once
//! the broker has it.

use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{ConfigError, ConfigErrors, Configuration, Setting};
use corriere_container::extension::{Planned, vm_name};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_sql::{DataSource, Dialect};

use crate::config::EmbeddedBrokerConfig;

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
            let mut directory = source.sqlite_file().into_os_string();
            directory.push(".queues");
            table.data_directory = Some(Setting {
                value: directory.into(),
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

/// Rejects each data source that feeds the broker of `table`, if that keeps its messages in memory
/// without saying so.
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
                "data source `{name}` would send its committed messages to a broker that keeps them in memory, and loses \
                 them on exit; set `connection_factories.default.url` to a PostgreSQL database or another broker, set \
                 `broker.data_directory`, or accept the loss with `broker.persistent = false`"
            );
            problems.push(ConfigError::invalid(data_source.location.clone(), reason));
        }
    }
}
