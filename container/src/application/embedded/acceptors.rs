//! The embedded broker's acceptors, which accept connections from remote clients.
//!
//! Acceptors bind their ports after the store has recovered and before any message listener starts. At
//! shutdown, they stop before the broker does.

use std::sync::Arc;

use corriere_broker::Broker;
use corriere_openwire::acceptor::{Acceptor, AcceptorOptions};

use crate::application::Error;
use crate::config::{ConfigError, ConfigErrors, EmbeddedBrokerConfig};

/// The broker's acceptors. Dropping them closes client connections abruptly.
#[derive(Debug, Default)]
pub(super) struct Acceptors {
    acceptors: Vec<Acceptor>,
}

impl Acceptors {
    /// Validates the listen addresses without binding them.
    pub(super) fn check(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
        let Some(listen) = &table.listen else { return };
        for address in &listen.value {
            for error in Acceptor::validate_url(address) {
                problems.push(ConfigError::Listen {
                    location: listen.location.narrow_to(address),
                    error: Box::new(error),
                });
            }
        }
    }

    /// Starts an acceptor on each configured address. If an address cannot be bound, stops the acceptors that
    /// were already started.
    pub(super) async fn start(table: &EmbeddedBrokerConfig, broker: &Broker) -> Result<Self, Error> {
        let mut started = Self::default();
        let Some(listen) = &table.listen else { return Ok(started) };
        for address in &listen.value {
            let options =
                AcceptorOptions { broker_name: table.name.as_str().into(), ..AcceptorOptions::default() };
            match Acceptor::bind(address, Arc::new(broker.clone()), options).await {
                Ok(acceptor) => {
                    tracing::info!("broker `{}` listening on {}", table.name, acceptor.url());
                    started.acceptors.push(acceptor);
                }
                Err(error) => {
                    started.stop().await;
                    return Err(Error::Listen { location: listen.location.clone(), error: Box::new(error) });
                }
            }
        }
        Ok(started)
    }

    /// Returns the URLs that the acceptors listen on. A configured port of 0 is replaced by the port that the
    /// OS assigned.
    pub(super) fn urls(&self) -> Vec<String> {
        self.acceptors.iter().map(Acceptor::url).collect()
    }

    /// Closes all connections gracefully.
    pub(super) async fn stop(self) {
        for acceptor in &self.acceptors {
            acceptor.stop().await;
        }
    }
}
