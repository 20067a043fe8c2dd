//! Mailboxes, their groups and their wills. [`MailboxCommand`](corriere_core::provider::MailboxCommand) describes
//! what clients see.
//!
//! A mailbox is the only subscription of a private topic, and each filter is a binding that forwards to that topic.
//! The topic's name is a wildcard, so the broker treats it like the topic of any wildcard subscription: messages keep
//! their `JMSDestination`, and the topic ends with its subscription. Everything else is stored in facts.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use corriere_core::collections::LookupMap;
use corriere_core::provider::{
    MAILBOX_STATE_KEY, MAILBOX_TOPIC_PREFIX, MailboxContents, MailboxFilter, ProviderError,
};
use corriere_core::quota::{Account, Charge, Resource};
use corriere_core::time::Moment;
use corriere_core::{Destination, Message, SessionId, SubscriptionId, Timestamp, Value};
use corriere_store::codec::fields::{DecodeError, FieldReader};
use corriere_store::{StoreOperation, StoredId, decode_message, encode_message};
use hashlink::DefaultHashBuilder;

use super::accounts::Debit;
use super::cache::RoutedMessage;
use super::facts::{FactKey, Fields, MailboxPart};
use super::footprint;
use super::ids::{ConnectionKey, QueueKey, RequestId, Target};
use super::queue::Shedding;

/// The part of a shared subscription's name that marks it as a group of mailboxes.
pub(crate) const GROUP_MARKER: &str = "$corriere.group.";

/// The size of an entry of the state without its value, including its fact.
const STATE_ENTRY_BYTES: usize = 192;

/// The most filters of one mailbox. Closing its connection visits all of them in one step.
const MAX_FILTERS: usize = 10_000;
/// The limit on the sum of [`branching_levels`], which bounds what a mailbox adds to the routing of a message.
const MAX_BRANCHING_LEVELS: usize = 4_096;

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
    pub(crate) fn to_fields(&self) -> Fields {
        Fields::default()
            .text(self.settings.topic.name())
            .option(self.settings.group.as_deref(), Fields::text)
            .bool(self.settings.collects_offline)
            .u64(self.settings.options)
            .option(self.shared.as_deref(), Fields::text)
    }

    pub(crate) fn recovered(id: u64, value: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = FieldReader::new(value);
        let settings = MailboxFilter {
            topic: Destination::topic(fields.text()?).map_err(|_| "invalid filter")?,
            group: fields.option(FieldReader::shared_text)?,
            collects_offline: fields.bool()?,
            options: fields.u64()?,
        };
        Ok(Self { id, settings, shared: fields.option(FieldReader::shared_text)? })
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

/// What follows when the store has completed a write for a mailbox.
#[derive(Debug)]
pub(crate) enum MailboxWrite {
    /// Set or remove an entry of the state.
    State { mailbox: u64, key: u32, value: Option<Bytes> },
    /// Reply to the request that has opened an existing mailbox.
    Resumed { mailbox: u64, request: RequestId },
    /// Enqueue the will with this number and forget it, or try again later if the write failed.
    Will { number: u64, routed: RoutedMessage },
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
    /// The filters are boxed because most mailboxes have few, and a map allocates room for eleven.
    filters: BTreeMap<FilterKey, Box<Filter>>,
    branching_levels: usize,
    /// The number of filters that collect messages offline.
    reliable_filters: usize,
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
            filters: BTreeMap::new(),
            branching_levels: 0,
            reliable_filters: 0,
            state: BTreeMap::new(),
            bytes: 0,
            charge: None,
        }
    }

    pub(crate) fn expires_at(&self) -> Option<Timestamp> {
        self.offline_since?.0.checked_add(self.expiry_millis).map(Timestamp)
    }

    pub(crate) fn lifetime(&self, now: Moment) -> Fields {
        let since = self.offline_since.map(|since| now.to_wall(since).0);
        Fields::default().u64(self.expiry_millis).option(since, Fields::u64)
    }

    /// Applies a [`Self::lifetime`]. A connection that was open at a crash has ended `now`.
    pub(crate) fn recover_lifetime(&mut self, value: &[u8], now: Moment) -> Result<(), DecodeError> {
        let mut fields = FieldReader::new(value);
        self.expiry_millis = fields.u64()?;
        let since = fields.option(FieldReader::u64)?.map_or(now.wall(), Timestamp);
        self.offline_since = Some(now.to_steady(since));
        Ok(())
    }

    /// Returns the parts that have facts if the mailbox is durable, apart from replays.
    pub(crate) fn parts(&self) -> impl Iterator<Item = MailboxPart> {
        let filters = self.filters().map(|filter| MailboxPart::Filter(filter.id));
        filters.chain(self.state.keys().copied().map(MailboxPart::State)).chain([MailboxPart::Lifetime])
    }

    pub(crate) fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.filters.values().map(Box::as_ref)
    }

    pub(crate) fn filter(&self, key: &FilterKey) -> Option<&Filter> {
        self.filters.get(key).map(Box::as_ref)
    }

    pub(crate) fn insert_filter(&mut self, filter: Filter) {
        let key = key_of(&filter.settings);
        self.remove_filter(&key);
        self.resize(footprint::of_filter(&filter.settings), 0);
        self.branching_levels += branching_levels(&filter.settings);
        self.reliable_filters += usize::from(filter.settings.collects_offline);
        self.filters.insert(key, Box::new(filter));
    }

    pub(crate) fn remove_filter(&mut self, key: &FilterKey) -> Option<Filter> {
        let filter = self.filters.remove(key)?;
        self.resize(0, footprint::of_filter(&filter.settings));
        self.branching_levels -= branching_levels(&filter.settings);
        self.reliable_filters -= usize::from(filter.settings.collects_offline);
        Some(*filter)
    }

    /// Applies a stored change of the state. `None` is a deletion.
    pub(crate) fn set_state(&mut self, key: u32, value: Option<Bytes>) {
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

    /// Returns the quota to which the size of the mailbox counts.
    pub(crate) fn resource(&self) -> Resource {
        if self.is_durable { Resource::DurableSubscriptions } else { Resource::Consumers }
    }

    /// Fails if `account` cannot pay for `bytes` more. The subscription itself pays for a small mailbox.
    fn check_growth(&self, account: Option<&Account>, bytes: usize) -> Result<(), ProviderError> {
        let weight = footprint::weight(self.bytes + bytes) - footprint::weight(self.bytes);
        match account {
            Some(account) if weight > 0 => account.check(self.resource(), weight),
            _ => Ok(()),
        }
    }

    pub(crate) fn check_room_for_state(&self, account: Option<&Account>) -> Result<(), ProviderError> {
        self.check_growth(account, STATE_ENTRY_BYTES)
    }

    pub(crate) fn check_room_for_filter(
        &self,
        account: Option<&Account>,
        filter: &MailboxFilter,
    ) -> Result<(), ProviderError> {
        let reason = if self.filters.len() >= MAX_FILTERS {
            format!("the session has reached the limit of {MAX_FILTERS} filters")
        } else if self.branching_levels + branching_levels(filter) > MAX_BRANCHING_LEVELS {
            format!("the session's filters with `+` would exceed {MAX_BRANCHING_LEVELS} levels in total")
        } else {
            return self.check_growth(account, footprint::of_filter(filter));
        };
        Err(ProviderError::QuotaExceeded { reason })
    }

    pub(crate) fn shedding(&self) -> Shedding {
        if self.reliable_filters > 0 { Shedding::NonPersistent } else { Shedding::All }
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
    /// The last message that was routed before the first attempt to publish the will.
    pub(crate) follows: Option<StoredId>,
    pub(crate) charge: Option<Charge>,
    /// What the fact takes of a nearly full store.
    pub(crate) debit: Option<Arc<Debit>>,
}

impl Will {
    pub(crate) fn new(message: Message, delay_millis: u64) -> Self {
        Self { message, mailbox: 0, delay_millis, due: None, follows: None, charge: None, debit: None }
    }

    pub(crate) fn to_fact(&self, number: u64) -> Option<StoreOperation> {
        let mut message = Vec::new();
        encode_message(&mut message, &self.message)?;
        Some(
            FactKey::Will(number)
                .put(Fields::default().u64(self.mailbox).u64(self.delay_millis).bytes(&message)),
        )
    }
}

#[derive(Debug, Default)]
pub(crate) struct Mailboxes {
    mailboxes: HashMap<u64, Box<Mailbox>, DefaultHashBuilder>,
    attachments: HashMap<ConnectionKey, Attachment, DefaultHashBuilder>,
    wills: HashMap<u64, Box<Will>, DefaultHashBuilder>,
    /// The number of filters that refer to each group's shared subscription.
    members: LookupMap<Arc<str>, usize>,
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

    /// Returns the queues of all mailboxes in ascending order.
    pub(crate) fn queues(&self) -> BTreeSet<QueueKey> {
        self.mailboxes.values().map(|mailbox| mailbox.queue).collect()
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

    /// Returns the mailbox of `sender` and the entry that `message` adds to its state. See [`MAILBOX_STATE_KEY`].
    pub(crate) fn state_entry_of(&self, sender: ConnectionKey, message: &Message) -> Option<(u64, u32)> {
        let number = self.attachment(sender)?.mailbox;
        let Value::Int(key) = message.properties().get(MAILBOX_STATE_KEY)? else { return None };
        if !message.headers().is_persistent() || !self.get(number)?.is_durable {
            return None;
        }
        Some((number, key.cast_unsigned()))
    }

    pub(crate) fn detach(&mut self, connection: ConnectionKey) -> Option<Attachment> {
        self.attachments.remove(&connection)
    }

    pub(crate) fn insert_will(&mut self, number: u64, will: Will) {
        self.wills.insert(number, Box::new(will));
    }

    pub(crate) fn recover_will(&mut self, number: u64, value: &Bytes) -> Result<(), DecodeError> {
        let mut fields = FieldReader::new(value);
        let (mailbox, delay_millis) = (fields.u64()?, fields.u64()?);
        let message = decode_message(&fields.shared_bytes(value)?).ok_or("invalid message")?;
        self.reserve_number(number.max(mailbox));
        self.insert_will(number, Will { mailbox, ..Will::new(message, delay_millis) });
        Ok(())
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
    }

    /// Returns `true` if the group has no member left.
    pub(crate) fn leave_group(&mut self, shared: &Arc<str>) -> bool {
        if let Some(count @ 2..) = self.members.remove(shared) {
            self.members.insert(Arc::clone(shared), count - 1);
            return false;
        }
        true
    }

    pub(crate) fn has_members(&self, shared: &str) -> bool {
        self.members.contains_key(shared)
    }

    pub(crate) fn transient_topics(&mut self) -> &mut VecDeque<Target> {
        &mut self.transient_topics
    }
}

/// Returns the number of levels of a filter with a single-level wildcard. Any number of such filters can match one topic.
fn branching_levels(filter: &MailboxFilter) -> usize {
    let levels = || filter.topic.name().split('.');
    if levels().any(|level| level == "*") { levels().count() } else { 0 }
}

pub(crate) fn key_of(filter: &MailboxFilter) -> FilterKey {
    (filter.topic.clone(), filter.group.clone())
}

/// Returns the private topic of the mailbox `number`.
pub(crate) fn topic_of(number: u64) -> Option<Destination> {
    Destination::topic(&format!("{MAILBOX_TOPIC_PREFIX}{number}.>")).ok()
}

/// Returns the topic under which monitoring lists all mailboxes as its subscriptions.
pub(crate) fn common_topic() -> Option<Destination> {
    Destination::topic(&format!("{MAILBOX_TOPIC_PREFIX}>")).ok()
}

/// The inverse of [`topic_of`]. Returns `None` for any other destination.
pub(crate) fn number_of(topic: &Destination) -> Option<u64> {
    topic.name().strip_prefix(MAILBOX_TOPIC_PREFIX)?.strip_suffix(".>")?.parse().ok()
}
