//! Mailboxes, their groups and their wills. [`MailboxCommand`](corriere_core::provider::MailboxCommand) describes
//! what clients see.
//!
//! A mailbox is the only subscription of a private topic, and each filter is a binding that forwards to that topic.
//! The topic's name is a wildcard, so the broker treats it like the topic of any wildcard subscription: messages keep
//! their `JMSDestination`, and the topic ends with its subscription. Everything else is stored in `records`.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use corriere_core::collections::LookupMap;
use corriere_core::provider::{MAILBOX_TOPIC_PREFIX, MailboxContents, MailboxFilter};
use corriere_core::quota::Charge;
use corriere_core::time::Moment;
use corriere_core::{Body, Destination, Message, SessionId, SubscriptionId, Timestamp, Value};
use corriere_store::StoredId;
use hashlink::DefaultHashBuilder;

use super::cache::RoutedMessage;
use super::destinations::Replay;
use super::footprint;
use super::ids::{ConnectionKey, QueueKey, Target};

/// The part of a shared subscription's name that marks it as a group of mailboxes.
pub(crate) const GROUP_MARKER: &str = "$corriere.group.";

/// The size of an entry of the state without its value, including its key in `records`.
const STATE_ENTRY_BYTES: usize = 192;

/// The topic and the group of a filter.
pub(crate) type FilterKey = (Destination, Option<Arc<str>>);

#[derive(Debug)]
pub(crate) struct Filter {
    pub(crate) id: u64,
    pub(crate) settings: MailboxFilter,
    /// The name of the group's shared subscription.
    pub(crate) shared: Option<Arc<str>>,
}

impl Filter {
    pub(crate) fn to_record(&self) -> Message {
        let mut record = Message::new(Body::Empty);
        record.headers_mut().destination = Some(self.settings.topic.clone());
        let properties = record.properties_mut_unchecked();
        properties.set_unchecked("offline", Value::Boolean(self.settings.collects_offline));
        properties.set_unchecked("options", Value::Long(self.settings.options.cast_signed()));
        if let (Some(group), Some(shared)) = (&self.settings.group, &self.shared) {
            properties.set_unchecked("group", Value::String(Arc::clone(group)));
            properties.set_unchecked("shared", Value::String(Arc::clone(shared)));
        }
        record
    }

    pub(crate) fn recovered(id: u64, record: &Message) -> Option<Self> {
        let text = |name: &str| record.properties().get(name).and_then(Value::as_str).map(Arc::<str>::from);
        let settings = MailboxFilter {
            topic: record.headers().destination.clone()?,
            group: text("group"),
            collects_offline: record.property::<bool>("offline").ok()??,
            options: number_in(record, "options")?,
        };
        Some(Self { id, settings, shared: text("shared") })
    }

    /// Returns the id under which advisories report the filter as a consumer. It is above the ids of real consumers.
    pub(crate) fn consumer_id(&self) -> SubscriptionId {
        SubscriptionId((1 << 32) + self.id)
    }

    /// Returns the name under which bridges know the filter as a durable subscription, if it is one.
    pub(crate) fn durable_name(&self) -> Option<Arc<str>> {
        if !self.settings.collects_offline || self.shared.is_some() {
            return None;
        }
        Some(format!("mailbox:{}", self.settings.topic.name()).into())
    }
}

impl Replay {
    pub(crate) fn to_record(&self) -> Message {
        let mut record = Message::new(Body::Empty);
        record.headers_mut().destination = Some(self.filter.clone());
        set_number(&mut record, "lastId", self.last_id.0);
        if let Some(after) = &self.after {
            record.properties_mut_unchecked().set_unchecked("after", Value::String(Arc::clone(after)));
        }
        record
    }

    pub(crate) fn recovered(record: &Message) -> Option<Self> {
        Some(Self {
            filter: record.headers().destination.clone()?,
            after: record.properties().get("after").and_then(Value::as_str).map(Arc::<str>::from),
            last_id: StoredId(number_in(record, "lastId")?),
            is_stored: true,
        })
    }
}

/// A batch of a replay that is being written to the store.
#[derive(Debug)]
pub(crate) struct ReplayWrite {
    pub(crate) mailbox: u64,
    pub(crate) queue: QueueKey,
    pub(crate) filter_id: u64,
    /// The copies and the names of their topics.
    pub(crate) copies: Vec<(Arc<str>, RoutedMessage)>,
    /// The replay before and after the batch.
    pub(crate) start: Replay,
    pub(crate) rest: Option<Replay>,
}

#[derive(Debug)]
pub(crate) struct Mailbox {
    pub(crate) topic: Destination,
    pub(crate) queue: QueueKey,
    pub(crate) is_durable: bool,
    pub(crate) connection: Option<ConnectionKey>,
    /// How long the mailbox outlives its connection, in milliseconds. `u64::MAX` is forever.
    pub(crate) expiry_millis: u64,
    /// When the last connection ended. `None` while there is a connection.
    pub(crate) offline_since: Option<Timestamp>,
    /// The will of the last connection, while it waits for its delay.
    pub(crate) will: Option<u64>,
    /// The ids of the filters that have not received all of their retained messages yet, and when that continues.
    pub(crate) replays: BTreeMap<u64, Replay>,
    pub(crate) replay_due: Option<Timestamp>,
    /// The replays that have left `replays` for a [`ReplayWrite`]. [`Replay::last_id`] tells those of one filter apart.
    pub(crate) writing_replays: LookupMap<u64, StoredId>,
    /// The filters are boxed because most mailboxes have few, and a map allocates room for eleven.
    filters: BTreeMap<FilterKey, Box<Filter>>,
    /// The entries that have been stored.
    state: BTreeMap<u32, Bytes>,
    /// The size of the filters and the state.
    bytes: usize,
    charge: Option<Charge>,
}

impl Mailbox {
    pub(crate) fn new(topic: Destination, queue: QueueKey, is_durable: bool) -> Self {
        Self {
            topic,
            queue,
            is_durable,
            connection: None,
            expiry_millis: 0,
            offline_since: None,
            will: None,
            replays: BTreeMap::new(),
            replay_due: None,
            writing_replays: LookupMap::new(),
            filters: BTreeMap::new(),
            state: BTreeMap::new(),
            bytes: 0,
            charge: None,
        }
    }

    pub(crate) fn expires_at(&self) -> Option<Timestamp> {
        self.offline_since?.0.checked_add(self.expiry_millis).map(Timestamp)
    }

    pub(crate) fn lifetime_record(&self, now: Moment) -> Message {
        let mut record = Message::new(Body::Empty);
        set_number(&mut record, "expiry", self.expiry_millis);
        if let Some(since) = self.offline_since {
            set_number(&mut record, "offlineSince", now.to_wall(since).0);
        }
        record
    }

    /// Applies a [`Self::lifetime_record`]. A connection that was open at a crash has ended `now`.
    pub(crate) fn recover_lifetime(&mut self, record: &Message, now: Moment) {
        self.expiry_millis = number_in(record, "expiry").unwrap_or(u64::MAX);
        let since = number_in(record, "offlineSince").map_or(now.wall(), Timestamp);
        self.offline_since = Some(now.to_steady(since));
    }

    pub(crate) fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.filters.values().map(Box::as_ref)
    }

    pub(crate) fn filter_count(&self) -> usize {
        self.filters.len()
    }

    pub(crate) fn filter(&self, key: &FilterKey) -> Option<&Filter> {
        self.filters.get(key).map(Box::as_ref)
    }

    pub(crate) fn insert_filter(&mut self, filter: Filter) {
        let (key, bytes) = (key_of(&filter.settings), footprint::of_filter(&filter.settings));
        if self.filters.insert(key, Box::new(filter)).is_none() {
            self.resize(bytes, 0);
        }
    }

    pub(crate) fn remove_filter(&mut self, key: &FilterKey) -> Option<Filter> {
        let filter = self.filters.remove(key)?;
        self.resize(0, footprint::of_filter(&filter.settings));
        Some(*filter)
    }

    /// Ends the replay to the filter `id`, if there is one. Returns whether it has a record.
    pub(crate) fn cancel_replay(&mut self, id: u64) -> bool {
        let is_stored = self.replays.remove(&id).is_some_and(|replay| replay.is_stored);
        self.writing_replays.remove(&id).is_some() || is_stored
    }

    /// Applies a stored record of the state. `None` is a deletion.
    pub(crate) fn set_state(&mut self, key: u32, record: Option<&Message>) {
        let value = record.map(|record| match record.body() {
            Body::Bytes(body) => Bytes::copy_from_slice(body.as_bytes()),
            _ => Bytes::new(),
        });
        let added = value.as_ref().map_or(0, |value| STATE_ENTRY_BYTES + value.len());
        let previous = match value {
            Some(value) => self.state.insert(key, value),
            None => self.state.remove(&key),
        };
        self.resize(added, previous.map_or(0, |value| STATE_ENTRY_BYTES + value.len()));
    }

    pub(crate) fn contents(&self) -> MailboxContents {
        MailboxContents {
            filters: self.filters().map(|filter| filter.settings.clone()).collect(),
            state: self.state.iter().map(|(key, value)| (*key, value.clone())).collect(),
        }
    }

    pub(crate) fn set_charge(&mut self, charge: Option<Charge>) {
        self.charge = charge;
        self.resize(0, 0);
    }

    /// Returns how much the charge would grow with `bytes` more. The subscription itself pays for a small mailbox.
    pub(crate) fn additional_weight(&self, bytes: usize) -> u64 {
        footprint::weight(self.bytes + bytes) - footprint::weight(self.bytes)
    }

    /// Like [`Self::additional_weight`], for a new entry from `MAILBOX_STATE_KEY`.
    pub(crate) fn state_entry_weight(&self) -> u64 {
        self.additional_weight(STATE_ENTRY_BYTES)
    }

    fn resize(&mut self, added: usize, removed: usize) {
        self.bytes = self.bytes + added - removed;
        if let Some(charge) = &mut self.charge {
            charge.set(footprint::weight(self.bytes) - 1);
        }
    }
}

/// A connection that has opened a mailbox. It can outlast the mailbox.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attachment {
    pub(crate) mailbox: u64,
    pub(crate) session: SessionId,
    pub(crate) subscription: SubscriptionId,
    pub(crate) will: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Will {
    /// The message, with the user who needs the permission to send it as its schedule owner.
    pub(crate) message: Message,
    pub(crate) mailbox: u64,
    pub(crate) delay_millis: u64,
    /// `None` while the connection is open.
    pub(crate) due: Option<Timestamp>,
    pub(crate) charge: Option<Charge>,
}

impl Will {
    const MAILBOX: &str = "$corriere.mailbox";
    const DELAY: &str = "$corriere.delay";

    pub(crate) fn to_record(&self) -> Message {
        let mut record = self.message.clone();
        set_number(&mut record, Self::MAILBOX, self.mailbox);
        set_number(&mut record, Self::DELAY, self.delay_millis);
        record
    }

    pub(crate) fn recovered(record: &Message) -> Option<Self> {
        let (mailbox, delay_millis) = (number_in(record, Self::MAILBOX)?, number_in(record, Self::DELAY)?);
        let mut message = record.clone();
        message.properties_mut_unchecked().remove(Self::MAILBOX);
        message.properties_mut_unchecked().remove(Self::DELAY);
        Some(Self { message, mailbox, delay_millis, due: None, charge: None })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Mailboxes {
    mailboxes: HashMap<u64, Box<Mailbox>, DefaultHashBuilder>,
    attachments: HashMap<ConnectionKey, Attachment, DefaultHashBuilder>,
    wills: HashMap<u64, Box<Will>, DefaultHashBuilder>,
    /// The number of filters that refer to each group's shared subscription.
    members: LookupMap<Arc<str>, usize>,
    /// The shared subscriptions that have lost their last member, and are deleted once they are settled.
    abandoned: BTreeSet<Arc<str>>,
    /// The topics that exist only because a connection with a mailbox has published to them, oldest first.
    transient_topics: VecDeque<Target>,
    /// The last number of a mailbox, filter or will.
    last_number: u64,
}

impl Mailboxes {
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Keeps a recovered number from being assigned again.
    pub(crate) fn reserve_number(&mut self, number: u64) {
        self.last_number = self.last_number.max(number);
    }

    pub(crate) fn insert(&mut self, number: u64, mailbox: Mailbox) {
        self.mailboxes.insert(number, Box::new(mailbox));
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Mailbox> {
        self.mailboxes.get(&number).map(Box::as_ref)
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut Mailbox> {
        self.mailboxes.get_mut(&number).map(Box::as_mut)
    }

    /// Returns the mailbox whose private topic is `topic`.
    pub(crate) fn find(&self, topic: &Destination) -> Option<&Mailbox> {
        self.get(number_of(topic)?)
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<Mailbox> {
        self.mailboxes.remove(&number).map(|mailbox| *mailbox)
    }

    /// Returns the numbers of all mailboxes in ascending order.
    pub(crate) fn numbers(&self) -> BTreeSet<u64> {
        self.mailboxes.keys().copied().collect()
    }

    pub(crate) fn attach(&mut self, connection: ConnectionKey, attachment: Attachment) {
        self.attachments.insert(connection, attachment);
    }

    pub(crate) fn attachment(&self, connection: ConnectionKey) -> Option<Attachment> {
        self.attachments.get(&connection).copied()
    }

    pub(crate) fn detach(&mut self, connection: ConnectionKey) -> Option<Attachment> {
        self.attachments.remove(&connection)
    }

    pub(crate) fn insert_will(&mut self, number: u64, will: Will) {
        self.wills.insert(number, Box::new(will));
    }

    pub(crate) fn will(&mut self, number: u64) -> Option<&mut Will> {
        self.wills.get_mut(&number).map(Box::as_mut)
    }

    pub(crate) fn remove_will(&mut self, number: u64) {
        self.wills.remove(&number);
    }

    /// Returns the numbers of all wills in ascending order.
    pub(crate) fn will_numbers(&self) -> BTreeSet<u64> {
        self.wills.keys().copied().collect()
    }

    pub(crate) fn join_group(&mut self, shared: &Arc<str>) {
        *self.members.entry(Arc::clone(shared)).or_default() += 1;
        self.abandoned.remove(shared);
    }

    /// Returns `true` if the group has no member left.
    pub(crate) fn leave_group(&mut self, shared: &Arc<str>) -> bool {
        if let Some(count @ 2..) = self.members.remove(shared) {
            self.members.insert(Arc::clone(shared), count - 1);
            return false;
        }
        self.abandoned.insert(Arc::clone(shared));
        true
    }

    pub(crate) fn abandoned_groups(&mut self) -> &mut BTreeSet<Arc<str>> {
        &mut self.abandoned
    }

    pub(crate) fn transient_topics(&mut self) -> &mut VecDeque<Target> {
        &mut self.transient_topics
    }
}

pub(crate) fn key_of(filter: &MailboxFilter) -> FilterKey {
    (filter.topic.clone(), filter.group.clone())
}

/// Returns the private topic of the mailbox `number`.
pub(crate) fn topic_of(number: u64) -> Option<Destination> {
    Destination::topic(&format!("{MAILBOX_TOPIC_PREFIX}{number}.>")).ok()
}

/// The inverse of [`topic_of`]. Returns `None` for any other destination.
pub(crate) fn number_of(topic: &Destination) -> Option<u64> {
    topic.name().strip_prefix(MAILBOX_TOPIC_PREFIX)?.strip_suffix(".>")?.parse().ok()
}

fn set_number(record: &mut Message, name: &str, number: u64) {
    record.properties_mut_unchecked().set_unchecked(name, Value::Long(number.cast_signed()));
}

fn number_in(record: &Message, name: &str) -> Option<u64> {
    record.property::<i64>(name).ok()?.map(i64::cast_unsigned)
}
