//! Finds the protocols whose crates are linked into the program.

use super::Protocols;

/// The Cargo feature of each protocol, with the schemes that it adds. Only that protocol offers the
/// first scheme. Listeners that offer several protocols try them in this order.
const FEATURES: &[(&str, &[&str])] = &[
    ("broker-openwire", &["tcp", "nio", "ssl"]),
    ("broker-udp", &["udp"]),
    ("broker-stomp", &["stomp", "ws", "wss"]),
    ("broker-amqp", &["amqp", "amqps"]),
    ("broker-mqtt", &["mqtt", "mqtts"]),
    ("broker-http", &["http", "https"]),
    ("broker-xmpp", &["xmpp"]),
];

/// The registration of a protocol for [`Protocols::linked`]. The protocol's crate passes it to
/// `inventory::submit!`.
#[derive(Debug)]
pub struct LinkedProtocol {
    /// The Cargo feature of `corriere` that links the protocol.
    pub feature: &'static str,
    /// The function that calls [`Protocols::add`].
    pub add: fn(&mut Protocols),
}

inventory::collect!(LinkedProtocol);

impl Protocols {
    /// Returns every protocol whose crate is linked into the program, in a fixed order.
    ///
    /// Rust links a dependency only if the code names it, for example with
    /// `use corriere_broker_stomp as _;`.
    ///
    /// ```
    /// use corriere_broker_net::{Network, Protocols};
    ///
    /// let errors = Protocols::linked().validate("mqtt://127.0.0.1:1883", &Network::default());
    /// assert!(
    ///     errors[0]
    ///         .to_string()
    ///         .contains("requires the `broker-mqtt` feature")
    /// );
    /// ```
    #[must_use]
    pub fn linked() -> Self {
        let mut linked: Vec<_> = inventory::iter::<LinkedProtocol>.into_iter().collect();
        linked.sort_by_key(|protocol| {
            FEATURES
                .iter()
                .position(|(feature, _)| *feature == protocol.feature)
        });
        let mut protocols = Self::default();
        for protocol in linked {
            (protocol.add)(&mut protocols);
        }
        protocols
    }
}

/// Returns the Cargo feature that would add `scheme`, unless its protocol is among the `offered`
/// schemes.
pub(super) fn missing_feature(scheme: &str, offered: &[&str]) -> Option<&'static str> {
    let base = scheme.split('+').next()?;
    let (feature, schemes) = FEATURES
        .iter()
        .find(|(_, schemes)| schemes.contains(&base))?;
    if offered.contains(&schemes[0]) {
        None
    } else {
        Some(feature)
    }
}
