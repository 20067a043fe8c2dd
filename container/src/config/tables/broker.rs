//! Schema and parser of the `[broker]` table.

use std::time::Duration;

use corriere_core::RedeliveryPolicy;
use linkme::distributed_slice;

use super::bridges::{self, BridgeConfig};
use super::login;
use super::network::{self, NetworkConfig};
use super::policies::{self, PolicyConfig};
use super::preset::{self, Preset};
use super::redelivery;
use super::store::{self, StoreConfig};
use crate::config::reader::{ConfigReader, TableReader};
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{Setting, value};

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "broker",
    shape: Shape::Single,
    description: "The embedded broker. It is started if this table is present, or if no connection factory is defined.",
    keys: &[
        KeySchema::new(
            "name",
            Kind::Text("a name of letters, digits, `.`, `_` and `-` (not only dots)"),
            "The broker name, used in `vm://NAME` URLs and as the subdirectory of `data_directory`.",
        )
        .default("\"local\"")
        .equivalent("`brokerName`"),
        KeySchema::new(
            "listen",
            Kind::List("addresses such as [\"tcp://127.0.0.1:61616\"]"),
            "Addresses on which the broker accepts clients. The scheme selects the protocol: \
             `tcp` (OpenWire), `stomp`, `ws`, `amqp`, `http` or `auto`.",
        )
        .default("[]")
        .equivalent("`transportConnector`"),
        KeySchema::new(
            "admin",
            Kind::Text("an address such as \"127.0.0.1:8161\", or \"off\""),
            "Address of the web console, the admin API and their health and metrics endpoints. An \
             `https://` address uses the certificate of `broker.tls`. Requires the `admin` feature.",
        )
        .default("\"off\"")
        .equivalent("`jetty.xml`"),
        network::MAX_CONNECTIONS,
        network::ALLOW_ANONYMOUS,
        network::USERS_FILE,
        network::USERS,
        network::PERMISSIONS,
        network::TEMPORARY_DESTINATION_GROUPS,
        network::XA_GROUPS,
        super::quotas::QUOTAS,
        network::TLS,
        login::OIDC,
        login::LDAP,
        login::ADMIN_GROUPS,
        login::MONITOR_GROUPS,
        KeySchema::new(
            "preset",
            Kind::OneOf(&["activemq"]),
            "Uses another broker's defaults. Explicit settings override the preset.",
        )
        .expecting("a preset name (\"activemq\")"),
        KeySchema::new(
            "memory_limit",
            Kind::Size { min: 1, max: None },
            "Maximum memory used for messages. With a `data_directory`, messages move to disk before the \
             limit is reached. Otherwise sends to the destinations that use the most memory block.",
        )
        .default("\"64MiB\"")
        .activemq("\"1GiB\"")
        .equivalent("`memoryUsage`"),
        KeySchema::new(
            "temp_limit",
            Kind::Size { min: 0, max: None },
            "Maximum disk space in `tmp-storage` for non-persistent messages that do not fit in memory. \
             0 disables spilling. Ignored without a `data_directory`.",
        )
        .default("\"1GiB\"")
        .equivalent("`tempUsage`"),
        KeySchema::new(
            "send_timeout",
            Kind::Duration { may_be_zero: true },
            "How long a send blocks waiting for memory or disk space before it fails.",
        )
        .default("\"30s\"")
        .equivalent("`sendFailIfNoSpaceAfterTimeout`"),
        KeySchema::new(
            "idle_destination_timeout",
            Kind::Duration { may_be_zero: true },
            "How long a queue or topic may be empty and unused before it is removed with its statistics. \
             It is recreated on its next use. 0 disables removal.",
        )
        .default("\"10m\"")
        .equivalent("`gcInactiveDestinations`, `inactiveTimeoutBeforeGC`"),
        KeySchema::new(
            "offline_subscription_timeout",
            Kind::Duration { may_be_zero: true },
            "How long a durable subscription may have no consumer before it is deleted with its \
             messages. If unset or 0, subscriptions are kept.",
        )
        .equivalent("`offlineDurableSubscriberTimeout`"),
        KeySchema::new(
            "prioritized_messages",
            Kind::Boolean,
            "Whether queues deliver higher-priority messages first. If `false`, messages are \
             delivered in arrival order.",
        )
        .default("true")
        .activemq("false")
        .equivalent("`prioritizedMessages` of a `policyEntry`"),
        DEAD_LETTER_STRATEGY.default("\"individual\"").activemq("\"shared\""),
        DEAD_LETTER_NON_PERSISTENT.default("false"),
        DEAD_LETTER_QUEUE,
        DEAD_LETTER_EXPIRATION.default("\"0s\""),
        KeySchema::new(
            "duplicate_id_cache_size",
            Kind::Integer { min: 1, max: u32::MAX as i64 },
            "Number of duplicate ids (`_AMQ_DUPL_ID`) that the broker remembers for each destination and user.",
        )
        .default("20000"),
        KeySchema::new(
            "duplicate_id_window",
            Kind::Duration { may_be_zero: false },
            "How long the broker retains an `_AMQ_DUPL_ID` value to detect duplicates.",
        )
        .default("\"24h\""),
        KeySchema::new(
            "scheduler_time_zone",
            Kind::Text("\"UTC\", \"system\" or a time zone such as \"Europe/Rome\""),
            "The time zone in which the broker evaluates cron expressions. ActiveMQ uses the system's zone.",
        )
        .default("\"UTC\""),
        KeySchema::new(
            "redelivery",
            Kind::Table(redelivery::KEYS),
            "The default redelivery policy for failed messages. Options in a connection factory's \
             URL override it.",
        )
        .equivalent("`redeliveryPolicy`"),
        KeySchema::new(
            "policies",
            Kind::Tables(policies::KEYS),
            "Named policies that override broker settings for matching queues or topics. Only the \
             most specific match applies.",
        )
        .equivalent("`destinationPolicy`, `policyEntry`"),
        KeySchema::new(
            "bridges",
            Kind::Tables(bridges::KEYS),
            "Bridges that forward messages to or from other brokers. Each table has the name of the other \
             broker. Requires the `bridge` feature.",
        )
        .equivalent("`networkConnectors`"),
        KeySchema::new(
            "data_directory",
            store::DIRECTORY,
            "Directory for persistent messages. The broker uses a subdirectory with its own name. A \
             relative path is resolved against the current directory. If unset, messages are held \
             only in memory.",
        )
        .equivalent("`dataDirectory`, `persistent`"),
        KeySchema::new(
            "standby",
            Kind::Boolean,
            "Whether the broker waits and takes over later if another broker has locked the store. If \
             `false`, a locked store fails startup.",
        )
        .default("false")
        .equivalent("the opposite of a locker's `failIfLocked`"),
        KeySchema::new(
            "lock_acquire_interval",
            Kind::Duration { may_be_zero: false },
            "How often a standby broker tries to lock the store.",
        )
        .default("\"1s\"")
        .equivalent("`lockAcquireSleepInterval`"),
        store::SYNC_ON_WRITE.default("true").equivalent("`enableJournalDiskSyncs`"),
        KeySchema::new(
            "store",
            Kind::Table(store::KEYS),
            "Message store settings. Ignored without a `data_directory` or a database `url`.",
        )
        .equivalent("`persistenceAdapter`"),
    ],
};

pub(super) const DEAD_LETTER_STRATEGY: KeySchema = KeySchema::new(
    "dead_letter_strategy",
    Kind::OneOf(&["individual", "shared", "discard"]),
    "Where undeliverable messages go. `\"individual\"` uses `DLQ.<queue>` and `DLQ.topic.<topic>`, \
     `\"shared\"` uses `ActiveMQ.DLQ`, and `\"discard\"` drops them.",
)
.equivalent("`deadLetterStrategy`");

pub(super) const DEAD_LETTER_NON_PERSISTENT: KeySchema = KeySchema::new(
    "dead_letter_non_persistent",
    Kind::Boolean,
    "Whether undeliverable non-persistent messages are dead-lettered. If `false`, they are dropped \
     and counted.",
)
.equivalent("`processNonPersistent`");

const DEFAULT_LOCK_ACQUIRE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const DEAD_LETTER_QUEUE: KeySchema = KeySchema::new(
    "dead_letter_queue",
    Kind::Text("a queue name such as \"errors\" or \"failed.{name}\""),
    "The name of the dead-letter queue, instead of the name that `dead_letter_strategy` chooses. `{name}` \
     stands for the source queue, or for `topic.<topic>`.",
)
.equivalent("`deadLetterQueue`, `queuePrefix`, `queueSuffix`");

pub(super) const DEAD_LETTER_EXPIRATION: KeySchema = KeySchema::new(
    "dead_letter_expiration",
    Kind::Duration { may_be_zero: true },
    "How long a message stays in its dead-letter queue before it expires. 0 keeps dead letters indefinitely.",
)
.equivalent("`expiration` of a `deadLetterStrategy`");

/// `[broker]`: the embedded broker.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct EmbeddedBrokerConfig {
    /// The broker name, used in `vm://NAME` URLs.
    pub name: String,
    /// Addresses on which to accept remote clients.
    pub listen: Option<Setting<Vec<String>>>,
    /// The address of the web console and admin API, or `None` if they are disabled.
    pub admin: Option<Setting<String>>,
    /// The connection limit, users, permissions and certificates.
    pub network: NetworkConfig,
    /// The preset that supplies defaults for unset keys.
    pub preset: Option<Preset>,
    /// Maximum memory used for messages, in bytes.
    pub memory_limit: Option<u64>,
    /// Maximum disk space, in bytes, for messages that are moved to temporary storage to free memory.
    pub temp_limit: Option<u64>,
    /// The maximum time that a send waits for memory or disk space to become available.
    pub send_timeout: Option<Duration>,
    /// How long a destination may be empty and unused before it is removed.
    pub idle_destination_timeout: Option<Duration>,
    /// How long a durable subscription may have no consumer before it is deleted.
    pub offline_subscription_timeout: Option<Duration>,
    /// Whether queues deliver higher-priority messages first.
    pub prioritized_messages: Option<bool>,
    /// Where undeliverable messages go.
    pub dead_letter_strategy: Option<DeadLetterConfig>,
    /// Whether non-persistent messages are also dead-lettered.
    pub dead_letter_non_persistent: Option<bool>,
    /// The name of the dead-letter queue.
    pub dead_letter_queue: Option<Setting<String>>,
    /// How long a message stays in its dead-letter queue.
    pub dead_letter_expiration: Option<Duration>,
    /// The number of `_AMQ_DUPL_ID` values that the broker retains per destination to detect duplicates.
    pub duplicate_id_cache_size: Option<u32>,
    /// How long the broker retains an `_AMQ_DUPL_ID` value to detect duplicates.
    pub duplicate_id_window: Option<Duration>,
    /// The time zone of cron expressions.
    pub scheduler_time_zone: Option<Setting<String>>,
    /// The default redelivery policy, from `[broker.redelivery]`.
    pub redelivery: RedeliveryPolicy,
    /// The destination policies, from the `[broker.policies.NAME]` tables.
    pub policies: Vec<PolicyConfig>,
    /// The bridges to other brokers, from the `[broker.bridges.NAME]` tables.
    pub bridges: Vec<BridgeConfig>,
    /// Whether the broker waits as a standby if another broker has locked the store.
    pub standby: bool,
    /// How often a standby broker tries to lock the store.
    pub lock_acquire_interval: Duration,
    /// Message store settings.
    pub store: StoreConfig,
}

/// The configured strategy for undeliverable messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterConfig {
    /// One dead-letter queue per destination.
    Individual,
    /// One dead-letter queue for all destinations.
    Shared,
    /// Undeliverable messages are dropped instead of being sent to a dead-letter queue.
    Discard,
}

impl Default for EmbeddedBrokerConfig {
    fn default() -> Self {
        Self {
            name: Self::DEFAULT_NAME.to_owned(),
            listen: None,
            admin: None,
            network: NetworkConfig::default(),
            preset: None,
            memory_limit: None,
            temp_limit: None,
            send_timeout: None,
            idle_destination_timeout: None,
            offline_subscription_timeout: None,
            prioritized_messages: None,
            dead_letter_strategy: None,
            dead_letter_non_persistent: None,
            dead_letter_queue: None,
            dead_letter_expiration: None,
            duplicate_id_cache_size: None,
            duplicate_id_window: None,
            scheduler_time_zone: None,
            redelivery: RedeliveryPolicy::default(),
            policies: Vec::new(),
            bridges: Vec::new(),
            standby: false,
            lock_acquire_interval: DEFAULT_LOCK_ACQUIRE_INTERVAL,
            store: StoreConfig::default(),
        }
    }
}

impl EmbeddedBrokerConfig {
    /// The default broker name.
    pub const DEFAULT_NAME: &str = "local";

    pub(super) fn read(reader: &ConfigReader<'_>) -> Option<Self> {
        let table = reader.table("broker")?;
        Some(Self {
            name: table
                .value("name", |value| value::string(value).filter(|name| is_valid_name(name)))
                .unwrap_or_else(|| Self::DEFAULT_NAME.to_owned()),
            listen: table.setting("listen", value::strings),
            admin: table.setting("admin", value::string).filter(|address| address.value != "off"),
            network: NetworkConfig::read(&table),
            preset: preset::read(&table),
            memory_limit: table.value("memory_limit", |value| value::size(value).filter(|size| *size > 0)),
            temp_limit: table.value("temp_limit", value::size),
            send_timeout: table.value("send_timeout", value::duration),
            idle_destination_timeout: table.value("idle_destination_timeout", value::duration),
            offline_subscription_timeout: table.value("offline_subscription_timeout", value::duration),
            prioritized_messages: table.value("prioritized_messages", value::boolean),
            dead_letter_strategy: dead_letter_strategy(&table),
            dead_letter_non_persistent: table.value("dead_letter_non_persistent", value::boolean),
            dead_letter_queue: table.setting("dead_letter_queue", value::string),
            dead_letter_expiration: table.value("dead_letter_expiration", value::duration),
            duplicate_id_cache_size: table
                .value("duplicate_id_cache_size", |value| value::count(value).filter(|count| *count > 0)),
            duplicate_id_window: table
                .value("duplicate_id_window", |value| value::duration(value).filter(|it| !it.is_zero())),
            scheduler_time_zone: table.setting("scheduler_time_zone", value::string),
            redelivery: redelivery::read(&table).apply_to(&RedeliveryPolicy::default()),
            policies: policies::read(&table),
            bridges: bridges::read(&table),
            standby: table.value("standby", value::boolean).unwrap_or(false),
            lock_acquire_interval: table
                .value("lock_acquire_interval", |value| value::duration(value).filter(|it| !it.is_zero()))
                .unwrap_or(DEFAULT_LOCK_ACQUIRE_INTERVAL),
            store: StoreConfig::read(&table),
        })
    }
}

/// Returns whether a broker name is safe to use in a URL and as a directory name. Names that consist only of
/// dots are invalid, because `..` would escape the data directory.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
    name.chars().all(is_allowed) && name.chars().any(|character| character != '.')
}

pub(super) fn dead_letter_strategy(table: &TableReader<'_>) -> Option<DeadLetterConfig> {
    table.value("dead_letter_strategy", |value| match value::string(value)?.as_str() {
        "individual" => Some(DeadLetterConfig::Individual),
        "shared" => Some(DeadLetterConfig::Shared),
        "discard" => Some(DeadLetterConfig::Discard),
        _ => None,
    })
}
