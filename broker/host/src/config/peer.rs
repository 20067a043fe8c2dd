//! Expands a `peer://GROUP/NAME` URL into the settings that it stands for: an embedded broker that
//! announces itself and has a bridge to each broker of the group.

use corriere_core::Destination;

use super::broker::is_valid_name;
use super::{BridgeConfig, BridgeDirection, EmbeddedBrokerConfig};
use corriere_config::internal::ConfigErrorInternals;
use corriere_config::reader::TableReader;
use corriere_config::{ConfigError, Configuration, Setting};

/// The name of the bridge to the other peers.
const BRIDGE: &str = "peers";

pub(super) fn expand(
    configuration: &mut Configuration,
    broker: &mut Option<EmbeddedBrokerConfig>,
    root: &TableReader<'_>,
) {
    for (_, factory) in &mut configuration.connection_factories.0 {
        if !factory.url.value.starts_with("peer:") {
            continue;
        }
        let broker = broker.get_or_insert_with(EmbeddedBrokerConfig::default);
        match join_group(broker, &factory.url) {
            Ok(url) => factory.url.value = url,
            Err(reason) => {
                let location = factory.url.location.clone();
                root.report(ConfigError::invalid(location, reason.to_owned()));
            }
        }
    }
}

/// Makes `broker` the peer that `url` names, and returns the `vm:` URL with the same options.
fn join_group(
    broker: &mut EmbeddedBrokerConfig,
    url: &Setting<String>,
) -> Result<String, &'static str> {
    const EXPECTED: &str =
        "expected `peer://GROUP/NAME`, with names of letters, digits, `.`, `_` and `-`";
    let (address, options) = url
        .value
        .split_at(url.value.find('?').unwrap_or(url.value.len()));
    let (group, name) = address
        .strip_prefix("peer://")
        .and_then(|it| it.split_once('/'))
        .ok_or(EXPECTED)?;
    if !is_valid_name(group) || !is_valid_name(name) {
        return Err(EXPECTED);
    }

    let agent = format!("multicast://default?group={group}");
    let local_url = format!("vm://{name}{options}");
    if let Some(discovery) = &broker.discovery {
        // Several connection factories may name the same peer.
        if discovery.value == agent && broker.name == name && broker.bridges.get(BRIDGE).is_some() {
            return Ok(local_url);
        }
        return Err(
            "a `peer:` URL cannot be combined with `broker.discovery` or a different `peer:` URL",
        );
    }
    if broker.explicit.get("name").is_some() && broker.name != name {
        return Err("the name in a `peer:` URL must equal `broker.name`");
    }
    if broker.bridges.get(BRIDGE).is_some() {
        return Err("a `peer:` URL cannot be combined with `broker.bridges.peers`");
    }

    if !broker.network.allow_anonymous {
        return Err(
            "a peer shares its messages with the whole network; set `broker.allow_anonymous = true`",
        );
    }

    let location = &url.location;
    broker.name = name.to_owned();
    if broker.listen.is_none() {
        let value = vec!["tcp://0.0.0.0:0".to_owned()];
        broker.listen = Some(Setting {
            value,
            location: location.clone(),
        });
    }

    let bridge = BridgeConfig {
        name: BRIDGE.to_owned(),
        location: location.clone(),
        url: Setting {
            value: format!("discovery:({agent})"),
            location: location.clone(),
        },
        direction: BridgeDirection::Outbound,
        destinations: [Destination::queue(">"), Destination::topic(">")]
            .into_iter()
            .flatten()
            .collect(),
        excluded_destinations: Vec::new(),
        static_destinations: Vec::new(),
        max_hops: 1,
        prefetch: 100,
    };
    broker.bridges.0.push((BRIDGE.to_owned(), bridge));
    broker.discovery = Some(Setting {
        value: agent,
        location: location.clone(),
    });
    Ok(local_url)
}

#[cfg(test)]
mod tests {
    use corriere_config::Document;
    use corriere_config::internal::DocumentInternals;

    #[test]
    fn conflicting_or_malformed_peer_url_is_rejected() {
        for (url, keys, reason) in [
            (
                "peer://shop",
                "allow_anonymous = true",
                "expected `peer://GROUP/NAME`",
            ),
            (
                "peer://shop/a",
                "name = 'a'",
                "set `broker.allow_anonymous = true`",
            ),
            ("peer://shop/a", "name = 'b'", "must equal `broker.name`"),
            (
                "peer://shop/a",
                "discovery = 'multicast://default'",
                "cannot be combined",
            ),
        ] {
            let text = format!("connection_factories.default.url = '{url}'\n[broker]\n{keys}");
            let error = Document::from_text("config.toml", &text)
                .unwrap()
                .read(&[])
                .unwrap_err()
                .to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
