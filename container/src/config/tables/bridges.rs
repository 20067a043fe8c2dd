//! Schema and parser of the `[broker.bridges.NAME]` tables.

use corriere_core::{Destination, DestinationKind};

use crate::config::reader::TableReader;
use crate::config::schema::{KeySchema, Kind};
use crate::config::{Location, Setting, value};

const MAX_HOPS: u32 = 16;
const MAX_PREFETCH: u32 = 10_000;
const DESTINATIONS: Kind = Kind::List("queues and topics such as [\"orders.>\", \"topic://prices.*\"]");

pub(super) const KEYS: &[KeySchema] = &[
    KeySchema::new(
        "url",
        Kind::Text("a broker URL such as \"tcp://mq2.example.com:61616\""),
        "The URL of the other broker, which can be Corriere or ActiveMQ. The options `jms.userName`, \
         `jms.password` and `tls.*` secure the connection.",
    )
    .equivalent("`uri`")
    .required(),
    KeySchema::new(
        "direction",
        Kind::OneOf(&["outbound", "inbound", "both"]),
        "Whether messages are forwarded to the other broker, from it, or in both directions.",
    )
    .default("\"outbound\"")
    .equivalent("`duplex`"),
    KeySchema::new(
        "destinations",
        DESTINATIONS,
        "The destinations that are forwarded while the receiving broker has a consumer for them. A name \
         without a scheme is a queue. An empty list leaves only `static_destinations`.",
    )
    .default("[\">\", \"topic://>\"]")
    .equivalent("`dynamicallyIncludedDestinations`, `staticBridge`"),
    KeySchema::new("excluded_destinations", DESTINATIONS, "Destinations to omit from `destinations`.")
        .default("[]")
        .equivalent("`excludedDestinations`"),
    KeySchema::new(
        "static_destinations",
        DESTINATIONS,
        "The destinations that are forwarded even without a consumer. Topics use a durable subscription.",
    )
    .default("[]")
    .equivalent("`staticallyIncludedDestinations`"),
    KeySchema::new(
        "max_hops",
        Kind::Integer { min: 1, max: MAX_HOPS as i64 },
        "The maximum number of bridges between a message and a consumer that can receive it.",
    )
    .default("1")
    .equivalent("`networkTTL`"),
    KeySchema::new(
        "prefetch",
        Kind::Integer { min: 1, max: MAX_PREFETCH as i64 },
        "The maximum number of messages per destination that the target broker has not confirmed yet.",
    )
    .default("100")
    .equivalent("`prefetchSize`"),
];

/// `[broker.bridges.NAME]`: a bridge between the embedded broker and the remote broker called `NAME`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct BridgeConfig {
    /// The name of the remote broker.
    pub name: String,
    /// The location of the table in the configuration.
    pub location: Location,
    /// The URL of the remote broker, including options.
    pub url: Setting<String>,
    /// Whether messages are forwarded to the remote broker.
    pub is_outbound: bool,
    /// Whether messages are forwarded from the remote broker.
    pub is_inbound: bool,
    /// The destinations whose messages are forwarded while the receiving broker has a consumer for them.
    /// `None` selects all destinations.
    pub destinations: Option<Vec<Destination>>,
    /// The destinations to exclude from `destinations`.
    pub excluded_destinations: Vec<Destination>,
    /// The destinations whose messages are forwarded even if the receiving broker has no consumer for them.
    pub static_destinations: Vec<Destination>,
    /// The maximum number of bridges that a message may cross to reach a consumer.
    pub max_hops: Option<u8>,
    /// The maximum number of messages per destination that the target broker has not confirmed yet.
    pub prefetch: Option<u32>,
}

pub(super) fn read(broker: &TableReader<'_>) -> Vec<BridgeConfig> {
    broker.tables("bridges").iter().filter_map(|(name, table)| read_bridge(name, table)).collect()
}

fn read_bridge(name: &str, table: &TableReader<'_>) -> Option<BridgeConfig> {
    let destination =
        |name: &String| Destination::parse(name, DestinationKind::Queue).ok().filter(|it| !it.is_temporary());
    let list =
        |key| table.value::<Vec<_>>(key, |value| value::strings(value)?.iter().map(destination).collect());
    let count =
        |key, max| table.value(key, |value| value::count(value).filter(|count| (1..=max).contains(count)));
    let direction = table.value("direction", |value| match value::string(value)?.as_str() {
        "outbound" => Some((true, false)),
        "inbound" => Some((false, true)),
        "both" => Some((true, true)),
        _ => None,
    });
    let (is_outbound, is_inbound) = direction.unwrap_or((true, false));
    Some(BridgeConfig {
        name: name.to_owned(),
        location: table.table_location(),
        is_outbound,
        is_inbound,
        destinations: list("destinations"),
        excluded_destinations: list("excluded_destinations").unwrap_or_default(),
        static_destinations: list("static_destinations").unwrap_or_default(),
        max_hops: count("max_hops", MAX_HOPS).and_then(|hops| hops.try_into().ok()),
        prefetch: count("prefetch", MAX_PREFETCH),
        url: table.required("url", value::string)?,
    })
}
