//! The wire protocols that the embedded broker offers in this build.

use std::time::Duration;

use corriere_net::{BrokerContext, Protocols};
use corriere_openwire::acceptor::{AcceptorOptions, OpenWire};
use corriere_openwire::negotiation::WireFormatOptions;

use crate::config::EmbeddedBrokerConfig;

/// Adds the defaults that depend on the store to a configured listen URL.
///
/// A standby or another member can replace a frozen master within seconds, but clients leave that master only when
/// its silence exceeds the negotiated inactivity timeout. ActiveMQ's client needs up to two such periods to notice.
pub(super) fn listen_url(configured: &str, table: &EmbeddedBrokerConfig) -> String {
    let mut url = configured.to_owned();
    let offers_openwire = matches!(url.split([':', '+']).next(), Some("tcp" | "ssl" | "nio" | "auto"));
    if !offers_openwire {
        return url;
    }
    let Some(lease) = frozen_master_timeout(table) else { return url };
    let default = WireFormatOptions::default();
    for (option, value) in [
        ("wireFormat.maxInactivityDuration=", default.maximum_inactivity.unwrap_or(lease).min(lease / 2)),
        ("wireFormat.maxInactivityDurationInitalDelay=", default.initial_delay.min(lease)),
    ] {
        if !configured.contains(option) {
            let separator = if url.contains('?') { '&' } else { '?' };
            url = format!("{url}{separator}{option}{}", value.as_millis());
        }
    }
    url
}

/// Returns how long clients should wait for a frozen master, or `None` if no other broker can replace it.
fn frozen_master_timeout(table: &EmbeddedBrokerConfig) -> Option<Duration> {
    if let Some(replication) = &table.replication {
        // An election is faster than the pauses that a client's garbage collector can cause.
        Some(replication.value.election_timeout.saturating_mul(4).max(Duration::from_secs(10)))
    } else if table.standby && table.store.url.is_some() {
        Some(table.store.lease_duration)
    } else {
        None
    }
}

fn openwire(broker: BrokerContext, url: &str, wire_options: WireFormatOptions) -> OpenWire {
    let options =
        AcceptorOptions { broker_name: broker.name, network: broker.network, ..AcceptorOptions::default() };
    OpenWire::new(broker.provider, options, url, wire_options)
}

pub(super) fn enabled() -> Protocols {
    let mut protocols = Protocols::default();
    protocols.add(openwire);

    #[cfg(feature = "udp")]
    protocols.add(|broker, url, options| {
        corriere_openwire::acceptor::OpenWireUdp::new(openwire(broker, url, options))
    });
    #[cfg(not(feature = "udp"))]
    protocols.add_disabled("udp", &["udp"]);

    #[cfg(feature = "stomp")]
    protocols.add(|broker, _, options| corriere_stomp::Stomp::new(broker, options));
    #[cfg(not(feature = "stomp"))]
    protocols.add_disabled("stomp", &["stomp", "ws", "wss"]);

    #[cfg(feature = "amqp")]
    protocols.add(|broker, _, options| corriere_amqp::Amqp::new(broker, options));
    #[cfg(not(feature = "amqp"))]
    protocols.add_disabled("amqp", &["amqp", "amqps"]);

    #[cfg(feature = "mqtt")]
    protocols.add(|broker, _, options| corriere_mqtt::Mqtt::new(broker, options));
    #[cfg(not(feature = "mqtt"))]
    protocols.add_disabled("mqtt", &["mqtt", "mqtts"]);

    #[cfg(feature = "http")]
    protocols.add(|broker, _, options| corriere_http::Http::new(broker, options));
    #[cfg(not(feature = "http"))]
    protocols.add_disabled("http", &["http", "https"]);

    #[cfg(feature = "xmpp")]
    protocols.add(|broker, _, options| corriere_xmpp::Xmpp::new(broker, options));
    #[cfg(not(feature = "xmpp"))]
    protocols.add_disabled("xmpp", &["xmpp"]);

    protocols
}
