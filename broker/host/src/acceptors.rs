//! The embedded broker's acceptors, which accept connections from remote clients.
//!
//! Acceptors bind their ports after the store has recovered and before any message listener starts.
//! At shutdown, they stop before the broker does.

use std::sync::Arc;

use corriere_broker::{Broker, ScheduleGuard};
use corriere_broker_net::{BrokerContext, Listener, Network, Protocols};
use corriere_config::internal::LocationInternals;
use corriere_config::{ConfigErrors, Document};
use corriere_container::application::Error;
use tokio_util::task::AbortOnDropHandle;

use crate::bind_error::invalid_address;
use crate::config::EmbeddedBrokerConfig;
use crate::reload::Reloader;
use crate::{BrokerError, listen_url, network};

/// The broker's acceptors. Dropping them closes client connections abruptly.
#[derive(Debug)]
pub(crate) struct Acceptors {
    acceptors: Vec<Listener>,
    network: Network,
    reloader: Option<Reloader>,
    _reload_task: Option<AbortOnDropHandle<()>>,
}

impl Acceptors {
    /// Validates the users, certificates and listen addresses without binding any port.
    pub(crate) fn check(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
        let network = match network::build(table) {
            Ok(network) => network,
            Err(error) => return problems.push(error),
        };
        #[cfg(feature = "admin")]
        if let Some(Err(error)) = table
            .admin
            .as_ref()
            .map(|it| crate::admin::Admin::check(it, &network))
        {
            problems.push(error);
        }
        let Some(listen) = &table.listen else { return };
        for address in &listen.value {
            for error in Protocols::linked().validate(address, &network) {
                problems.push(invalid_address(listen.location.narrow_to(address), &error));
            }
        }
    }

    /// Loads the users, permissions and certificates. `table` was read from `document`.
    pub(crate) fn prepare(
        table: &EmbeddedBrokerConfig,
        document: Document,
        listener_ids: Vec<&'static str>,
    ) -> Result<Self, Error> {
        let config = &table.network;
        if table.listen.is_some() {
            corriere_broker_net::raise_descriptor_limit();
        }
        let network = network::build(table)?;
        if table.update_cluster_clients {
            // The first clients connect before the list is known.
            network.set_cluster_urls(Vec::new());
        }

        let limit = network.max_connections();
        if config
            .max_connections
            .is_some_and(|configured| configured > limit)
        {
            tracing::warn!(
                "reducing `broker.max_connections` to {limit} to stay within the open file limit (ulimit -n)"
            );
        }

        let can_reload = network.has_users() || config.tls.is_some();
        let reloader =
            can_reload.then(|| Reloader::new(network.clone(), config, document, listener_ids));
        Ok(Self {
            acceptors: Vec::new(),
            network,
            reloader,
            _reload_task: None,
        })
    }

    /// Returns the check that suspends the schedules of users who may no longer send.
    pub(crate) fn schedule_guard(&self) -> Option<ScheduleGuard> {
        #[cfg(feature = "security")]
        if self.network.has_users() {
            let network = self.network.clone();
            return Some(ScheduleGuard::new(move |user, destination| {
                network.may_send(user, destination)
            }));
        }
        None
    }

    /// Starts an acceptor on each configured address. If an address cannot be bound, stops the
    /// acceptors that were already started.
    pub(crate) async fn start(
        mut self,
        table: &EmbeddedBrokerConfig,
        broker: &Broker,
    ) -> Result<Self, Error> {
        let reload_task = self
            .reloader
            .take()
            .map(|reloader| reloader.spawn(broker.clone()));
        let mut started = Self {
            _reload_task: reload_task,
            ..self
        };
        let Some(listen) = &table.listen else {
            return Ok(started);
        };

        let protocols = Protocols::linked();
        let context = BrokerContext {
            provider: Arc::new(broker.clone()),
            name: table.name.as_str().into(),
            network: started.network().clone(),
        };
        for address in &listen.value {
            match protocols
                .bind(&listen_url::with_defaults(address, table), &context)
                .await
            {
                Ok(acceptor) => {
                    tracing::info!("broker `{}` listening on {}", table.name, acceptor.url());
                    started.acceptors.push(acceptor);
                }
                Err(error) => {
                    started.stop().await;
                    let location = listen.location.clone();
                    return Err(BrokerError::Listen {
                        location,
                        error: Box::new(error),
                    }
                    .into());
                }
            }
        }
        Ok(started)
    }

    /// Returns the limits, users and certificates that the acceptors share.
    pub(crate) fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the URLs that the acceptors listen on. A configured port of 0 is replaced by the
    /// port that the OS assigned.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.acceptors
            .iter()
            .map(|acceptor| acceptor.url().to_owned())
            .collect()
    }

    /// Stops all acceptors and closes their connections gracefully. The acceptors stop
    /// concurrently, so that a failover client cannot reconnect to another acceptor that is about
    /// to stop.
    pub(crate) async fn stop(self) {
        futures_util::future::join_all(self.acceptors.iter().map(Listener::stop)).await;
    }
}
