//! Announces the embedded broker, bridges it to the brokers that it discovers, and tells failover
//! clients about the network of brokers.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_bridge::{Bridge, BridgeOptions, BridgeStatus, Peer};
use corriere_broker_discovery::{Announcer, Broker, Group, MAX_BROKERS, Watcher};
use corriere_broker_net::Network;
use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_config::{ConfigError, ConfigErrors, Location};
use corriere_core::ConnectionFactory;
use corriere_core::broker_url::{is_discovery, openwire_url, split_options};
use corriere_core::internal::ConnectionFactoryInternals;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::acceptors::Acceptors;
use crate::bridge_totals::{BridgeTotals, DiscoveredBridges};
use crate::bridges::{Bridges, options, start_directions};
use crate::config::{BridgeConfig, EmbeddedBrokerConfig};

/// How often the bridges and the list for failover clients are updated.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The background work of discovery. Dropping this value stops it abruptly.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    announcer: Option<Announcer>,
    pub(crate) bridges: Arc<Mutex<DiscoveredBridges>>,
    stop: CancellationToken,
    task: Option<AbortOnDropHandle<()>>,
}

impl Discovery {
    pub(crate) fn check(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
        if let Some(setting) = &table.discovery {
            if let Err(reason) = Group::parse(&setting.value) {
                problems.push(invalid(&setting.location, reason));
            }
            // `openwire_url` rejects port 0, which is replaced when the acceptor starts.
            let is_openwire = |url: &String| {
                openwire_url(&format!(
                    "{}://host:1",
                    url.split(':').next().unwrap_or_default()
                ))
                .is_some()
            };
            if !table
                .listen
                .iter()
                .flat_map(|listen| &listen.value)
                .any(is_openwire)
            {
                let reason =
                    "discovery requires a `tcp`, `ssl` or `auto` address in `broker.listen`";
                problems.push(invalid(&setting.location, reason));
            }
        }

        for config in table
            .bridges
            .values()
            .filter(|config| is_discovery(&config.url.value))
        {
            if let Err(reason) = check_bridge(table, config) {
                problems.push(invalid(&config.url.location, reason));
            }
        }
    }

    pub(crate) fn start(
        table: &EmbeddedBrokerConfig,
        acceptors: &Acceptors,
        bridges: &Bridges,
    ) -> Result<Self, ConfigError> {
        let mut discovery = Self::default();
        let mut own_urls = Vec::new();
        if let Some(setting) = &table.discovery {
            let group = Group::parse(&setting.value)
                .map_err(|reason| invalid(&setting.location, reason))?;
            let failed = |error: io::Error| multicast_error(&setting.location, &error);
            own_urls = published_urls(table, acceptors, &group).map_err(failed)?;
            let Some(url) = own_urls.first().cloned() else {
                return Err(invalid(
                    &setting.location,
                    "`broker.listen` has no address to announce",
                ));
            };
            tracing::info!("announcing broker `{}` as {url}", table.name);
            if ["://127.", "://localhost:", "://[::1]:"]
                .iter()
                .any(|host| url.contains(host))
            {
                tracing::warn!(
                    url,
                    "other machines cannot reach the announced address; change `broker.listen`"
                );
            }
            let broker = Broker {
                name: table.name.clone(),
                url,
            };
            discovery.announcer = Some(Announcer::start(group, broker).map_err(failed)?);
        } else if table.update_cluster_clients {
            own_urls = published_urls(table, acceptors, &Group::default()).map_err(|error| {
                let reason = format!(
                    "cannot find this machine's address ({error}); name it in `broker.listen`"
                );
                invalid(&Location::in_code("broker.update_cluster_clients"), reason)
            })?;
        }

        let (mut meshes, mut configured) = (Vec::new(), Vec::new());
        for config in table.bridges.values() {
            let location = &config.url.location;
            if is_discovery(&config.url.value) {
                let (group, factory) =
                    parse_bridge(config).map_err(|reason| invalid(location, reason))?;
                let watcher =
                    Watcher::join(&group).map_err(|error| multicast_error(location, &error))?;
                meshes.push(Mesh {
                    config: config.clone(),
                    options: options(table, config),
                    factory,
                    watcher,
                    members: BTreeMap::new(),
                    removed: BridgeTotals::default(),
                    has_warned_of_tls: false,
                });
            } else if let Ok(factory) = ConnectionFactory::from_url(&config.url.value) {
                configured.push(Configured {
                    name: config.name.clone(),
                    urls: factory
                        .broker_urls()
                        .iter()
                        .filter_map(|url| openwire_url(url))
                        .collect(),
                    statuses: bridges.statuses_of(&config.name),
                });
            }
        }
        if meshes.is_empty() && !table.update_cluster_clients {
            return Ok(discovery);
        }
        let local = ConnectionFactory::from_url(&format!("vm://{}", table.name));
        let Some(local) = local
            .ok()
            .and_then(|factory| Peer::new(&table.name, factory).ok())
        else {
            return Err(invalid(
                &Location::in_code("broker.name"),
                "the name cannot be used in a bridge",
            ));
        };
        let task = Task {
            name: table.name.clone(),
            local,
            own_urls,
            configured,
            meshes,
            published: Arc::clone(&discovery.bridges),
            network: table
                .update_cluster_clients
                .then(|| acceptors.network().clone()),
            has_warned_of_name: false,
        };
        discovery.task = Some(AbortOnDropHandle::new(tokio::spawn(
            task.run(discovery.stop.clone()),
        )));
        Ok(discovery)
    }

    /// Withdraws the announcement, and stops the bridges after they have finished their transfers.
    pub(crate) async fn stop(self) {
        drop(self.announcer);
        self.stop.cancel();
        if let Some(task) = self.task
            && let Err(error) = task.await
        {
            tracing::error!(%error, "discovery did not stop cleanly");
        }
    }
}

fn invalid(location: &Location, reason: impl Into<String>) -> ConfigError {
    ConfigError::invalid(location.clone(), reason.into())
}

fn multicast_error(location: &Location, error: &io::Error) -> ConfigError {
    invalid(
        location,
        format!("cannot use multicast: {error}; add a route, or set the option `interface`"),
    )
}

/// Returns a discovery bridge's group, and a factory that has the bridge's options and a
/// placeholder address.
fn parse_bridge(config: &BridgeConfig) -> Result<(Group, ConnectionFactory), String> {
    let (address, options) = split_options(&config.url.value);
    let factory = ConnectionFactory::from_url(&format!("ssl://discovered:1?{options}"));
    Ok((
        Group::of_discovery_url(address)?,
        factory.map_err(|error| error.to_string())?,
    ))
}

fn check_bridge(table: &EmbeddedBrokerConfig, config: &BridgeConfig) -> Result<(), String> {
    // This rejects a misplaced password before another error can quote it.
    ConnectionFactory::from_url(&config.url.value).map_err(|error| error.to_string())?;
    let (_, factory) = parse_bridge(config)?;
    if !config.static_destinations.is_empty() {
        // Each announced name would get its own copy of a static topic, for ever.
        return Err("a `discovery:` bridge cannot have `static_destinations`".to_owned());
    }
    let network = &table.network;
    let users = network
        .users_location()
        .or(network.certificate_login_location());
    let is_open = network.allow_anonymous && users.or(network.login.provider_location()).is_none();
    if !is_open && factory.connect_options().tls.ca.is_none() {
        return Err(
            "any machine could announce itself and take this broker's messages; add the option `tls.ca`, \
             or set `broker.allow_anonymous` on a broker without users"
                .to_owned(),
        );
    }
    Ok(())
}

/// Returns the URLs at which other machines reach the OpenWire acceptors. A host stays as it is
/// configured, because a certificate names it. A wildcard becomes this machine's address.
fn published_urls(
    table: &EmbeddedBrokerConfig,
    acceptors: &Acceptors,
    group: &Group,
) -> io::Result<Vec<String>> {
    let mut urls = Vec::new();
    for (configured, bound) in table
        .listen
        .iter()
        .flat_map(|listen| &listen.value)
        .zip(acceptors.urls())
    {
        let Some((scheme, bound)) = bound.split_once("://") else {
            continue;
        };
        let Ok(bound) = bound.parse::<SocketAddr>() else {
            continue;
        };
        let Some((prefix, _)) = split_options(configured).0.rsplit_once(':') else {
            continue;
        };
        let Some(url) = openwire_url(&format!("{prefix}:{}", bound.port())) else {
            continue;
        };
        if bound.ip().is_unspecified() {
            urls.extend(openwire_url(&format!(
                "{scheme}://{}:{}",
                group.local_ip()?,
                bound.port()
            )));
        } else {
            urls.push(url);
        }
    }
    Ok(urls)
}

/// A bridge whose broker is named in the configuration.
struct Configured {
    name: String,
    urls: Vec<String>,
    statuses: Vec<BridgeStatus>,
}

/// The bridges of one `discovery:` URL.
struct Mesh {
    config: BridgeConfig,
    options: BridgeOptions,
    factory: ConnectionFactory,
    watcher: Watcher,
    /// The bridged brokers by name.
    members: BTreeMap<String, Member>,
    /// The message counts of the former members.
    removed: BridgeTotals,
    has_warned_of_tls: bool,
}

struct Member {
    url: String,
    bridges: Vec<(String, Bridge)>,
}

impl Member {
    fn is_connected(&self) -> bool {
        self.bridges
            .iter()
            .all(|(_, bridge)| bridge.status().problem().is_none())
    }
}

struct Task {
    name: String,
    local: Peer,
    own_urls: Vec<String>,
    configured: Vec<Configured>,
    meshes: Vec<Mesh>,
    published: Arc<Mutex<DiscoveredBridges>>,
    /// The acceptors' network, if failover clients are updated.
    network: Option<Network>,
    has_warned_of_name: bool,
}

impl Task {
    async fn run(mut self, stop: CancellationToken) {
        loop {
            self.publish();
            let listen = join_all(
                self.meshes
                    .iter_mut()
                    .map(|mesh| mesh.watcher.listen(UPDATE_INTERVAL)),
            );
            let round = async { tokio::join!(listen, sleep(UPDATE_INTERVAL)).0 };
            let Some(announced) = stop.run_until_cancelled(round).await else {
                break;
            };
            for (index, brokers) in announced.iter().enumerate() {
                self.update_mesh(index, brokers);
            }
        }

        let mut stopping = Vec::new();
        for mesh in self.meshes {
            for member in mesh.members.into_values() {
                stopping.extend(member.bridges.into_iter().map(|(_, bridge)| bridge.stop()));
            }
        }
        join_all(stopping).await;
    }

    fn update_mesh(&mut self, index: usize, announced: &[Broker]) {
        let Mesh {
            members, removed, ..
        } = &mut self.meshes[index];
        // A working bridge stays, so that lost or forged datagrams cannot end it.
        members.retain(|name, member| {
            let is_announced = announced
                .iter()
                .any(|broker| broker.name == *name && broker.url == member.url);
            let stays = is_announced || member.is_connected();
            if !stays {
                tracing::info!(
                    url = member.url,
                    "broker `{name}` has left; removing its bridge"
                );
                for (_, bridge) in &member.bridges {
                    removed.add_counts(&bridge.status());
                }
            }
            stays
        });
        for broker in announced {
            if self.own_urls.contains(&broker.url) || self.is_bridged(broker) {
                continue;
            }
            if broker.name == self.name {
                if !std::mem::replace(&mut self.has_warned_of_name, true) {
                    tracing::warn!(
                        url = broker.url,
                        "ignoring a broker that has the same `broker.name`"
                    );
                }
                continue;
            }
            let mesh = &mut self.meshes[index];
            if !mesh.factory.connect_options().trusts_unlisted(&broker.url) {
                if !std::mem::replace(&mut mesh.has_warned_of_tls, true) {
                    tracing::warn!(
                        url = broker.url,
                        "ignoring broker `{}`, because `tls.ca` requires TLS; put its `ssl://` address first in \
                         its `broker.listen`",
                        broker.name
                    );
                }
                continue;
            }
            if mesh.members.len() >= MAX_BROKERS {
                continue;
            }
            let Ok(remote) = Peer::new(&broker.name, mesh.factory.for_broker(&broker.url)) else {
                continue;
            };
            tracing::info!(url = broker.url, "discovered broker `{}`", broker.name);
            let name = format!("{}.{}", mesh.config.name, broker.name);
            let bridges = start_directions(
                &name,
                mesh.config.direction,
                &mesh.options,
                &self.local,
                &remote,
            );
            mesh.members.insert(
                broker.name.clone(),
                Member {
                    url: broker.url.clone(),
                    bridges,
                },
            );
        }
    }

    /// Returns whether a bridge has this broker's name or address. A second one would duplicate
    /// topic messages.
    fn is_bridged(&self, broker: &Broker) -> bool {
        let mut members = self.meshes.iter().flat_map(|mesh| &mesh.members);
        members.any(|(name, member)| *name == broker.name || member.url == broker.url)
            || self
                .configured
                .iter()
                .any(|it| it.name == broker.name || it.urls.contains(&broker.url))
    }

    /// Updates the health components, and the brokers that failover clients are told about.
    fn publish(&self) {
        let (mut discovered, mut urls) = (DiscoveredBridges::default(), self.own_urls.clone());
        for bridge in &self.configured {
            if bridge
                .statuses
                .iter()
                .all(|status| status.problem().is_none())
            {
                urls.extend_from_slice(&bridge.urls);
            }
        }

        for mesh in &self.meshes {
            let mut totals = mesh.removed.clone();
            for member in mesh.members.values() {
                for (name, bridge) in &member.bridges {
                    totals.add(&bridge.status());
                    discovered.statuses.push((name.clone(), bridge.status()));
                }
                // Clients take their credentials to these addresses, so an announcement alone is
                // not enough.
                if member.is_connected() {
                    urls.push(member.url.clone());
                }
            }
            discovered.totals.push((mesh.config.name.clone(), totals));
        }

        *self.published.lock() = discovered;
        if let Some(network) = &self.network {
            network.set_cluster_urls(urls);
        }
    }
}
