//! The export format: newline-delimited JSON with one [`Record`] per line.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::MessageData;

/// The version of the export format.
pub const EXPORT_VERSION: u32 = 1;

/// One line of an export.
///
/// An export starts with a `header` record and ends with an `end` record. Each `message` record
/// belongs to the nearest preceding `queue`, `subscription` or `scheduled` record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Record {
    /// The first record of an export, which identifies the format version and the source broker.
    Header {
        /// The version of the format.
        version: u32,
        /// The name of the exporting broker.
        broker: String,
        /// The time at which the export started, in milliseconds since the Unix epoch.
        time: u64,
    },
    /// Warns that the broker had state that only a backup can copy. The export has neither it nor
    /// its messages.
    Omitted {
        /// The number of prepared branches in the whole broker when the export started.
        prepared_branches: u64,
        /// The number of persistent MQTT sessions and of MQTT shared subscriptions.
        #[serde(default)]
        mqtt_subscriptions: u64,
    },
    /// The message that a topic retains. An import does not publish it, and skips it if the topic
    /// already retains one.
    Retained {
        /// The topic name, without the `topic://` prefix.
        topic: String,
        /// The message.
        message: Box<MessageData>,
    },
    /// Declares a queue. The `message` records that follow belong to this queue.
    Queue {
        /// The queue name.
        name: String,
        /// Whether an import pauses the queue. It never resumes one.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        paused: bool,
    },
    /// Declares a durable subscription. The `message` records that follow belong to this
    /// subscription.
    Subscription(SubscriptionDefinition),
    /// Declares that the `message` records that follow are scheduled for a destination.
    Scheduled {
        /// The destination, such as `queue://reminders`.
        destination: String,
    },
    /// A pending message.
    Message(Box<MessageData>),
    /// A message that is skipped if the same queue, subscription or schedule has imported its
    /// `duplicate_id` within `broker.duplicate_id_window`. An export has no such records.
    Transfer {
        /// The id that a repeated transfer of this message has too, with 1 to 512 bytes.
        duplicate_id: String,
        /// The message.
        message: Box<MessageData>,
    },
    /// Reports messages that the export lacks because the store cannot read them. An import skips
    /// this record.
    Unreadable {
        /// The queue, subscription or topic that holds the messages.
        source: String,
        /// The number of messages.
        messages: u64,
        /// Where the damage is.
        reason: String,
    },
    /// The last record. An export without this record is incomplete.
    End {
        /// The number of `message`, `retained` and `transfer` records in the export.
        messages: u64,
    },
}

/// The settings from which an import recreates a durable subscription.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionDefinition {
    /// The client id of the subscriber.
    pub client_id: String,
    /// The subscription name.
    pub name: String,
    /// The topic name, without the `topic://` prefix.
    pub topic: String,
    /// The message selector.
    pub selector: Option<String>,
    /// Whether the subscription excludes messages published under its own client id.
    pub no_local: bool,
}

/// A query parameter that restricts a request to one destination.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct DestinationQuery {
    /// The queue or topic, such as `orders` or `topic://prices`. Default: the whole broker.
    pub destination: Option<String>,
}

/// The outcome of a successful import.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportResult {
    /// The number of queues in the import.
    pub queues: u64,
    /// The number of durable subscriptions in the import.
    pub subscriptions: u64,
    /// The number of imported messages.
    pub messages: u64,
}
