//! Describes the broker to which a data source publishes its messages.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use corriere_container::extension::{DataSourcePlan, vm_name};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::user_info::split_user_info;
use corriere_core::{ConnectionFactory, ConnectionId};
use corriere_database::{DataSource, Dialect};

use super::schema::postgres_sources;
use crate::outbox::relay::broker_record::{BrokerName, EMBEDDED};
use crate::outbox::{DatabaseQueues, Target};

/// The file in an embedded broker's data directory by which the broker is recognised after a
/// restart.
const ID_FILE: &str = "broker-id";

/// Returns a function that builds the `Target` at startup.
///
/// The work is deferred because it can create a file, which a configuration check must not do.
pub(super) fn describe(
    plan: &DataSourcePlan<'_>,
    source: DataSource,
    factory: ConnectionFactory,
) -> impl FnOnce() -> Target + Send + use<> {
    let table = plan.table.clone();
    let is_test = plan.is_test;
    let data_source = plan.name.to_owned();
    let provider = plan.configuration.local_provider.clone();
    // With two PostgreSQL data sources, a send could not tell which database the application's
    // transaction belongs to.
    let is_unambiguous = postgres_sources(plan.configuration).count() == 1;

    move || {
        let is_postgres = source.dialect() == Dialect::Postgres;
        let queues = if is_postgres {
            DatabaseQueues::in_database(&factory, source.driver_url())
        } else {
            None
        };
        let name = || match (table.broker_id, &queues, vm_name(factory.url())) {
            (Some(id), ..) => id.value,
            // The name leaves out the database's address, which can change after a failover or when
            // a connection pooler is added.
            (None, Some(queues), _) => format!("postgres:{}", queues.schema()),
            (None, None, Some(name)) => {
                let directory = provider
                    .filter(|it| it.name == name)
                    .and_then(|it| it.data_directory);
                format!("{EMBEDDED}{name}:{}", embedded_id(directory.as_deref()))
            }
            (None, None, None) => addresses(factory.broker_urls()),
        };

        let previous = table.previous_broker.map(|previous| previous.value);
        let name = if is_test {
            None
        } else {
            Some(BrokerName {
                name: name(),
                previous,
                data_source,
            })
        };
        let queues = if is_unambiguous { queues } else { None };
        Target {
            factory,
            queues,
            name,
        }
    }
}

/// Returns the id of an embedded broker. The id identifies the data directory if possible, and
/// otherwise this process.
fn embedded_id(directory: Option<&Path>) -> String {
    static PROCESS: LazyLock<String> = LazyLock::new(|| ConnectionId::unique().to_string());
    let Some(file) = directory.map(|directory| directory.join(ID_FILE)) else {
        return PROCESS.clone();
    };
    match fs::read_to_string(&file) {
        Ok(id) if !id.is_empty() => id,
        _ => {
            let id = ConnectionId::unique().to_string();
            // A failure to write the file does little harm. After a crash, the broker gets a new
            // id, so startup has to wait until the old name in the database has expired.
            if fs::write(&file, &id).is_ok() {
                id
            } else {
                PROCESS.clone()
            }
        }
    }
}

/// Lists each server of `urls` as a URL of its own, without a login.
fn addresses(urls: &[String]) -> String {
    let mut addresses = Vec::new();
    for url in urls {
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        let (_, rest) = split_user_info(rest, &['?']);
        let rest = rest.split('?').next().unwrap_or_default();
        let (hosts, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        for host in hosts.split(',') {
            let server = format!("{scheme}://{host}")
                .to_lowercase()
                .replace("://localhost", "://127.0.0.1");
            addresses.push(server + path.trim_end_matches('/'));
        }
    }
    addresses.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_is_listed_without_its_login() {
        let urls = [
            "nats://shop:secret@A:1,localhost:2/",
            "rabbitmq://b/Orders?x=1",
        ]
        .map(str::to_owned);
        assert_eq!(
            addresses(&urls),
            "nats://a:1,nats://127.0.0.1:2,rabbitmq://b/Orders"
        );
    }
}
