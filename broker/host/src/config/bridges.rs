//! `[broker.bridges.NAME]`

use corriere_core::Destination;

use corriere_config::field::choice;
use corriere_config::reader::TableReader;
use corriere_config::table::Table;
use corriere_config::{Location, Setting};

/// A bridge between the embedded broker and another broker.
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct BridgeConfig {
    /// The name of the other broker, which is the name of the table.
    #[key(computed = TableReader::name)]
    pub name: String,
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The URL of the other broker, which can be Corriere or ActiveMQ. The options `jms.userName`,
    /// `jms.password` and `tls.*` secure the connection. With a `discovery:` URL, each announced
    /// broker gets a bridge.
    #[key(
        expects = "a broker URL such as \"tcp://mq2.example.com:61616\"",
        equivalent = "`uri`"
    )]
    pub url: Setting<String>,
    /// Whether messages are forwarded to the other broker, from it, or in both directions.
    #[key(default = "outbound", equivalent = "`duplex`")]
    pub direction: BridgeDirection,
    /// The destinations that are forwarded while the receiving broker has a consumer for them. A
    /// name without a scheme is a queue. An empty list leaves only `static_destinations`.
    #[key(default = [">", "topic://>"], equivalent = "`dynamicallyIncludedDestinations`, `staticBridge`")]
    pub destinations: Vec<Destination>,
    /// Destinations to omit from `destinations`.
    #[key(default = [], equivalent = "`excludedDestinations`")]
    pub excluded_destinations: Vec<Destination>,
    /// The destinations that are forwarded even without a consumer. Topics use a durable
    /// subscription.
    #[key(default = [], equivalent = "`staticallyIncludedDestinations`")]
    pub static_destinations: Vec<Destination>,
    /// The maximum number of bridges between a message and a consumer that can receive it.
    #[key(default = 1, min = 1, max = 16, equivalent = "`networkTTL`")]
    pub max_hops: u8,
    /// The maximum number of messages per destination that the target broker has not confirmed yet.
    #[key(default = 100, min = 1, max = 10_000, equivalent = "`prefetchSize`")]
    pub prefetch: u32,
}

/// The direction in which a bridge forwards messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BridgeDirection {
    /// To the other broker.
    Outbound,
    /// From the other broker.
    Inbound,
    /// In both directions.
    Both,
}

choice!(BridgeDirection { "outbound" => Outbound, "inbound" => Inbound, "both" => Both });
