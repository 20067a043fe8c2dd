//! The keys of the broker's facts, which persist all state that is neither a message nor a
//! subscription.
//!
//! The component that owns a key also encodes its value. It writes [`FactKey::put`] or
//! [`FactKey::delete`] like any other store operation, and gets the value back from
//! `handlers/recovery.rs`. `docs/journal-format.md` lists the values.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_store::{Fact, SUBSCRIPTION_PREFIX, StoreOperation, SubscriptionName};
use corriere_core::Destination;

/// The key of a fact. Stores persist its text, so that must not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FactKey {
    Queue(Destination, QueueSetting),
    /// The renaming of a durable subscription, with its position among all of them.
    Rename(u64),
    /// The changed settings of the durable subscription with this stored name.
    Subscription(SubscriptionName),
    DuplicateId {
        destination: Destination,
        user: Box<str>,
        id: Arc<str>,
    },
    /// The retained message of a topic.
    Retained(Destination),
    Will(u64),
    Mailbox(u64, MailboxPart),
}

/// A persistent fact about a queue. Any of them recreates the queue after a restart, and all end
/// with the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueSetting {
    Paused,
    /// An operator has created the queue.
    Created,
    /// The queue consumes from a virtual topic. The value holds the selectors of a selector-aware
    /// queue.
    Virtual,
    /// The queue has received a message with a replace key, so it must read its messages' keys
    /// after a restart.
    Keyed,
}

impl QueueSetting {
    pub(crate) const ALL: [Self; 4] = [Self::Paused, Self::Created, Self::Virtual, Self::Keyed];

    fn name(self) -> &'static str {
        match self {
            Self::Paused => "paused",
            Self::Created => "created",
            Self::Virtual => "virtual",
            Self::Keyed => "keyed",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MailboxPart {
    Lifetime,
    Filter(u64),
    State(u32),
    /// The unfinished replay of retained messages to the filter with this id.
    Replay(u64),
}

impl fmt::Display for FactKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queue(queue, setting) => write!(f, "queue {} {}", setting.name(), queue.name()),
            Self::Rename(number) => write!(f, "rename {number}"),
            Self::Subscription(SubscriptionName { client_id, name }) => {
                let length = client_id.len();
                write!(f, "{SUBSCRIPTION_PREFIX}{length} {client_id}{name}")
            }
            Self::DuplicateId {
                destination,
                user,
                id,
            } => write!(f, "duplicate {destination}\n{user}\n{id}"),
            Self::Retained(topic) => write!(f, "retained {}", topic.name()),
            Self::Will(number) => write!(f, "will {number}"),
            Self::Mailbox(number, MailboxPart::Lifetime) => write!(f, "mailbox {number}"),
            Self::Mailbox(number, MailboxPart::Filter(id)) => write!(f, "filter {number} {id}"),
            Self::Mailbox(number, MailboxPart::State(key)) => write!(f, "state {number} {key}"),
            Self::Mailbox(number, MailboxPart::Replay(id)) => write!(f, "replay {number} {id}"),
        }
    }
}

impl FactKey {
    pub(crate) fn put(&self, value: impl Into<Bytes>) -> StoreOperation {
        StoreOperation::PutFact(Fact::new(self.to_string(), value))
    }

    pub(crate) fn delete(&self) -> StoreOperation {
        StoreOperation::DeleteFact(self.to_string().into())
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(' ')?;
        let (first, second) = rest.split_once(' ').unwrap_or((rest, ""));
        let number = || first.parse::<u64>().ok();
        Some(match kind {
            "queue" => {
                let setting = QueueSetting::ALL
                    .into_iter()
                    .find(|it| it.name() == first)?;
                Self::Queue(Destination::queue(second).ok()?, setting)
            }
            "rename" => Self::Rename(number()?),
            "subscription" => {
                let (client_id, name) = second.split_at_checked(first.parse().ok()?)?;
                Self::Subscription(SubscriptionName {
                    client_id: client_id.into(),
                    name: name.into(),
                })
            }
            "duplicate" => {
                let (destination, rest) = rest.split_once('\n')?;
                let (user, id) = rest.split_once('\n')?;
                Self::DuplicateId {
                    destination: destination.parse().ok()?,
                    user: user.into(),
                    id: id.into(),
                }
            }
            "retained" => Self::Retained(Destination::topic(rest).ok()?),
            "will" => Self::Will(number()?),
            "mailbox" => Self::Mailbox(number()?, MailboxPart::Lifetime),
            "filter" => Self::Mailbox(number()?, MailboxPart::Filter(second.parse().ok()?)),
            "state" => Self::Mailbox(number()?, MailboxPart::State(second.parse().ok()?)),
            "replay" => Self::Mailbox(number()?, MailboxPart::Replay(second.parse().ok()?)),
            _ => return None,
        })
    }
}

/// Builds the value of a fact from the fields that a `FieldReader` reads.
#[derive(Debug, Default)]
pub(crate) struct Fields(Vec<u8>);

impl Fields {
    pub(crate) fn bool(mut self, flag: bool) -> Self {
        self.0.push(flag.into());
        self
    }

    pub(crate) fn u64(mut self, number: u64) -> Self {
        self.0.extend(number.to_le_bytes());
        self
    }

    /// Adds a field that is much shorter than 4 GiB.
    pub(crate) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend((bytes.len() as u32).to_le_bytes());
        self.0.extend_from_slice(bytes);
        self
    }

    pub(crate) fn text(self, text: &str) -> Self {
        self.bytes(text.as_bytes())
    }

    pub(crate) fn option<T>(self, value: Option<T>, add: impl FnOnce(Self, T) -> Self) -> Self {
        match value {
            Some(value) => add(self.bool(true), value),
            None => self.bool(false),
        }
    }
}

impl From<Fields> for Bytes {
    fn from(fields: Fields) -> Self {
        fields.0.into_boxed_slice().into()
    }
}
