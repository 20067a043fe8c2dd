//! Mailboxes: the broker's side of a client session in protocols such as MQTT.
//!
//! A *mailbox* is one ordered topic subscription whose filters can change. It belongs to a client
//! id, and can outlive its connection. The broker stores it together with a small map of protocol
//! state, and with a *will*: a message to publish when the connection is lost.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::destination::Destination;
use crate::id::{SessionId, SubscriptionId};
use crate::message::Message;

/// The start of the reserved topic name under which the broker lists a mailbox.
pub const MAILBOX_TOPIC_PREFIX: &str = "$corriere.mailbox.";

/// Name of the `int` property that holds a key to add to a mailbox's state.
///
/// The broker adds the key and stores the message in one atomic write. The property applies only to
/// a persistent message that is sent outside a transaction, by a connection with a durable mailbox.
pub const MAILBOX_STATE_KEY: &str = "mailboxStateKey";

/// A request that concerns the connection's mailbox. It completes when its changes are durable.
#[derive(Clone, Debug)]
pub enum MailboxCommand {
    /// Opens the mailbox and its consumer.
    ///
    /// Completes with [`Confirmation::Resumed`](super::Confirmation::Resumed) if the mailbox
    /// existed. The caller must then bind or unbind each of the mailbox's existing filters, so that
    /// the client's permission for each filter is checked.
    ///
    /// Once the mailbox is open, the topics that the connection publishes to no longer count
    /// towards the user's quota. Instead, the broker keeps only a limited number of such topics.
    Open(OpenMailbox),
    /// Adds a filter, or replaces the filter with the same topic and group.
    Bind {
        /// The filter.
        filter: MailboxFilter,
        /// Whether to add the matching messages that were published with
        /// [`RETAIN`](crate::message::RETAIN).
        ///
        /// These messages can arrive after the command has completed. A durable mailbox gets the
        /// persistent retained messages even if the broker restarts.
        replays_retained: bool,
        /// The id and the prefetch of a consumer to open on the filter's group.
        consumer: Option<(SubscriptionId, u32)>,
    },
    /// Removes a filter, if it exists.
    ///
    /// The mailbox keeps the messages that it has already received. The caller must close its
    /// consumer of `group`.
    Unbind {
        /// See [`MailboxFilter::topic`].
        topic: Destination,
        /// See [`MailboxFilter::group`].
        group: Option<Arc<str>>,
    },
    /// Changes an entry in the state of a durable mailbox.
    Put {
        /// The key of the entry.
        key: u32,
        /// The new value, or `None` to remove the entry.
        value: Option<Bytes>,
        /// The number of a delivery from the mailbox to acknowledge in the same atomic write.
        acknowledges: Option<u64>,
    },
    /// Changes what happens when the connection ends.
    Leave {
        /// The new [`OpenMailbox::expiry`], if it changes. It has no effect on a mailbox that is
        /// not durable.
        expiry: Option<Duration>,
        /// Whether the will is still to be published.
        keeps_will: bool,
    },
}

/// The parameters of [`MailboxCommand::Open`].
#[derive(Clone, Debug)]
pub struct OpenMailbox {
    /// The name of the durable subscription, which is scoped to the connection's client id.
    pub name: Arc<str>,
    /// The id of the mailbox's consumer.
    pub subscription: SubscriptionId,
    /// The session that owns the consumer.
    pub session: SessionId,
    /// The maximum number of unsettled deliveries.
    pub prefetch: u32,
    /// Whether to continue with an existing mailbox. Otherwise that mailbox is deleted.
    pub resumes: bool,
    /// How long the mailbox outlives its connection. A new mailbox is *durable* unless this is
    /// zero.
    pub expiry: Duration,
    /// The message to publish after the connection has ended. Its time to live starts when it is
    /// published.
    pub will: Option<Arc<Message>>,
    /// The delay before the will is published.
    ///
    /// If the mailbox ends earlier, the delay ends with it. Resuming the mailbox during the delay
    /// cancels the will.
    pub will_delay: Duration,
}

/// A topic filter that selects messages for a mailbox. If a message matches several filters that
/// have no `group`, the mailbox receives the message only once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MailboxFilter {
    /// A topic, which may have wildcards.
    pub topic: Destination,
    /// If set, the messages go to a shared subscription instead of the mailbox.
    ///
    /// That subscription exists while any mailbox of the same user has a filter with this group and
    /// topic.
    pub group: Option<Arc<str>>,
    /// Whether the filter collects persistent messages while the mailbox has no connection.
    pub collects_offline: bool,
    /// The protocol's own settings, which the broker only stores.
    pub options: u64,
}

/// What a resumed mailbox remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MailboxContents {
    /// The filters.
    pub filters: Vec<MailboxFilter>,
    /// The entries of the state, in order of their keys. An entry from [`MAILBOX_STATE_KEY`] has an
    /// empty value.
    pub state: Vec<(u32, Bytes)>,
}
