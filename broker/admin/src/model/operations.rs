//! Request and response types for reading, sending and removing messages.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{BodyData, MessageData, TypedValue};

/// A request to send messages in one transaction.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SendRequest {
    /// The messages to send. They must not set `id`, `destination`, `timestamp` or `expiration`,
    /// because the broker assigns these fields.
    pub messages: Vec<MessageData>,
    /// The lifetime of each message in milliseconds. Default: unlimited.
    pub time_to_live_ms: Option<u64>,
}

/// The response to a [`SendRequest`]. The broker responds only after it has durably stored the
/// persistent messages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SendResponse {
    /// The ids of the messages, in request order.
    pub ids: Vec<String>,
}

/// A request to receive messages. The messages are leased to the client, which must acknowledge
/// them before the lease expires.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReceiveRequest {
    /// The message selector. Default: all messages.
    pub selector: Option<String>,
    /// The maximum number of messages to receive, from 1 to 1,000. Default: 1.
    pub limit: Option<u64>,
    /// The time to wait for the first message in milliseconds, at most 60,000. Default: 0.
    pub timeout_ms: Option<u64>,
    /// The lease duration in milliseconds: how long the client has to acknowledge the messages.
    /// Maximum: 600,000. Default: 30,000.
    pub lease_ms: Option<u64>,
}

/// The response to a [`ReceiveRequest`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ReceiveResponse {
    /// The lease id, which the client uses to acknowledge the messages. Absent if no messages were
    /// received. If the lease expires before it is acknowledged, the broker redelivers the
    /// messages.
    pub lease: Option<String>,
    /// The received messages.
    pub messages: Vec<MessageData>,
}

/// The query parameters for browsing a queue or durable subscription.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct BrowseQuery {
    /// The message selector. Default: all messages.
    pub selector: Option<String>,
    /// Restricts the results to dead letters with this failure cause. Use a `cause` value returned
    /// by `/queues/{name}/causes`.
    pub cause: Option<String>,
    /// The maximum number of messages per page, from 1 to 1,000. Default: 50.
    pub limit: Option<u64>,
    /// The pagination cursor, taken from the `next` field of the previous page. Default: the start
    /// of the queue.
    pub cursor: Option<String>,
}

/// The query parameters for exporting some messages of a queue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct SelectionQuery {
    /// The message selector. Default: all messages.
    pub selector: Option<String>,
    /// Restricts the export to dead letters with this failure cause.
    pub cause: Option<String>,
    /// Restricts the export to the browsed message that has this `entry`.
    pub entry: Option<String>,
}

/// A page of pending messages, in delivery order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BrowsePage {
    /// The messages on this page. A page can be short or empty even if more pages follow, because
    /// each request scans only a limited part of the queue.
    pub messages: Vec<BrowsedMessage>,
    /// The number of messages that were skipped because the store could not read them.
    pub unreadable: u64,
    /// The cursor of the next page. The last page has no cursor.
    pub next: Option<String>,
}

/// A pending message and its delivery state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BrowsedMessage {
    /// The name of this message's entry in its queue. Unlike a message id, an entry always selects
    /// one message. It is valid until the message leaves the queue or the broker restarts.
    #[serde(default)]
    pub entry: String,
    /// The delivery state.
    pub state: MessageState,
    /// The number of failed delivery attempts in the current queue.
    pub failed_deliveries: u32,
    /// The approximate size of the body, in bytes.
    pub size: usize,
    /// The message.
    pub message: MessageData,
}

/// The delivery state of a pending message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MessageState {
    /// The message is available to consumers.
    Ready,
    /// The message has been dispatched but not acknowledged.
    InFlight,
    /// The message is awaiting its scheduled time, redelivery or dead-lettering.
    Delayed,
    /// The message is withheld from consumers until an operator intervenes.
    Parked,
}

/// Selects the messages to purge, move or retry. A message must match every field that is set. An
/// empty filter (`{}`) selects all messages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MessageFilter {
    /// A message selector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Selects only these messages. Use the `entry` of a browsed message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entries: Option<Vec<String>>,
    /// Selects one message for each of these values of `id` or `send_id`. If more messages match, a
    /// copy takes the oldest ones. Any other operation then fails with HTTP 409, and lists the
    /// candidates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ids: Option<Vec<String>>,
    /// Selects only dead letters with this failure cause. Use a `cause` value returned by
    /// `/queues/{name}/causes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The maximum number of messages to select, counted from the head of the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
}

/// A request to move or copy messages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MoveRequest {
    /// The target queue or topic.
    pub to: String,
    /// Whether to copy the messages instead of moving them. Default: `false`.
    #[serde(default)]
    pub copy: bool,
    /// The messages to move. Default: all messages.
    #[serde(default)]
    pub filter: MessageFilter,
}

/// A request to change one dead letter and retry it. The message keeps its id and its other
/// headers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EditRequest {
    /// The `entry` of the dead letter. A request needs this field or `id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entry: Option<String>,
    /// The `id` or the `send_id` of the dead letter. If several messages have it, the request fails
    /// with HTTP 409.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The new body. Default: the body is unchanged.
    pub body: Option<BodyData>,
    /// The properties to add or replace.
    #[serde(default)]
    pub set_properties: BTreeMap<String, TypedValue>,
    /// The names of the properties to remove.
    #[serde(default)]
    pub remove_properties: Vec<String>,
}

/// The outcome of a purge, move or retry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct OperationResult {
    /// The number of messages that matched the filter.
    pub matched: u64,
    /// The number of messages that were purged, moved, copied or retried.
    pub done: u64,
    /// The number of messages that were skipped because they were in flight or already removed.
    pub skipped: u64,
    /// The number of messages that stayed in the source queue because they could not be routed.
    /// Either a dead letter had no original destination, or the target topic had no subscribers.
    pub without_destination: u64,
    /// The number of messages that stayed in the source queue because the broker's store or memory
    /// was full.
    pub rejected_full: u64,
    /// The number of dead letters that were not retried because the user may not write to their
    /// original destination.
    pub denied: u64,
    /// The number of messages that the store could not read.
    pub unreadable: u64,
    /// The dead letter that an edit has replaced. The broker keeps no copy of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original: Option<MessageData>,
}

/// The messages of a dead-letter queue, grouped by failure cause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DeadLetterSummary {
    /// One group of dead letters per failure cause, sorted by descending message count.
    pub groups: Vec<DeadLetterGroup>,
    /// The number of messages scanned to build this summary, starting at the head of the queue.
    pub examined: u64,
    /// Whether the summary covers the whole queue.
    pub complete: bool,
}

/// A group of dead letters with the same failure cause. Numbers and ids are ignored when causes are
/// compared.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DeadLetterGroup {
    /// The failure cause, in which `#` replaces each number or id.
    pub cause: String,
    /// The number of dead letters in this group.
    pub count: u64,
    /// The destinations from which the messages were dead-lettered.
    pub origins: Vec<String>,
    /// The topic subscriptions in which the messages failed.
    #[serde(default)]
    pub subscriptions: Vec<String>,
    /// The listeners that failed to process the messages.
    pub listeners: Vec<String>,
    /// The time at which the group's newest message was dead-lettered, in milliseconds since the
    /// Unix epoch.
    pub last_failure: Option<u64>,
}

/// A request to assign a durable subscription to a user.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AssignRequest {
    /// The new owner.
    pub user: String,
    /// The user who created the subscription, whose prefix is removed. Default: none, for a
    /// subscription that was created before the broker had users.
    pub previous_user: Option<String>,
}

/// The new identity of an assigned subscription.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct AssignResponse {
    /// The client id under which the subscription is now listed.
    pub client_id: String,
    /// The name under which the subscription is now listed.
    pub name: String,
}
