//! The admin API and web console of the embedded broker.
//!
//! The server starts before the listeners, so that a port conflict fails startup before any message
//! is processed. It stops after the listeners, so that an operator can watch a slow shutdown.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use corriere_broker::Broker;
use corriere_broker_admin::model::MemberInfo;
use corriere_broker_admin::{
    AdminAddress, AdminOptions, AdminServer, ManagedApplication, StartError,
};
use corriere_broker_net::Network;
use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{ConfigError, Setting};
use corriere_container::application::Application;
use corriere_container::observability::Health;

use crate::bind_error::invalid_address;
use crate::cluster::Cluster;
use crate::config::EmbeddedBrokerConfig;
use crate::health::BrokerHealth;

#[derive(Debug)]
pub(crate) struct Admin {
    pub(crate) server: AdminServer,
    application: Arc<ApplicationView>,
}

impl Admin {
    /// Validates `broker.admin` without binding the address.
    pub(crate) fn check(
        setting: &Setting<String>,
        network: &Network,
    ) -> Result<AdminAddress, ConfigError> {
        let validate = || {
            let address: AdminAddress = setting.value.parse()?;
            if address.is_tls() && network.tls().is_none() {
                return Err(StartError::NoCertificate);
            }
            if let Ok(socket) = address.host_and_port().parse::<SocketAddr>() {
                network.check_exposure(address.host_and_port(), &[socket])?;
            }
            Ok(address)
        };
        validate().map_err(|error| config_error(setting, error))
    }

    pub(crate) async fn start(
        setting: &Setting<String>,
        broker: &Broker,
        network: &Network,
        listen_urls: Vec<String>,
        cluster: Option<Arc<dyn Cluster>>,
    ) -> Result<Self, ConfigError> {
        let address = Self::check(setting, network)?;
        let application = Arc::new(ApplicationView {
            started: OnceLock::new(),
            cluster,
        });
        let options = AdminOptions {
            network: network.clone(),
            listen_urls,
            application: Some(application.clone()),
        };
        let started = AdminServer::start(&address, broker.clone(), options).await;
        let server = started.map_err(|error| config_error(setting, error))?;
        tracing::info!(
            "broker `{}` serving the web console and admin API on {}",
            broker.name(),
            server.url()
        );
        Ok(Self {
            server,
            application,
        })
    }

    /// Opens the admin port, if there is one, to tell operators which member of the cluster leads.
    pub(crate) async fn start_follower(
        table: &EmbeddedBrokerConfig,
        cluster: Arc<dyn Cluster>,
    ) -> Result<Option<AdminServer>, ConfigError> {
        let Some(setting) = &table.admin else {
            return Ok(None);
        };
        let network = crate::network::build(table)?;
        let address = Self::check(setting, &network)?;
        let explain = Arc::new(move || cluster.state().refusal());
        let started = AdminServer::start_follower(&address, network, explain).await;
        started
            .map(Some)
            .map_err(|error| config_error(setting, error))
    }

    /// Gives the admin server access to the application's health checks and the broker's bridges.
    pub(crate) fn attach(&self, application: &Application, broker: Arc<BrokerHealth>) {
        self.application.started.get_or_init(|| Started {
            health: application.health(),
            broker,
        });
    }
}

fn config_error(setting: &Setting<String>, error: StartError) -> ConfigError {
    let location = setting.location.clone();
    match error {
        StartError::Bind(error) => invalid_address(location, &error),
        // The address is omitted, because it may come from a secret environment variable.
        StartError::Address { reason, .. } => ConfigError::invalid(location, reason.to_owned()),
        other => ConfigError::invalid(location, other.to_string()),
    }
}

/// The admin server's view of the application.
#[derive(Debug)]
struct ApplicationView {
    /// Empty until the application has started.
    started: OnceLock<Started>,
    cluster: Option<Arc<dyn Cluster>>,
}

#[derive(Debug)]
struct Started {
    health: Health,
    #[cfg_attr(
        not(feature = "bridge"),
        expect(dead_code, reason = "only the bridges are read from it")
    )]
    broker: Arc<BrokerHealth>,
}

#[async_trait]
impl ManagedApplication for ApplicationView {
    #[cfg(feature = "bridge")]
    fn bridges(&self) -> Vec<corriere_broker_admin::BridgeMetrics> {
        let bridges = self
            .started
            .get()
            .map_or_default(|started| started.broker.all_bridges());
        bridges
            .into_iter()
            .map(|(component, bridge)| corriere_broker_admin::BridgeMetrics {
                name: component
                    .strip_prefix("bridges.")
                    .unwrap_or(&component)
                    .to_owned(),
                is_up: bridge.problem().is_none(),
                forwarded: bridge.forwarded(),
                not_forwarded: bridge.not_forwarded(),
            })
            .collect()
    }

    fn members(&self) -> Vec<MemberInfo> {
        self.cluster
            .as_ref()
            .map_or_default(|cluster| cluster.members())
    }

    fn is_live(&self) -> bool {
        self.started
            .get()
            .is_none_or(|started| !started.health.liveness().is_down())
    }

    async fn is_ready(&self) -> bool {
        let Some(Started { health, .. }) = self.started.get() else {
            return false;
        };
        !health.readiness().await.is_down()
    }
}
