//! One mailbox: its filters and its state, and the limits on their size.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_store::codec::fields::{DecodeError, FieldReader};
use corriere_core::provider::{MailboxContents, MailboxFilter, ProviderError};
use corriere_core::quota::{Account, Charge, Resource};
use corriere_core::time::Moment;
use corriere_core::{Destination, SubscriptionId, Timestamp};

use crate::machine::facts::{Fields, MailboxPart};
use crate::machine::footprint;
use crate::machine::ids::{ConnectionKey, QueueKey};
use crate::machine::queue::Shedding;

/// The size of an entry of the state without its value, including its fact.
const STATE_ENTRY_BYTES: usize = 192;

/// The most filters of one mailbox. Closing its connection visits all of them in one step.
const MAX_FILTERS: usize = 10_000;
/// The limit on the sum of [`branching_levels`], which bounds what a mailbox adds to the routing of
/// a message.
const MAX_BRANCHING_LEVELS: usize = 4_096;

/// The topic and the group of a filter.
pub(super) type FilterKey = (Destination, Option<Arc<str>>);

#[derive(Debug)]
pub(crate) struct Filter {
    pub(super) id: u64,
    pub(crate) settings: MailboxFilter,
    /// The name of the group's shared subscription.
    pub(super) shared: Option<Arc<str>>,
    /// The user whose shapes include this filter. `None` if it was recovered, because its fact
    /// names no user.
    pub(super) user: Option<Arc<str>>,
}

impl Filter {
    pub(super) fn to_fields(&self) -> Fields {
        Fields::default()
            .text(self.settings.topic.name())
            .option(self.settings.group.as_deref(), Fields::text)
            .bool(self.settings.collects_offline)
            .u64(self.settings.options)
            .option(self.shared.as_deref(), Fields::text)
    }

    pub(super) fn recovered(id: u64, value: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = FieldReader::new(value);
        let settings = MailboxFilter {
            topic: Destination::topic(fields.text()?).map_err(|_| "invalid filter")?,
            group: fields.option(FieldReader::shared_text)?,
            collects_offline: fields.bool()?,
            options: fields.u64()?,
        };
        Ok(Self {
            id,
            settings,
            shared: fields.option(FieldReader::shared_text)?,
            user: None,
        })
    }

    /// Returns the id under which advisories report the filter as a consumer. It is above the ids
    /// of real consumers.
    pub(super) fn consumer_id(&self) -> SubscriptionId {
        SubscriptionId((1 << 32) + self.id)
    }

    /// Returns the name under which bridges know the filter as a durable subscription, if it is
    /// one.
    pub(crate) fn durable_name(&self) -> Option<Arc<str>> {
        if !self.settings.collects_offline || self.shared.is_some() {
            return None;
        }
        Some(format!("mailbox:{}", self.settings.topic.name()).into())
    }
}

#[derive(Debug)]
pub(super) struct Mailbox {
    pub(super) topic: Destination,
    pub(super) queue: QueueKey,
    pub(super) is_durable: bool,
    pub(super) connection: Option<ConnectionKey>,
    /// How long the mailbox outlives its connection, in milliseconds. `u64::MAX` is forever.
    pub(super) expiry_millis: u64,
    /// When the last connection ended. `None` while there is a connection.
    pub(super) offline_since: Option<Timestamp>,
    /// The will of the last connection, while it waits for its delay.
    pub(super) will: Option<u64>,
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
    pub(super) fn new(topic: Destination, queue: QueueKey, is_durable: bool) -> Self {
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

    pub(super) fn expires_at(&self) -> Option<Timestamp> {
        self.offline_since?
            .0
            .checked_add(self.expiry_millis)
            .map(Timestamp)
    }

    pub(super) fn lifetime(&self, now: Moment) -> Fields {
        let since = self.offline_since.map(|since| now.to_wall(since).0);
        Fields::default()
            .u64(self.expiry_millis)
            .option(since, Fields::u64)
    }

    /// Applies a [`Self::lifetime`]. A connection that was open at a crash has ended `now`.
    pub(super) fn recover_lifetime(
        &mut self,
        value: &[u8],
        now: Moment,
    ) -> Result<(), DecodeError> {
        let mut fields = FieldReader::new(value);
        self.expiry_millis = fields.u64()?;
        let since = fields
            .option(FieldReader::u64)?
            .map_or(now.wall(), Timestamp);
        self.offline_since = Some(now.to_steady(since));
        Ok(())
    }

    /// Returns the parts that have facts if the mailbox is durable, apart from replays.
    pub(super) fn parts(&self) -> impl Iterator<Item = MailboxPart> {
        let filters = self.filters().map(|filter| MailboxPart::Filter(filter.id));
        filters
            .chain(self.state.keys().copied().map(MailboxPart::State))
            .chain([MailboxPart::Lifetime])
    }

    pub(super) fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.filters.values().map(Box::as_ref)
    }

    pub(super) fn filter(&self, key: &FilterKey) -> Option<&Filter> {
        self.filters.get(key).map(Box::as_ref)
    }

    pub(super) fn insert_filter(&mut self, filter: Filter) {
        let key = key_of(&filter.settings);
        self.remove_filter(&key);
        self.resize(footprint::of_filter(&filter.settings), 0);
        self.branching_levels += branching_levels(&filter.settings);
        self.reliable_filters += usize::from(filter.settings.collects_offline);
        self.filters.insert(key, Box::new(filter));
    }

    pub(super) fn remove_filter(&mut self, key: &FilterKey) -> Option<Filter> {
        let filter = self.filters.remove(key)?;
        self.resize(0, footprint::of_filter(&filter.settings));
        self.branching_levels -= branching_levels(&filter.settings);
        self.reliable_filters -= usize::from(filter.settings.collects_offline);
        Some(*filter)
    }

    /// Applies a stored change of the state. `None` is a deletion.
    pub(super) fn set_state(&mut self, key: u32, value: Option<Bytes>) {
        let added = value
            .as_ref()
            .map_or(0, |value| STATE_ENTRY_BYTES + value.len());
        let previous = match value {
            Some(value) => self.state.insert(key, value),
            None => self.state.remove(&key),
        };
        self.resize(
            added,
            previous.map_or(0, |value| STATE_ENTRY_BYTES + value.len()),
        );
    }

    pub(super) fn contents(&self) -> MailboxContents {
        MailboxContents {
            filters: self
                .filters()
                .map(|filter| filter.settings.clone())
                .collect(),
            state: self
                .state
                .iter()
                .map(|(key, value)| (*key, value.clone()))
                .collect(),
        }
    }

    pub(super) fn set_charge(&mut self, charge: Option<Charge>) {
        self.charge = charge;
        self.resize(0, 0);
    }

    /// Returns the quota to which the size of the mailbox counts.
    pub(super) fn resource(&self) -> Resource {
        if self.is_durable {
            Resource::DurableSubscriptions
        } else {
            Resource::Consumers
        }
    }

    /// Fails if `account` cannot pay for `bytes` more. The subscription itself pays for a small
    /// mailbox.
    fn check_growth(&self, account: Option<&Account>, bytes: usize) -> Result<(), ProviderError> {
        let weight = footprint::weight(self.bytes + bytes) - footprint::weight(self.bytes);
        match account {
            Some(account) if weight > 0 => account.check(self.resource(), weight),
            _ => Ok(()),
        }
    }

    pub(super) fn check_room_for_state(
        &self,
        account: Option<&Account>,
    ) -> Result<(), ProviderError> {
        self.check_growth(account, STATE_ENTRY_BYTES)
    }

    pub(super) fn check_room_for_filter(
        &self,
        account: Option<&Account>,
        filter: &MailboxFilter,
    ) -> Result<(), ProviderError> {
        let reason = if self.filters.len() >= MAX_FILTERS {
            format!("the session has reached the limit of {MAX_FILTERS} filters")
        } else if self.branching_levels + branching_levels(filter) > MAX_BRANCHING_LEVELS {
            format!(
                "the session's filters with `+` would exceed {MAX_BRANCHING_LEVELS} levels in total"
            )
        } else {
            return self.check_growth(account, footprint::of_filter(filter));
        };
        Err(ProviderError::QuotaExceeded { reason })
    }

    pub(super) fn shedding(&self) -> Shedding {
        if self.reliable_filters > 0 {
            Shedding::NonPersistent
        } else {
            Shedding::All
        }
    }

    fn resize(&mut self, added: usize, removed: usize) {
        self.bytes = self.bytes + added - removed;
        if let Some(charge) = &mut self.charge {
            charge.set(footprint::weight(self.bytes) - 1);
        }
    }
}

/// Returns the number of levels of a filter with a single-level wildcard. Any number of such
/// filters can match one topic.
fn branching_levels(filter: &MailboxFilter) -> usize {
    let levels = || filter.topic.name().split('.');
    if levels().any(|level| level == "*") {
        levels().count()
    } else {
        0
    }
}

pub(super) fn key_of(filter: &MailboxFilter) -> FilterKey {
    (filter.topic.clone(), filter.group.clone())
}
