//! The wire protocols that the embedded broker offers in this build.

use corriere_net::Protocols;
use corriere_openwire::acceptor::{AcceptorOptions, OpenWire};

pub(super) fn enabled() -> Protocols {
    let mut protocols = Protocols::default();
    protocols.add(|broker, url, wire_options| {
        let options = AcceptorOptions {
            broker_name: broker.name,
            network: broker.network,
            ..AcceptorOptions::default()
        };
        OpenWire::new(broker.provider, options, url, wire_options)
    });

    #[cfg(feature = "stomp")]
    {
        protocols.add(|broker, _, options| corriere_stomp::Stomp::new(broker, options));
        protocols.add(|broker, _, options| corriere_stomp::WebSocket::new(broker, options));
    }
    #[cfg(not(feature = "stomp"))]
    protocols.add_disabled("stomp", &["stomp", "ws", "wss"]);

    #[cfg(feature = "amqp")]
    protocols.add(|broker, _, options| corriere_amqp::Amqp::new(broker, options));
    #[cfg(not(feature = "amqp"))]
    protocols.add_disabled("amqp", &["amqp", "amqps"]);

    #[cfg(feature = "http")]
    protocols.add(|broker, _, options| corriere_http::Http::new(broker, options));
    #[cfg(not(feature = "http"))]
    protocols.add_disabled("http", &["http", "https"]);

    protocols
}
