//! Registers the embedded broker with the container, and lets an application reach it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use corriere_broker::Broker;
use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_config::{ConfigError, ConfigErrors, Configuration, Location, Setting, unknown_name};
use corriere_container::application::{Application, Error};
use corriere_container::extension::{
    Extension, NamedFactory, Planned, RunningExtension, Startup, StartupPhase, vm_name,
};
use corriere_container::internal::ApplicationInternals;
use corriere_core::RedeliveryOverrides;

use crate::cluster::Cluster;
use crate::config::{EmbeddedBrokerConfig, PolicyConfig, with_default_store};
use crate::embedded::EmbeddedBroker;
use crate::{BrokerError, default_store};

/// An extension trait that gives access to the embedded broker of an [`Application`].
///
/// The prelude includes this trait.
pub trait BrokerAccess {
    /// Returns the embedded broker.
    ///
    /// Use the broker for admin operations such as
    /// `app.broker()?.queue("DLQ.orders")?.retry(all).await?`.
    ///
    /// # Errors
    /// Fails with [`BrokerError::NotConfigured`] if the application has no embedded broker, or if
    /// nothing in the application uses the embedded broker.
    fn broker(&self) -> Result<&Broker, Error>;

    /// Returns the URLs on which the embedded broker listens, such as `tcp://127.0.0.1:61616`.
    ///
    /// If you configured port 0, the URL contains the port that was assigned. The list is empty if
    /// `broker.listen` is not set.
    fn listen_urls(&self) -> Vec<String>;

    /// Returns the URL of the broker's web console and admin API.
    ///
    /// If you configured port 0, the URL contains the port that was assigned. Returns `None` if
    /// `broker.admin` is unset or `"off"`.
    #[cfg(feature = "admin")]
    fn admin_url(&self) -> Option<String>;
}

impl BrokerAccess for Application {
    fn broker(&self) -> Result<&Broker, Error> {
        Ok(&self
            .extension::<EmbeddedBroker>()
            .ok_or(BrokerError::NotConfigured)?
            .broker)
    }

    fn listen_urls(&self) -> Vec<String> {
        self.extension().map_or_default(EmbeddedBroker::listen_urls)
    }

    #[cfg(feature = "admin")]
    fn admin_url(&self) -> Option<String> {
        Some(
            self.extension::<EmbeddedBroker>()?
                .admin
                .as_ref()?
                .server
                .url()
                .to_owned(),
        )
    }
}

struct Host;

inventory::submit!(&Host as &dyn Extension);

#[async_trait]
impl Extension for Host {
    fn phase(&self) -> StartupPhase {
        StartupPhase::Provider
    }

    fn add_default_provider(&self, configuration: &mut Configuration) {
        // A unique name lets several applications run in one process, as they do in parallel tests.
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        #[cfg_attr(not(feature = "sql"), expect(unused_mut, reason = "no data source"))]
        let mut table = EmbeddedBrokerConfig {
            is_generated: true,
            name: format!("local-{number}"),
            ..EmbeddedBrokerConfig::default()
        };
        #[cfg(feature = "sql")]
        crate::data_sources::add_store(&mut table, configuration);
        table.add_to(configuration);
    }

    fn check(&self, plan: &Planned<'_>, problems: &mut ConfigErrors) {
        let table = plan.configuration.table::<EmbeddedBrokerConfig>();
        check_reachable(table, plan.factories, problems);
        let Some(configured) = table else {
            return;
        };
        let effective = &*with_default_store(configured, plan.allows_default_store);

        // The default store does not satisfy an application with a data source. Its queues may be
        // in or beside its database, and would be left behind.
        let table = if plan.configuration.data_sources.is_empty() {
            effective
        } else {
            configured
        };
        let cluster = plan.arguments.get::<Arc<dyn Cluster>>();
        EmbeddedBroker::check(table, cluster.map(|cluster| &**cluster), problems);
        #[cfg(feature = "sql")]
        crate::data_sources::check(table, plan, problems);

        if plan.uses_local_provider && plan.configuration.application.send_only {
            default_store::check_sender(effective, problems);
        }
        if !plan.uses_local_provider && !table.has_remote_clients() {
            reject_delivery_settings(table, problems);
        }
    }

    async fn start(
        &self,
        startup: &Startup<'_>,
    ) -> Result<Option<Box<dyn RunningExtension>>, Error> {
        let Some(table) = startup.configuration.table::<EmbeddedBrokerConfig>() else {
            return Ok(None);
        };
        if !startup.uses_local_provider && !table.has_remote_clients() {
            let name = &table.name;
            tracing::warn!(
                "broker `{name}` is not started, because no connection factory has the URL `vm://{name}` and \
                 `broker.listen` is not set"
            );
            if table.admin.is_some() {
                tracing::warn!(
                    "`broker.admin` has no effect; to see listeners and sagas, set `management.console`"
                );
            }
            return Ok(None);
        }

        let table = &*with_default_store(table, startup.allows_default_store);
        if startup.allows_default_store {
            default_store::warn_if_left_behind(table);
        }
        #[cfg(feature = "sql")]
        crate::data_sources::warn_about_unused_journals(table, startup.configuration);
        Ok(Some(Box::new(EmbeddedBroker::start(table, startup).await?)))
    }
}

/// Rejects the redelivery and dead-letter settings of a broker without consumers. They look as if
/// they applied to the application's listeners.
fn reject_delivery_settings(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
    let mut keys = vec![
        "redelivery",
        "dead_letter_strategy",
        "dead_letter_non_persistent",
        "dead_letter_queue",
        "dead_letter_expiration",
    ];
    if table.policies.values().any(handles_failures) {
        keys.push("policies");
    }
    for location in keys.into_iter().filter_map(|key| table.explicit.get(key)) {
        let reason = format!(
            "no connection factory uses the embedded broker `{}`, so its redelivery and dead-letter settings have no \
             effect; remove them, and set `redelivery` under `[listeners]` or `[listener_containers]`",
            table.name
        );
        problems.push(ConfigError::invalid(location.clone(), reason));
    }
}

fn handles_failures(policy: &PolicyConfig) -> bool {
    policy.redelivery != RedeliveryOverrides::default()
        || policy.dead_letter_strategy.is_some()
        || policy.dead_letter_non_persistent.is_some()
        || policy.dead_letter_queue.is_some()
        || policy.dead_letter_expiration.is_some()
        || policy.expiry_queue.is_some()
}

/// Rejects a `vm:` URL that names neither a running broker nor the application's embedded broker.
/// Listeners that use such a URL would wait forever to connect.
fn check_reachable(
    table: Option<&EmbeddedBrokerConfig>,
    factories: &[NamedFactory],
    problems: &mut ConfigErrors,
) {
    let mut running = Broker::running();
    running.extend(table.map(|table| table.name.clone()));
    for NamedFactory {
        name,
        factory,
        location,
    } in factories
    {
        if let Some(broker) = vm_name(factory.url())
            && !running.iter().any(|running| running == broker)
        {
            let key = || Location::in_code(format!("connection_factories.{name}"));
            let location = location.clone().unwrap_or_else(key);
            let named = Setting {
                value: broker.to_owned(),
                location,
            };
            problems.push(unknown_name("local broker", &named, running.clone()));
        }
    }
}
