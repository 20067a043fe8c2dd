//! Selects the protocol for a listen URL.

mod linked;
#[cfg(feature = "websocket")]
mod websocket;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::internal::UrlOptionErrorInternals;
use corriere_core::nearest::nearest;
use corriere_core::provider::Provider;
use corriere_core::url_option::UrlOptionError;
use corriere_core::user_info::redact_user_info;

pub use self::linked::LinkedProtocol;
use crate::auto::{Auto, Handler};
use crate::bind_error::BindError;
use crate::listen_url::ListenUrl;
use crate::listener::Listener;
use crate::network::Network;
use crate::protocol::Protocol;

/// How long a listener waits for its connections to close when it stops.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The broker to which a network listener connects its clients.
#[derive(Clone, Debug)]
pub struct BrokerContext {
    /// The source of connections to the broker.
    pub provider: Arc<dyn Provider>,
    /// The broker name that is reported to clients.
    pub name: Arc<str>,
    /// The network settings that the broker's acceptors share: limits, users and certificates.
    pub network: Network,
}

/// The wire protocols that a broker offers. The scheme of a listen URL selects one of the
/// protocols, and the scheme `auto` offers all of them on one port. The scheme `ws` offers those
/// that have a WebSocket subprotocol.
#[derive(Default)]
pub struct Protocols {
    factories: Vec<Arc<dyn Factory>>,
    /// The protocols that use UDP, which neither `auto` nor `ws` can offer.
    datagram_factories: Vec<Arc<dyn Factory>>,
}

impl Protocols {
    /// Adds a protocol. Each listener that uses the protocol calls `create` to build its protocol
    /// handler, passing the broker, the bound URL and the parsed URL options.
    pub fn add<P: Protocol>(&mut self, create: fn(BrokerContext, &str, P::Options) -> P) {
        #[cfg(feature = "udp")]
        if P::USES_DATAGRAMS {
            self.datagram_factories.push(Arc::new(TypedFactory(create)));
            return;
        }
        self.factories.push(Arc::new(TypedFactory(create)));
    }

    /// Returns all errors in `url` that can be found without resolving the host or binding.
    #[must_use]
    pub fn validate(&self, url: &str, network: &Network) -> Vec<BindError> {
        match self.select(url) {
            Ok(Selection::Single(factory)) => factory.validate(url, network),
            Ok(Selection::Auto { url, .. }) => ListenUrl::<Auto>::validate(&url, network),
            Err(error) => vec![error],
        }
    }

    /// Starts listening on `url`. This method is cancel safe.
    ///
    /// # Errors
    /// See [`Listener::bind`].
    pub async fn bind(&self, url: &str, broker: &BrokerContext) -> Result<Listener, BindError> {
        match self.select(url)? {
            Selection::Single(factory) => factory.bind(url, broker).await,
            Selection::Auto { url, constructors } => {
                let listener = Listener::bind(
                    &url,
                    broker.network.clone(),
                    SHUTDOWN_TIMEOUT,
                    |url, options| {
                        let handlers = constructors
                            .into_iter()
                            .map(|create| create(broker.clone(), url));
                        Auto {
                            handlers: handlers.collect(),
                            options,
                        }
                    },
                );
                listener.await
            }
        }
    }

    /// Returns the protocols whose names pass `is_enabled`. WebSocket carries only the other
    /// enabled protocols.
    fn enabled(&self, is_enabled: impl Fn(&str) -> bool) -> Vec<Arc<dyn Factory>> {
        let mut enabled = self.factories.clone();
        enabled.retain(|factory| is_enabled(factory.name()));
        #[cfg(feature = "websocket")]
        if let Some(websocket) = websocket::factory(&enabled)
            && is_enabled(websocket.name())
        {
            enabled.push(websocket);
        }
        enabled
    }

    fn select(&self, url: &str) -> Result<Selection, BindError> {
        if let Some(url) = redact_user_info(url) {
            return Err(BindError::UserInfo { url });
        }
        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let url = address.to_owned();
        let Some((scheme, _)) = address.split_once("://") else {
            return Err(BindError::Address { url });
        };

        let mut factories = self.enabled(|_| true);
        factories.extend(self.datagram_factories.iter().cloned());
        if let Some(factory) = factories
            .iter()
            .find(|factory| factory.schemes().contains(&scheme))
        {
            return Ok(Selection::Single(Arc::clone(factory)));
        }
        if schemes::<Auto>().contains(&scheme) {
            return self.select_auto(address, query);
        }

        let known: Vec<_> = factories
            .iter()
            .flat_map(|factory| factory.schemes())
            .chain(schemes::<Auto>())
            .collect();
        if let Some(feature) = linked::missing_feature(scheme, &known) {
            return Err(BindError::Feature { url, feature });
        }

        Err(BindError::Scheme {
            url,
            scheme: scheme.to_owned(),
            nearest: nearest(scheme, known),
        })
    }

    /// Configures the protocols of an `auto://` listener. Each URL option goes to every protocol
    /// that supports it, and any other option goes to the listener itself.
    fn select_auto(&self, address: &str, query: &str) -> Result<Selection, BindError> {
        let mut enabled = self.enabled(|_| true);
        // Detection follows the TLS handshake, so a detected protocol could not upgrade its
        // connection.
        enabled.retain(|factory| !factory.has_starttls());
        let own = filter_query(query, |name| {
            !enabled.iter().any(|factory| factory.has_option(name))
        });
        if let Some(names) = ListenUrl::<Auto>::parse_options(address, &own)?
            .protocol
            .protocols
        {
            enabled = self
                .enabled(|protocol| names.iter().any(|name| name.eq_ignore_ascii_case(protocol)));
            enabled.retain(|factory| !factory.has_starttls());
            if enabled.len() != names.len() {
                return Err(BindError::Options(UrlOptionError::value(
                    address.to_owned(),
                    "auto.protocols",
                    names.join(","),
                    "distinct protocols of this build, such as `openwire,stomp,websocket,amqp,mqtt,http`; \
                               `websocket` also needs a protocol to carry",
                )));
            }
        }

        let constructors = enabled.into_iter().map(|factory| {
            factory.configure(
                address,
                &filter_query(query, |name| factory.has_option(name)),
            )
        });
        Ok(Selection::Auto {
            url: format!("{address}?{own}"),
            constructors: constructors.collect::<Result<_, _>>()?,
        })
    }
}

impl fmt::Debug for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.factories.iter().map(|factory| factory.name()))
            .finish()
    }
}

enum Selection {
    Single(Arc<dyn Factory>),
    Auto {
        url: String,
        constructors: Vec<Constructor>,
    },
}

/// Creates a protocol handler, given the broker and the URL to which the listening socket is bound.
pub(crate) type Constructor = Box<dyn FnOnce(BrokerContext, &str) -> Arc<dyn Handler> + Send>;

/// A type-erased factory for one protocol.
#[async_trait]
pub(crate) trait Factory: Send + Sync {
    fn name(&self) -> &'static str;
    fn schemes(&self) -> Vec<&'static str>;
    #[cfg(feature = "websocket")]
    fn has_subprotocols(&self) -> bool;
    fn has_starttls(&self) -> bool {
        false
    }
    fn has_option(&self, name: &str) -> bool;
    fn validate(&self, url: &str, network: &Network) -> Vec<BindError>;
    fn configure(&self, address: &str, query: &str) -> Result<Constructor, BindError>;
    async fn bind(&self, url: &str, broker: &BrokerContext) -> Result<Listener, BindError>;
}

struct TypedFactory<P: Protocol>(fn(BrokerContext, &str, P::Options) -> P);

#[async_trait]
impl<P: Protocol> Factory for TypedFactory<P> {
    fn name(&self) -> &'static str {
        P::NAME
    }

    fn schemes(&self) -> Vec<&'static str> {
        schemes::<P>()
    }

    #[cfg(feature = "websocket")]
    fn has_subprotocols(&self) -> bool {
        !P::SUBPROTOCOLS.is_empty()
    }

    fn has_starttls(&self) -> bool {
        P::HAS_STARTTLS
    }

    fn has_option(&self, name: &str) -> bool {
        P::URL_OPTIONS.iter().any(|option| option.name == name)
    }

    fn validate(&self, url: &str, network: &Network) -> Vec<BindError> {
        ListenUrl::<P>::validate(url, network)
    }

    fn configure(&self, address: &str, query: &str) -> Result<Constructor, BindError> {
        let (create, options) = (
            self.0,
            ListenUrl::<P>::parse_options(address, query)?.protocol,
        );
        Ok(Box::new(move |broker, url| {
            Arc::new(create(broker, url, options))
        }))
    }

    async fn bind(&self, url: &str, broker: &BrokerContext) -> Result<Listener, BindError> {
        let create = |url: &str, options| self.0(broker.clone(), url, options);
        Listener::bind(url, broker.network.clone(), SHUTDOWN_TIMEOUT, create).await
    }
}

pub(crate) fn schemes<P: Protocol>() -> Vec<&'static str> {
    [P::SCHEMES, P::TLS_SCHEMES].concat()
}

pub(crate) fn filter_query(query: &str, keep: impl Fn(&str) -> bool) -> String {
    let pairs = query
        .split('&')
        .filter(|pair| keep(pair.split_once('=').map_or(pair, |(name, _)| name)));
    pairs.collect::<Vec<_>>().join("&")
}
