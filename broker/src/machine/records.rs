//! A persistent map for the state that belongs to no queue: retained messages, wills and mailboxes.
//!
//! Each change appends a *record*, a message in an internal queue that exists only in the store. A deletion appends an
//! empty record, because a removal alone is not fsynced. Once a record is stored, the record that it replaces is
//! removed. A rejected write therefore changes nothing, and recovery takes the last record of each key.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use corriere_core::{Body, DeliveryMode, Destination, Message, MessageId, Value};
use corriere_store::{Addressee, EnqueueReason, StoreOperation, StoredId};

use super::io::Input;
use crate::internal::RECORD_QUEUE;

const KEY: &str = "$corriere.key";
const DESTINATION: &str = "$corriere.destination";
const NON_PERSISTENT: &str = "$corriere.nonPersistent";
const DELETED: &str = "$corriere.deleted";

/// The key of a record. Stores persist its text, so that must not change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RecordKey {
    /// The retained message of the topic with this name.
    Retained(Arc<str>),
    Will(u64),
    Mailbox(u64, MailboxPart),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MailboxPart {
    Lifetime,
    Filter(u64),
    State(u32),
    /// The unfinished replay of retained messages to the filter with this id.
    Replay(u64),
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retained(topic) => write!(f, "retained {topic}"),
            Self::Will(number) => write!(f, "will {number}"),
            Self::Mailbox(number, MailboxPart::Lifetime) => write!(f, "mailbox {number}"),
            Self::Mailbox(number, MailboxPart::Filter(id)) => write!(f, "filter {number} {id}"),
            Self::Mailbox(number, MailboxPart::State(key)) => write!(f, "state {number} {key}"),
            Self::Mailbox(number, MailboxPart::Replay(id)) => write!(f, "replay {number} {id}"),
        }
    }
}

impl RecordKey {
    fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(' ')?;
        let (number, detail) = rest.split_once(' ').unwrap_or((rest, ""));
        let part = match kind {
            "retained" => return Some(Self::Retained(rest.into())),
            "will" => return Some(Self::Will(number.parse().ok()?)),
            "mailbox" => MailboxPart::Lifetime,
            "filter" => MailboxPart::Filter(detail.parse().ok()?),
            "state" => MailboxPart::State(detail.parse().ok()?),
            "replay" => MailboxPart::Replay(detail.parse().ok()?),
            _ => return None,
        };
        Some(Self::Mailbox(number.parse().ok()?, part))
    }
}

/// One change of the map.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) key: RecordKey,
    pub(crate) stored: StoredId,
    /// `None` for a deletion.
    pub(crate) value: Option<Message>,
}

impl Record {
    /// Returns the operation that appends the record. A full store accepts it, as it does a dead letter.
    pub(crate) fn to_operation(&self) -> Option<StoreOperation> {
        let queue = Destination::queue(RECORD_QUEUE).ok()?;
        let mut message = self.value.clone().unwrap_or_else(|| Message::new(Body::Empty));
        let headers = message.headers_mut();
        let destination = headers.destination.replace(queue.clone()).map(|it| it.to_string());
        let mode = std::mem::replace(&mut headers.delivery_mode, DeliveryMode::Persistent);
        if headers.message_id.is_none() {
            headers.message_id = Some(MessageId { producer: RECORD_QUEUE.into(), sequence: self.stored.0 });
        }
        let properties = message.properties_mut_unchecked();
        properties.set_unchecked(KEY, self.key.to_string().into());
        properties.set_unchecked(DESTINATION, destination.unwrap_or_default().into());
        properties.set_unchecked(NON_PERSISTENT, Value::Boolean(mode == DeliveryMode::NonPersistent));
        properties.set_unchecked(DELETED, Value::Boolean(self.value.is_none()));
        Some(StoreOperation::Append {
            stored: self.stored,
            recipients: [Addressee::queue(queue)].into(),
            reason: EnqueueReason::MovedIn,
            message: Arc::new(message),
            delivery_time: None,
            transaction: None,
        })
    }

    /// The inverse of [`Self::to_operation`].
    pub(crate) fn recovered(stored: StoredId, mut message: Message) -> Option<Self> {
        let properties = message.properties_mut_unchecked();
        let key = RecordKey::parse(properties.remove(KEY)?.as_str()?)?;
        let destination: Option<Destination> = properties.remove(DESTINATION)?.as_str()?.parse().ok();
        let is_non_persistent = properties.remove(NON_PERSISTENT)? == Value::Boolean(true);
        if properties.remove(DELETED)? == Value::Boolean(true) {
            return Some(Self { key, stored, value: None });
        }
        message.headers_mut().destination = destination;
        if is_non_persistent {
            message.headers_mut().delivery_mode = DeliveryMode::NonPersistent;
        }
        Some(Self { key, stored, value: Some(message) })
    }
}

/// What has accumulated while the records are being read after a restart.
#[derive(Debug, Default)]
pub(crate) struct Loading {
    /// The records so far, oldest first.
    pub(crate) records: Vec<Record>,
    /// The inputs that wait, because routing is incomplete without the filters of the mailboxes.
    pub(crate) inputs: Vec<Input>,
}

/// The stored record of each key. The components that own the keys hold the values.
#[derive(Debug, Default)]
pub(crate) struct Records {
    stored: BTreeMap<RecordKey, StoredId>,
    write_count: u64,
    loading: Option<Loading>,
}

impl Records {
    /// Returns the number of records that were submitted since the start.
    pub(crate) fn write_count(&self) -> u64 {
        self.write_count
    }

    pub(crate) fn count_write(&mut self) {
        self.write_count += 1;
    }

    /// Makes `stored` the record of `key`, and returns the record that it replaces.
    pub(crate) fn insert(&mut self, key: RecordKey, stored: StoredId) -> Option<StoredId> {
        self.stored.insert(key, stored)
    }

    pub(crate) fn contains(&self, key: &RecordKey) -> bool {
        self.stored.contains_key(key)
    }

    pub(crate) fn remove(&mut self, key: &RecordKey) -> Option<StoredId> {
        self.stored.remove(key)
    }

    pub(crate) fn remove_mailbox(&mut self, number: u64) -> Vec<StoredId> {
        let first_key = |number| RecordKey::Mailbox(number, MailboxPart::Lifetime);
        let removed = self.stored.extract_if(first_key(number)..first_key(number + 1), |_, _| true);
        removed.map(|(_, stored)| stored).collect()
    }

    pub(crate) fn begin_loading(&mut self) {
        self.loading = Some(Loading::default());
    }

    pub(crate) fn loading(&mut self) -> Option<&mut Loading> {
        self.loading.as_mut()
    }

    pub(crate) fn end_loading(&mut self) -> Option<Loading> {
        self.loading.take()
    }
}
