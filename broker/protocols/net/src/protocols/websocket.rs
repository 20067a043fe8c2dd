//! Configures a WebSocket listener and the protocols that it carries from one URL.

use std::sync::Arc;

use async_trait::async_trait;

use super::{BrokerContext, Constructor, Factory, SHUTDOWN_TIMEOUT, filter_query, schemes};
use crate::bind_error::BindError;
use crate::listen_url::ListenUrl;
use crate::listener::Listener;
use crate::network::Network;
use crate::protocol::Protocol;
use crate::websocket::WebSocket;

/// Returns the factory of a listener that carries those of `protocols` that have a subprotocol, if
/// there are any.
pub(crate) fn factory(protocols: &[Arc<dyn Factory>]) -> Option<Arc<dyn Factory>> {
    let carried: Vec<_> = protocols
        .iter()
        .filter(|protocol| protocol.has_subprotocols())
        .cloned()
        .collect();
    if carried.is_empty() {
        return None;
    }
    Some(Arc::new(WebSocketFactory { carried }))
}

struct WebSocketFactory {
    carried: Vec<Arc<dyn Factory>>,
}

impl WebSocketFactory {
    /// Returns the options for the listener itself. They include the unknown ones, which it
    /// rejects.
    fn own_query(&self, query: &str) -> String {
        filter_query(query, |name| is_own_option(name) || !self.has_option(name))
    }

    /// Passes each option to every protocol that supports it.
    fn constructors(&self, address: &str, query: &str) -> Result<Vec<Constructor>, BindError> {
        self.carried
            .iter()
            .map(|factory| {
                factory.configure(
                    address,
                    &filter_query(query, |name| factory.has_option(name)),
                )
            })
            .collect()
    }
}

fn is_own_option(name: &str) -> bool {
    WebSocket::URL_OPTIONS
        .iter()
        .any(|option| option.name == name)
}

#[async_trait]
impl Factory for WebSocketFactory {
    fn name(&self) -> &'static str {
        WebSocket::NAME
    }

    fn schemes(&self) -> Vec<&'static str> {
        schemes::<WebSocket>()
    }

    fn has_subprotocols(&self) -> bool {
        false
    }

    fn has_option(&self, name: &str) -> bool {
        is_own_option(name) || self.carried.iter().any(|factory| factory.has_option(name))
    }

    fn validate(&self, url: &str, network: &Network) -> Vec<BindError> {
        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let own_url = format!("{address}?{}", self.own_query(query));
        let mut errors = ListenUrl::<WebSocket>::validate(&own_url, network);
        errors.extend(
            self.constructors(address, &filter_query(query, |name| !is_own_option(name)))
                .err(),
        );
        errors
    }

    fn configure(&self, address: &str, query: &str) -> Result<Constructor, BindError> {
        let options =
            ListenUrl::<WebSocket>::parse_options(address, &self.own_query(query))?.protocol;
        let constructors = self.constructors(address, query)?;
        Ok(Box::new(move |broker: BrokerContext, url: &str| {
            let handlers = constructors
                .into_iter()
                .map(|create| create(broker.clone(), url));
            Arc::new(WebSocket {
                handlers: handlers.collect(),
                options,
            })
        }))
    }

    async fn bind(&self, url: &str, broker: &BrokerContext) -> Result<Listener, BindError> {
        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let own_url = format!("{address}?{}", self.own_query(query));
        let constructors = self.constructors(address, query)?;
        let listener = Listener::bind(
            &own_url,
            broker.network.clone(),
            SHUTDOWN_TIMEOUT,
            |url, options| {
                let handlers = constructors
                    .into_iter()
                    .map(|create| create(broker.clone(), url));
                WebSocket {
                    handlers: handlers.collect(),
                    options,
                }
            },
        );
        listener.await
    }
}
