//! The bridges that connect the embedded broker to other brokers.

use corriere_broker_bridge::{Bridge, BridgeOptions, BridgeStatus, Peer};
use corriere_config::internal::{ConfigErrorInternals, LocationErrorInternals};
use corriere_config::{ConfigError, ConfigErrors};
use corriere_container::extension::check_address;
use corriere_core::ConnectionFactory;
use corriere_core::broker_url::is_discovery;
use corriere_core::internal::ConnectionFactoryInternals;
use futures_util::future::join_all;

use crate::config::{BridgeConfig, BridgeDirection, EmbeddedBrokerConfig};

/// The running bridges, each paired with its component name in health reports. Dropping this value
/// stops the bridges abruptly.
#[derive(Debug, Default)]
pub(crate) struct Bridges(Vec<(String, Bridge)>);

impl Bridges {
    pub(crate) fn check(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
        configured(table)
            .filter_map(|bridge| peers(table, bridge).err())
            .for_each(|error| problems.push(error));
    }

    /// Makes the broker collect the static topics of its outbound bridges. This must precede the
    /// first publication.
    pub(crate) async fn prepare(table: &EmbeddedBrokerConfig) -> Result<(), ConfigError> {
        for config in
            configured(table).filter(|config| config.direction != BridgeDirection::Inbound)
        {
            let (local, remote) = peers(table, config)?;
            // A broker with a full store must still start, so that its consumers can empty it.
            if let Err(error) = Bridge::prepare(local, remote, options(table, config)).await {
                tracing::warn!(%error, "bridge `{}` cannot collect its static topics yet", config.name);
            }
        }
        Ok(())
    }

    pub(crate) fn start(table: &EmbeddedBrokerConfig) -> Result<Self, ConfigError> {
        let mut bridges = Vec::new();
        for config in configured(table) {
            let (local, remote) = peers(table, config)?;
            bridges.extend(start_directions(
                &config.name,
                config.direction,
                &options(table, config),
                &local,
                &remote,
            ));
        }
        Ok(Self(bridges))
    }

    pub(crate) fn statuses(&self) -> Vec<(String, BridgeStatus)> {
        self.0
            .iter()
            .map(|(name, bridge)| (name.clone(), bridge.status()))
            .collect()
    }

    /// Returns the status of each direction of the bridge `name`.
    #[cfg(feature = "discovery")]
    pub(crate) fn statuses_of(&self, name: &str) -> Vec<BridgeStatus> {
        let components =
            ["outbound", "inbound"].map(|direction| format!("bridges.{name}.{direction}"));
        let bridges = self
            .0
            .iter()
            .filter(|(component, _)| components.contains(component));
        bridges.map(|(_, bridge)| bridge.status()).collect()
    }

    pub(crate) async fn stop(self) {
        join_all(self.0.into_iter().map(|(_, bridge)| bridge.stop())).await;
    }
}

/// Returns the bridges that name their broker. Without the `discovery` feature, a `discovery:` URL
/// is included so that it is reported as an error.
fn configured(table: &EmbeddedBrokerConfig) -> impl Iterator<Item = &BridgeConfig> {
    table
        .bridges
        .values()
        .filter(|config| !cfg!(feature = "discovery") || !is_discovery(&config.url.value))
}

/// Starts a bridge for each of the `directions`, and pairs it with its component name.
pub(crate) fn start_directions(
    name: &str,
    directions: BridgeDirection,
    options: &BridgeOptions,
    local: &Peer,
    remote: &Peer,
) -> Vec<(String, Bridge)> {
    let mut bridges = Vec::new();
    for (is_enabled, direction, source, target) in [
        (
            directions != BridgeDirection::Inbound,
            "outbound",
            local,
            remote,
        ),
        (
            directions != BridgeDirection::Outbound,
            "inbound",
            remote,
            local,
        ),
    ] {
        if is_enabled {
            let bridge = Bridge::start(source.clone(), target.clone(), options.clone());
            bridges.push((format!("bridges.{name}.{direction}"), bridge));
        }
    }
    bridges
}

/// Returns the two ends of a bridge: the embedded broker first, then the remote broker.
fn peers(table: &EmbeddedBrokerConfig, config: &BridgeConfig) -> Result<(Peer, Peer), ConfigError> {
    let invalid_name = || {
        ConfigError::value(
            config.location.clone(),
            format!("named `{}`", config.name),
            "the name of the other broker, which must differ from `broker.name` and consist of letters, \
                   digits, `.`, `_` and `-`"
                .to_owned(),
        )
    };
    let peer = |name: &str, url: &str| {
        let location = &config.url.location;
        let factory = ConnectionFactory::from_url(url).map_err(|source| {
            location.error(
                || "a broker URL such as \"tcp://mq2.example.com:61616\"".to_owned(),
                |location| ConfigError::connection_factory(location, Box::new(source)),
            )
        })?;
        factory
            .broker_urls()
            .iter()
            .try_for_each(|url| check_address(url, location))?;
        Peer::new(name, factory).map_err(|_| invalid_name())
    };
    if config.name == table.name {
        return Err(invalid_name());
    }

    Ok((
        peer(&table.name, &format!("vm://{}", table.name))?,
        peer(&config.name, &config.url.value)?,
    ))
}

pub(crate) fn options(table: &EmbeddedBrokerConfig, config: &BridgeConfig) -> BridgeOptions {
    BridgeOptions {
        destinations: config.destinations.clone(),
        excluded_destinations: config.excluded_destinations.clone(),
        static_destinations: config.static_destinations.clone(),
        max_hops: config.max_hops,
        prefetch: config.prefetch,
        virtual_topics: table
            .virtual_topics
            .values()
            .map(crate::settings::virtual_topics)
            .collect(),
    }
}
