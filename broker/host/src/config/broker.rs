//! `[broker]`

use std::path::PathBuf;
use std::time::Duration;

use corriere_core::{Destination, RedeliveryPolicy};

use super::pattern::remove_duplicate_patterns;
use super::policies::{DEAD_LETTER_QUEUE, DeadLetterConfig};
use super::{
    BridgeConfig, ForwardConfig, NetworkConfig, PolicyConfig, ReplicationConfig, StoreConfig,
    VirtualTopicConfig,
};
use corriere_config::reader::TableReader;
use corriere_config::table::Table;
use corriere_config::{ExplicitKeys, Named, Preset, Setting};

/// The subdirectory of the data directory that a generated broker uses, whatever its name.
pub(crate) const GENERATED_SUBDIRECTORY: &str = "local";

/// The embedded broker. It is started if no connection factory is defined, if one has its `vm://`
/// URL, or if `listen`, `bridges` or `admin` is set.
#[derive(Clone, Debug, PartialEq, Table)]
#[table(name = "broker", default, finish)]
#[non_exhaustive]
pub struct EmbeddedBrokerConfig {
    /// The keys that the table sets.
    #[key(computed = ExplicitKeys::of)]
    pub explicit: ExplicitKeys,
    /// Whether the application has no `[broker]` table, so that `name` is generated and can differ
    /// after a restart.
    #[key(computed = false_when_read)]
    pub(crate) is_generated: bool,
    /// Whether `data_directory` is the default, and not the user's choice.
    #[key(computed = false_when_read)]
    pub(crate) has_default_store: bool,
    /// The broker name, used in `vm://NAME` URLs and as the subdirectory of `data_directory`.
    #[key(default = "local", check = is_valid_name, equivalent = "`brokerName`")]
    #[key(expects = "a name of letters, digits, `.`, `_` and `-` (not only dots)")]
    pub name: String,
    /// Addresses on which the broker accepts clients. The scheme selects the protocol: `tcp` or
    /// `udp` (OpenWire), `stomp`, `ws`, `amqp`, `mqtt`, `http`, `xmpp` or `auto`.
    #[key(default = [], equivalent = "`transportConnector`")]
    #[key(expects = "a list of addresses such as [\"tcp://127.0.0.1:61616\"]")]
    pub listen: Option<Setting<Vec<String>>>,
    /// Address of the web console, the admin API and their health and metrics endpoints. An
    /// `https://` address uses the certificate of `broker.tls`. Requires the `broker-admin`
    /// feature.
    #[key(default = "off", equivalent = "`jetty.xml`")]
    #[key(expects = "an address such as \"127.0.0.1:8161\", or \"off\"")]
    pub admin: Option<Setting<String>>,
    /// The connection limit, users, permissions and certificates.
    #[key(flatten)]
    pub network: NetworkConfig,
    /// Uses another broker's defaults. Explicit settings override the preset.
    #[key(expects = "a preset name (\"activemq\")")]
    pub preset: Option<Preset>,
    /// Maximum memory used for messages. If the broker has a store, messages move to it before the
    /// limit is reached. Otherwise sends to the destinations that use the most memory block.
    #[key(
        default = "64MiB",
        activemq = "1GiB",
        positive,
        equivalent = "`memoryUsage`"
    )]
    pub memory_limit: u64,
    /// Maximum disk space in `tmp-storage` for non-persistent messages that do not fit in memory. 0
    /// disables spilling. Ignored with `persistent = false`, and with only a `store.url`.
    #[key(default = "1GiB", equivalent = "`tempUsage`")]
    pub temp_limit: u64,
    /// How long a send blocks waiting for memory or disk space before it fails.
    #[key(default = "30s", equivalent = "`sendFailIfNoSpaceAfterTimeout`")]
    pub send_timeout: Duration,
    /// How long a queue or topic may be empty and unused before it is removed with its statistics.
    /// It is recreated on its next use. 0 disables removal.
    #[key(
        default = "10m",
        equivalent = "`gcInactiveDestinations`, `inactiveTimeoutBeforeGC`"
    )]
    pub idle_destination_timeout: Duration,
    /// How long a durable subscription may have no consumer before it is deleted with its messages.
    /// If unset or 0, subscriptions are kept.
    #[key(equivalent = "`offlineDurableSubscriberTimeout`")]
    pub offline_subscription_timeout: Option<Duration>,
    /// Whether queues deliver higher-priority messages first. If `false`, messages are delivered in
    /// arrival order.
    #[key(
        default = true,
        activemq = false,
        equivalent = "`prioritizedMessages` of a `policyEntry`"
    )]
    pub prioritized_messages: bool,
    /// Where undeliverable messages go. `"individual"` uses `DLQ.<queue>` and `DLQ.topic.<topic>`,
    /// `"shared"` uses `ActiveMQ.DLQ`, and `"discard"` drops them.
    #[key(
        default = "individual",
        activemq = "shared",
        equivalent = "`deadLetterStrategy`"
    )]
    pub dead_letter_strategy: DeadLetterConfig,
    /// Whether non-persistent messages that fail or expire are dead-lettered. If `false`, they are
    /// dropped and counted. If unset, only failed messages are dead-lettered, except those of
    /// MQTT's QoS 0.
    #[key(activemq = false, equivalent = "`processNonPersistent`")]
    pub dead_letter_non_persistent: Option<bool>,
    /// The name of the dead-letter queue, instead of the name that `dead_letter_strategy` chooses.
    /// `{name}` stands for the source queue, or for `topic.<topic>`.
    #[key(expects = DEAD_LETTER_QUEUE, equivalent = "`deadLetterQueue`, `queuePrefix`, `queueSuffix`")]
    pub dead_letter_queue: Option<Setting<String>>,
    /// How long a message stays in its dead-letter queue before it expires. 0 keeps dead letters
    /// indefinitely.
    #[key(default = "0s", equivalent = "`expiration` of a `deadLetterStrategy`")]
    pub dead_letter_expiration: Duration,
    /// Number of duplicate ids (`_AMQ_DUPL_ID`) that the broker remembers for each destination and
    /// user.
    #[key(default = 20_000, positive)]
    pub duplicate_id_cache_size: usize,
    /// How long the broker retains an `_AMQ_DUPL_ID` value to detect duplicates.
    #[key(default = "24h", positive)]
    pub duplicate_id_window: Duration,
    /// The time zone in which the broker evaluates cron expressions. ActiveMQ uses the system's
    /// zone.
    #[key(
        default = "UTC",
        expects = "\"UTC\", \"system\" or a time zone such as \"Europe/Rome\""
    )]
    pub scheduler_time_zone: Setting<String>,
    /// The default redelivery policy for this broker's consumers. A listener's `redelivery` and the
    /// options in a connection factory's URL override it, and also work with other brokers.
    #[key(equivalent = "`redeliveryPolicy`")]
    pub redelivery: RedeliveryPolicy,
    /// Named policies that override broker settings for matching queues or topics. Only the most
    /// specific match applies.
    #[key(equivalent = "`destinationPolicy`, `policyEntry`")]
    pub policies: Named<PolicyConfig>,
    /// Queues and topics that exist from startup and cannot be deleted. A name without a scheme is
    /// a queue. A wildcard creates nothing, but exempts its matches from `auto_create`.
    #[key(default = [], equivalent = "`destinations`")]
    pub destinations: Vec<Destination>,
    /// Whether the first use creates a queue or topic that is not in `destinations`. Temporary
    /// destinations, advisory topics and dead-letter queues are always created.
    #[key(
        default = true,
        equivalent = "the `admin` right of an `authorizationEntry`"
    )]
    pub auto_create: bool,
    /// Named rules that copy the messages of some destinations to others. Every matching rule
    /// applies.
    #[key(equivalent = "`compositeQueue`, `compositeTopic`, `mirroredQueue`")]
    pub forwards: Named<ForwardConfig>,
    /// Named sets of virtual topics. `VirtualTopic.>` needs no table.
    #[key(equivalent = "`virtualTopic`")]
    pub virtual_topics: Named<VirtualTopicConfig>,
    /// Bridges that forward messages to or from other brokers. Each table has the name of the other
    /// broker. Requires the `broker-bridge` feature.
    #[key(equivalent = "`networkConnectors`")]
    pub bridges: Named<BridgeConfig>,
    /// The multicast group to which the broker announces the first OpenWire address in `listen`.
    /// Requires the `broker-discovery` feature.
    #[key(
        expects = "a URL such as \"multicast://default\"",
        equivalent = "`discoveryUri`"
    )]
    pub discovery: Option<Setting<String>>,
    /// Whether `failover:` clients are told the addresses of this broker and of the brokers that
    /// its bridges are connected to. Requires the `broker-discovery` feature.
    #[key(
        default = false,
        equivalent = "`updateClusterClients`, `updateClusterClientsOnRemove`"
    )]
    pub update_cluster_clients: bool,
    /// Directory for persistent messages. The broker uses a subdirectory with its own name. A
    /// relative path is resolved against the current directory. A broker that names no store uses
    /// `"data"`.
    #[key(expects = "a directory path", equivalent = "`dataDirectory`")]
    pub data_directory: Option<Setting<PathBuf>>,
    /// Whether the broker has a store. With `false`, it keeps its messages only in memory, and
    /// loses them on exit.
    #[key(equivalent = "`persistent`")]
    pub persistent: Option<bool>,
    /// Whether the broker waits and takes over later if another broker has locked the store. If
    /// `false`, a locked store fails startup.
    #[key(
        default = false,
        equivalent = "the opposite of a locker's `failIfLocked`"
    )]
    pub standby: bool,
    /// How often a standby broker tries to lock the store.
    #[key(default = "1s", positive, equivalent = "`lockAcquireSleepInterval`")]
    pub lock_acquire_interval: Duration,
    /// Whether persistent sends, commits and prepares are fsynced before they are confirmed. If
    /// `false`, they are confirmed once written, and a power failure can lose the last 100 ms of
    /// them.
    #[key(default = true, equivalent = "`enableJournalDiskSyncs`, `syncOnWrite`")]
    pub sync_on_write: bool,
    /// Message store settings. Ignored with `persistent = false`.
    #[key(equivalent = "`persistenceAdapter`")]
    pub store: StoreConfig,
    /// Makes the broker a member of a cluster that replicates its store. Available only in the
    /// standalone broker.
    #[key(equivalent = "`replicatedLevelDB`, `masterConnectorURI`")]
    pub replication: Option<Setting<ReplicationConfig>>,
}

fn false_when_read(_: &TableReader<'_>) -> bool {
    false
}

impl EmbeddedBrokerConfig {
    /// Returns the broker's subdirectory of `data_directory`. A generated broker has that of the
    /// default name, so that a `[broker]` table can take its messages over.
    pub(crate) fn subdirectory(&self) -> &str {
        if self.is_generated {
            GENERATED_SUBDIRECTORY
        } else {
            &self.name
        }
    }

    pub(crate) fn has_store(&self) -> bool {
        self.data_directory.is_some() || self.store.url.is_some()
    }

    /// Returns whether other processes can send to the broker or consume from it.
    pub(crate) fn has_remote_clients(&self) -> bool {
        self.listen
            .as_ref()
            .is_some_and(|addresses| !addresses.value.is_empty())
            || !self.bridges.is_empty()
            || self.replication.is_some()
    }

    fn finish(mut self, table: &TableReader<'_>) -> Option<Self> {
        self.admin.take_if(|address| address.value == "off");
        self.store.fit_segments(table, self.replication.is_some());
        remove_duplicate_patterns(table, "policies", &mut self.policies, |policy| {
            &policy.pattern
        });
        Some(self)
    }
}

/// Returns whether a broker name is safe to use in a URL and as a directory name. Names that
/// consist only of dots are invalid, because `..` would escape the data directory.
pub(super) fn is_valid_name(name: &str) -> bool {
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
    name.chars().all(is_allowed) && name.chars().any(|character| character != '.')
}
