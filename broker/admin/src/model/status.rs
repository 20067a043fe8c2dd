//! Responses that describe the state of the broker and the application.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of every response with a 4xx or 5xx status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ErrorResponse {
    /// The reason why the request failed.
    pub error: String,
    /// The first 20 messages that an ambiguous message id selects. Absent for any other failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<Candidate>,
}

/// One of several messages that have the same id.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Candidate {
    /// The entry that selects only this message.
    pub entry: String,
    /// The subscription in which a dead letter has failed. Absent unless the user may read it.
    pub subscription: Option<String>,
    /// The client id of that subscription.
    pub client_id: Option<String>,
}

/// What a user may do with a destination.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Permissions {
    /// Whether the user may browse and receive messages.
    pub read: bool,
    /// Whether the user may send messages.
    pub write: bool,
    /// Whether the user may purge, move and retry messages, and pause or delete the destination.
    pub admin: bool,
}

/// A summary of the broker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Overview {
    /// The broker name.
    pub broker: String,
    /// The name of the authenticated user. Absent if the broker does not require authentication.
    pub user: Option<String>,
    /// Whether the user may see broker-wide statistics. If `false`, the totals in this overview
    /// include only the destinations that the user may access.
    pub is_monitor: bool,
    /// Whether the user may do everything, such as closing a connection.
    #[serde(default)]
    pub is_admin: bool,
    /// Whether the user may create at least some destinations.
    #[serde(default)]
    pub may_create: bool,
    /// The Corriere version.
    pub version: String,
    /// The time since the admin server started, in seconds.
    pub uptime_seconds: u64,
    /// The URLs on which the broker accepts clients.
    pub listen_urls: Vec<String>,
    /// The total size of the messages in memory, in bytes.
    pub memory_used: u64,
    /// The value of `broker.memory_limit`, in bytes.
    pub memory_limit: u64,
    /// The use of disk space.
    #[serde(default)]
    pub storage: Storage,
    /// The conditions that need an operator's attention, such as a full store. Only a monitor gets
    /// their details.
    pub problems: Vec<String>,
    /// The number of queues.
    pub queues: usize,
    /// The number of topics.
    pub topics: usize,
    /// The number of durable subscriptions.
    pub subscriptions: usize,
    /// The number of connections.
    pub connections: usize,
    /// The number of consumers.
    pub consumers: usize,
    /// The number of members of the cluster, or 0 if the broker is not replicated.
    #[serde(default)]
    pub members: usize,
    /// The number of messages in all destinations, including dead letters.
    pub pending: u64,
    /// The number of pending messages that have been dispatched to a consumer.
    pub in_flight: u64,
    /// The number of messages in dead-letter queues, not counting suppressed duplicates.
    pub dead_letters: u64,
    /// The number of messages that the process has discarded since it started, by reason. Empty
    /// unless `is_monitor` is `true`.
    pub discarded: BTreeMap<String, u64>,
    /// The number of scheduled messages. They are not included in `pending`.
    pub scheduled: u64,
    /// The message rates, summed over all destinations.
    pub rates: Rates,
}

/// The broker's use of disk space, in bytes. A value is absent if it does not apply to the broker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Storage {
    /// Whether the broker keeps its persistent messages in a journal or a database, rather than
    /// only in memory.
    pub has_store: bool,
    /// The size of the journal, including the space that it reserves within `store_limit`.
    pub store_used: Option<u64>,
    /// The value of `broker.store.store_limit`.
    pub store_limit: Option<u64>,
    /// The part of `temp_limit` that spilled messages use.
    pub temp_used: Option<u64>,
    /// The value of `broker.temp_limit`.
    pub temp_limit: Option<u64>,
    /// The space that is available on the file system of the data directory.
    pub disk_free: Option<u64>,
    /// The size of that file system.
    pub disk_size: Option<u64>,
}

/// A destination that has scheduled messages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ScheduleInfo {
    /// The destination, such as `queue://reminders`.
    pub destination: String,
    /// The number of scheduled messages. A recurring message counts once.
    pub messages: u64,
}

/// The message counters of a destination or subscription. Cumulative counters start at zero when
/// the broker starts. The counters of a topic are summed over its subscriptions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Counts {
    /// The current number of messages, including messages that are in flight or awaiting
    /// redelivery.
    pub pending: u64,
    /// The current number of messages that have been dispatched but not acknowledged.
    pub in_flight: u64,
    /// The number of messages that were sent, moved or imported to the destination.
    pub enqueued: u64,
    /// The number of messages that consumers acknowledged.
    pub acknowledged: u64,
    /// The number of redeliveries.
    pub redelivered: u64,
    /// The number of messages that were dead-lettered after failed deliveries.
    pub dead_lettered: u64,
    /// The number of messages that expired.
    pub expired: u64,
    /// The number of messages discarded because of a destination policy, because a limit was
    /// reached, or because their subscription was removed.
    pub dropped: u64,
    /// The number of messages that an operator purged or moved to another destination.
    pub removed: u64,
}

/// Enqueue and acknowledgement rates, in messages per second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Rates {
    /// The number of messages enqueued per second.
    pub enqueued: f64,
    /// The number of messages acknowledged per second.
    pub acknowledged: f64,
}

/// One point in the recent history of a destination or the broker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Sample {
    /// The time of the sample, in milliseconds since the Unix epoch.
    pub time: u64,
    /// The number of pending messages.
    pub pending: u64,
    /// The number of pending messages that have been dispatched to a consumer but not yet
    /// acknowledged.
    pub in_flight: u64,
    /// The message rates since the previous sample.
    pub rates: Rates,
}

/// The state of a queue or topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DestinationInfo {
    /// The destination name, without the `queue://` or `topic://` prefix.
    pub name: String,
    /// Whether the destination is temporary.
    pub temporary: bool,
    /// Whether the destination is a dead-letter queue.
    pub dead_letter_queue: bool,
    /// Whether this dead-letter queue holds no failures, but messages that ActiveMQ's Java client
    /// rejected after a failover because it had already received them.
    pub suppressed_duplicates: bool,
    /// The number of open consumers.
    pub consumers: usize,
    /// The total size of the destination's messages in memory, in bytes.
    pub memory_used: u64,
    /// The number of sends currently blocked by producer flow control.
    pub blocked_sends: usize,
    /// Whether an operator has paused the queue.
    #[serde(default)]
    pub paused: bool,
    /// The time since the oldest pending message arrived, in seconds. Absent if there is no
    /// message.
    pub oldest_message_age_seconds: Option<u64>,
    /// The message counters.
    pub counts: Counts,
    /// The message rates, averaged over the last few seconds.
    pub rates: Rates,
    /// The reasons why messages are not flowing. The list is empty for a healthy destination.
    pub stalls: Vec<Stall>,
}

/// A reason why messages are not flowing, with an explanation for the operator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Stall {
    /// The kind of stall.
    pub reason: StallReason,
    /// A description of the condition and its usual remedy.
    pub detail: String,
}

/// The kind of a [`Stall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StallReason {
    /// Messages are waiting and there is no consumer.
    NoConsumer,
    /// Messages are waiting, but every eligible consumer has a full prefetch window.
    PrefetchFull,
    /// A failed message is waiting for its redelivery delay to end.
    RedeliveryDelay,
    /// The message at the head of the queue does not match the selector of any consumer.
    UnmatchedSelector,
    /// Producers are blocked because the memory limit, the queue length limit or the store limit
    /// has been reached.
    FlowControl,
    /// An operator has paused the queue.
    Paused,
    /// The next message belongs to a group whose consumer is busy, or whose earlier message awaits
    /// redelivery.
    BlockedGroup,
    /// A transaction has received messages, and has neither committed nor rolled back.
    OpenTransaction,
    /// A prepared XA branch has received messages, and awaits its transaction manager.
    PreparedBranch,
    /// Consumers have received messages and do not acknowledge them.
    Unacknowledged,
    /// A reason that this version of the API has no name for.
    #[serde(other)]
    Other,
}

impl StallReason {
    /// Returns the name of this stall reason as it appears in JSON and in metric labels.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoConsumer => "no_consumer",
            Self::PrefetchFull => "prefetch_full",
            Self::RedeliveryDelay => "redelivery_delay",
            Self::UnmatchedSelector => "unmatched_selector",
            Self::FlowControl => "flow_control",
            Self::Paused => "paused",
            Self::BlockedGroup => "blocked_group",
            Self::OpenTransaction => "open_transaction",
            Self::PreparedBranch => "prepared_branch",
            Self::Unacknowledged => "unacknowledged",
            Self::Other => "other",
        }
    }
}

/// The state of a durable subscription.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SubscriptionInfo {
    /// The client id of the subscriber.
    pub client_id: String,
    /// The subscription name.
    pub name: String,
    /// The user who can resume the subscription. Absent if the broker has no users, or if none of
    /// them owns it.
    pub owner: Option<String>,
    /// The topic name, without the `topic://` prefix.
    pub topic: String,
    /// The message selector.
    pub selector: Option<String>,
    /// Whether the subscription excludes messages published under its own client id.
    pub no_local: bool,
    /// Whether a consumer is attached.
    pub active: bool,
    /// The number of consumers. Only a shared subscription, whose client id is `@shared`, can have
    /// several.
    pub consumers: usize,
    /// The message counters.
    pub counts: Counts,
}

/// An open client connection.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ConnectionInfo {
    /// The broker-assigned id that identifies the connection in the admin API.
    pub id: u64,
    /// The connection id that the client chose. It is the prefix of the client's message ids.
    pub connection_id: String,
    /// The JMS client id.
    pub client_id: Option<String>,
    /// The authenticated user.
    pub user: Option<String>,
    /// The client's network address. An in-process client has no address.
    pub remote_address: Option<String>,
    /// The wire protocol, or `vm` for an in-process client.
    pub protocol: String,
    /// Whether the connection is encrypted.
    pub tls: bool,
    /// The time at which the connection was opened, in milliseconds since the Unix epoch.
    pub connected_at: u64,
    /// The number of sessions.
    pub sessions: usize,
    /// The number of producers.
    pub producers: usize,
    /// The number of consumers.
    pub consumers: usize,
    /// The number of messages that the client has sent, including those that were blocked or rolled
    /// back.
    pub sent: u64,
    /// The messages that the client has sent per second, over the last few seconds.
    pub send_rate: f64,
    /// The number of messages that the broker has dispatched to the client.
    pub dispatched: u64,
    /// The messages that the broker has dispatched to the client per second, over the last few
    /// seconds.
    pub dispatch_rate: f64,
}

/// What one client has sent to one destination.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ProducerInfo {
    /// The destination that the client has named, such as `queue://orders`.
    pub destination: String,
    /// The `id` of the connection. Absent for the sum of the closed connections with this user and
    /// address.
    pub connection: Option<u64>,
    /// The authenticated user.
    pub user: Option<String>,
    /// The client's IP address. An in-process client has no address.
    pub remote_address: Option<String>,
    /// The number of messages, including those that were blocked or rolled back.
    pub sent: u64,
    /// The messages per second, over the last few seconds.
    pub send_rate: f64,
}

/// A topic filter of an MQTT session.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FilterInfo {
    /// The client id of the session.
    pub client_id: String,
    /// The `id` of the session's connection. Absent while the client is offline.
    pub connection: Option<u64>,
    /// The filter as a JMS topic name, such as `sensors.*.temperature`.
    pub topic: String,
    /// The group of a shared subscription.
    pub group: Option<String>,
    /// Whether the filter collects messages while the client is offline.
    pub collects_offline: bool,
}

/// The retained message of a topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RetainedInfo {
    /// The JMS name of the topic, without the `topic://` prefix.
    pub topic: String,
    /// The user who has published the message.
    pub user: Option<String>,
    /// The size that counts towards the user's limit, in bytes.
    pub size: u64,
    /// When the message expires, in milliseconds since the Unix epoch.
    pub expiration: Option<u64>,
    /// The first 200 bytes of a text or bytes body. Absent if the caller may not read the topic, or
    /// if the message is only on disk.
    pub preview: Option<String>,
}

/// One quota of a user.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct QuotaInfo {
    /// The user. All anonymous clients are the user `anonymous`.
    pub user: String,
    /// The key of the quota in `[broker.quotas]`, such as `consumers`.
    pub resource: String,
    /// The amount in use.
    pub used: u64,
    /// The limit that applies to the user.
    pub limit: u64,
}

/// An open consumer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// The `id` of the consumer's connection.
    pub connection: u64,
    /// The authenticated user. Only monitors see it.
    pub user: Option<String>,
    /// The client's network address. Only monitors see it.
    pub remote_address: Option<String>,
    /// The consumer's id, which is unique within its connection.
    pub id: u64,
    /// The consumer's destination, such as `queue://orders`.
    pub destination: String,
    /// The name of the durable subscription, if the consumer uses a durable subscription.
    pub subscription: Option<String>,
    /// The message selector.
    pub selector: Option<String>,
    /// The size of the prefetch window, in messages. Absent for a pull consumer, which does not
    /// prefetch.
    pub prefetch: Option<u64>,
    /// The consumer's remaining credit: the number of additional messages that the broker may
    /// dispatch to it.
    pub credit: u64,
    /// The number of messages that have been dispatched but not acknowledged.
    pub unacknowledged: u64,
    /// The number of messages that have been dispatched since the consumer was opened.
    pub dispatched: u64,
}

/// The result of a health or readiness check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Health {
    /// Whether the check passed.
    pub ok: bool,
    /// `DOWN` if the check failed, `DEGRADED` if it passed despite `problems`, and otherwise `UP`.
    #[serde(default)]
    pub status: String,
    /// The conditions that need an operator's attention. `/api/v1/overview` has their details.
    #[serde(default)]
    pub problems: Vec<String>,
}

impl Health {
    pub(crate) fn new(ok: bool, problems: Vec<String>) -> Self {
        let status = match (ok, problems.is_empty()) {
            (false, _) => "DOWN",
            (true, false) => "DEGRADED",
            (true, true) => "UP",
        };
        Self {
            ok,
            status: status.to_owned(),
            problems,
        }
    }
}
