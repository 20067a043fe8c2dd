//! The messages that topics retain for retroactive consumers, which subscribe after the messages
//! were published.
//!
//! A topic retains two kinds of message:
//!
//! - A *recent* message is one of the last few messages, which the topic's policy asks to keep.
//!   Recent messages are only a cache: when memory runs short, the oldest are dropped.
//! - A *flagged* message was published with the `RETAIN` property. A topic has at most one, and it
//!   is never dropped to make room for another topic's message. The store keeps a copy of the
//!   message and a *fact*, a keyed record that describes the copy. Once the copy is stored, the
//!   message can be paged out and loaded on demand.
//!
//! A flagged message is *incoming* while it is being stored and has not been published yet. A
//! *replay* copies the flagged messages to a new subscription, in batches.
//!
//! Consumers cannot free retained messages, so these messages must not count towards the limit that
//! blocks producers. Each kind has a memory budget of its own instead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use corriere_broker_store::codec::fields::{DecodeError, FieldReader};
use corriere_broker_store::producers::sender;
use corriere_broker_store::{
    Addressee, EnqueueReason, Fact, RETAINED_QUEUE, StoreOperation, StoredId,
};
use corriere_core::collections::LookupMap;
use corriere_core::internal::{
    DestinationInternals, MessageErrorInternals, MessageInternals, PropertiesInternals,
};
use corriere_core::message::{RETAIN, RETAINED};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, Message, MessageError, Timestamp, Value};
use hashlink::LinkedHashMap;

use super::replays::Replay;
use crate::machine::accounts::{Debit, OVERDRAFT_FACTOR};
use crate::machine::budget::{COPY_COST, NAME_COST};
use crate::machine::cache::ENTRY_BYTES;
use crate::machine::errors::Expected;
use crate::machine::facts::{FactKey, Fields};
use crate::machine::ids::QueueKey;
use crate::status::traffic::RetainedStatus;

/// Recent messages and flagged messages each have a memory budget of `memory_limit /
/// BUDGET_DIVISOR` bytes.
const BUDGET_DIVISOR: u64 = 8;
/// All users together may retain this many times the flagged bytes that one user may retain.
const FULL_USERS: u64 = 4;

/// The maximum number of flagged messages that one call of [`RetainedMessages::expire`] removes.
const MAX_EXPIRED_TOPICS: usize = 512;
/// The size at which a batch of a replay ends early.
const BATCH_BYTES: u64 = 256 * 1024;

#[derive(Debug, Default)]
pub(crate) struct ReplayBatch {
    /// The messages and the names of their topics.
    pub(crate) messages: Vec<(Arc<str>, Arc<Message>)>,
    /// The topics whose messages must be loaded before the replay can continue.
    pub(crate) paged_out: Vec<Arc<str>>,
    /// The replay from which the next batch continues, or `None` if the replay is complete.
    pub(crate) rest: Option<Replay>,
    /// The size of the messages, including those that must be loaded.
    pub(crate) bytes: u64,
    /// The bytes that the subscription's copies of the messages add to the store.
    pub(crate) store_bytes: u64,
    /// Whether the next message must wait for a write.
    pub(crate) is_blocked: bool,
    /// The work of finding and copying the messages.
    pub(crate) cost: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetainedIds {
    /// The id with which the message was routed. Ids increase, so comparing this id with
    /// [`Replay::last_id`] tells whether the message was routed before the replay's filter was
    /// bound.
    pub(crate) routed: StoredId,
    /// The id of the retained copy.
    pub(crate) stored: StoredId,
}

#[derive(Debug)]
struct Flagged {
    /// The position among all retained messages, in the order of publication.
    number: u64,
    ids: RetainedIds,
    size: u64,
    is_persistent: bool,
    expiration: Option<Timestamp>,
    user: Box<str>,
    /// `None` while the message is paged out.
    body: Option<Arc<Message>>,
    debit: Option<Arc<Debit>>,
}

/// Everything that one topic retains.
#[derive(Debug)]
struct History {
    topic: Destination,
    flagged: Option<Flagged>,
    /// The incoming messages, oldest first. The `bool` is `true` while the message's fact is in the
    /// right order in the store. [`RetainedMessages::note_late_write`] clears it.
    incoming: Vec<(RetainedIds, bool)>,
    /// The recent messages and their positions, oldest first.
    recent: VecDeque<(u64, Arc<Message>)>,
}

/// A read of a paged-out flagged message from the store, and the subscriptions that wait for it.
#[derive(Debug)]
struct Load {
    topic: Arc<str>,
    size: u64,
    waiters: BTreeSet<QueueKey>,
}

#[derive(Debug, Default)]
pub(crate) struct RetainedMessages {
    topics: BTreeMap<Arc<str>, Box<History>>,
    /// The position of the newest retained message, in the order of publication.
    last_number: u64,
    /// The topic of each recent message, keyed by the message's position. The first entry is the
    /// next to be dropped.
    recent: BTreeMap<u64, Arc<str>>,
    recent_bytes: u64,
    /// The total size of the flagged messages, including those that are paged out.
    flagged_bytes: u64,
    /// The share of `flagged_bytes` that each user has sent.
    user_bytes: LookupMap<Box<str>, u64>,
    /// The expirations and topics of the flagged messages that have a time to live.
    expiring: BTreeSet<(Timestamp, Arc<str>)>,
    /// The topics and sizes of the flagged messages that can be paged out, oldest first.
    pageable: LinkedHashMap<Arc<str>, u64>,
    pageable_bytes: u64,
    loads: LookupMap<StoredId, Load>,
    loading_bytes: u64,
    /// The number of late writes so far. See [`Self::note_late_write`].
    write_count: u64,
    /// Whether a stored message can be read back. If not, flagged messages are never paged out.
    can_load: bool,
    budget_bytes: u64,
    /// The size of the flagged messages that one user may have.
    user_limit: u64,
}

impl RetainedMessages {
    pub(crate) fn new(memory_limit: u64, can_load: bool) -> Self {
        let budget_bytes = memory_limit / BUDGET_DIVISOR;
        // A user may retain more if messages can be paged out, because only the description of a
        // paged-out message stays in memory.
        let user_limit = if can_load { memory_limit } else { budget_bytes };
        Self {
            can_load,
            budget_bytes,
            user_limit,
            ..Self::default()
        }
    }

    pub(crate) fn budget_bytes(&self) -> u64 {
        self.budget_bytes
    }

    pub(crate) fn overdraft_bytes(&self) -> u64 {
        self.budget_bytes * OVERDRAFT_FACTOR
    }

    /// Returns whether the publisher asks for `message` to be retained.
    pub(crate) fn is_flagged(message: &Message) -> bool {
        // Text protocols can send the property only as a string.
        matches!(message.property::<bool>(RETAIN), Ok(Some(true)))
    }

    /// Fails if the sender of the flagged `message` has no room to retain it on `topic`.
    pub(crate) fn check_room(
        &self,
        topic: &Destination,
        message: &Message,
    ) -> Result<(), ProviderError> {
        if self.growth(topic, message) > 0 {
            Self::check_size(
                "the message",
                flagged_size(topic, message),
                topic,
                self.budget_bytes,
            )?;
        }
        if self.fits(topic, message, self.user_limit) {
            return Ok(());
        }
        let reason = format!(
            "cannot retain the message for {topic}: each user can retain {} bytes, and all users together \
             {FULL_USERS} times as much; raise `broker.memory_limit`",
            self.user_limit
        );
        Err(ProviderError::QuotaExceeded { reason })
    }

    /// Fails if `bytes` exceeds the whole budget. `subject` names what needs the bytes, for the
    /// error message. Waiting cannot make room, so the error is not of a kind that clients retry as
    /// back pressure.
    pub(crate) fn check_size(
        subject: &str,
        bytes: u64,
        topic: &Destination,
        budget_bytes: u64,
    ) -> Result<(), ProviderError> {
        if bytes <= budget_bytes {
            return Ok(());
        }
        let reason = format!(
            "cannot retain the message for {topic}: {subject} needs {bytes} bytes, and the limit is {budget_bytes}, \
             an eighth of `broker.memory_limit`"
        );
        Err(MessageError::property_value(RETAIN, reason).into())
    }

    /// Returns whether there is room for a flagged message that can no longer be rejected, such as
    /// an MQTT will or a message of a committed transaction. Such a message may exceed the normal
    /// limits, up to `OVERDRAFT_FACTOR` times. This allowance is the *overdraft*.
    pub(crate) fn fits_overdraft(&self, topic: &Destination, message: &Message) -> bool {
        self.fits(
            topic,
            message,
            self.user_limit.saturating_mul(OVERDRAFT_FACTOR),
        )
    }

    fn fits(&self, topic: &Destination, message: &Message, user_limit: u64) -> bool {
        let growth = self.growth(topic, message);
        let own_bytes = self.user_bytes.get(sender(message)).copied().unwrap_or(0);
        growth == 0
            || (own_bytes + growth <= user_limit
                && self.flagged_bytes + growth <= user_limit.saturating_mul(FULL_USERS))
    }

    /// Returns how much larger the flagged `message` is than the one that it replaces.
    pub(crate) fn growth(&self, topic: &Destination, message: &Message) -> u64 {
        if message.body().size() == 0 {
            return 0;
        }
        flagged_size(topic, message)
            .saturating_sub(self.flagged(topic.name()).map_or(0, |it| it.size))
    }

    /// Returns the charge to the sender's store account for the flagged message of `topic`. A
    /// message is charged only while the store is nearly full.
    pub(crate) fn debit(&self, topic: &Destination) -> Option<Arc<Debit>> {
        self.flagged(topic.name())?.debit.clone()
    }

    /// Returns the operations that store the flagged `message`. If `message` has an empty body, the
    /// operations delete the topic's flagged message instead.
    pub(crate) fn store_operations(
        topic: &Destination,
        message: &Message,
        ids: RetainedIds,
    ) -> Vec<StoreOperation> {
        let key = FactKey::Retained(topic.clone());
        if message.body().size() == 0 {
            return vec![key.delete()];
        }
        let Some(queue) = Destination::queue(RETAINED_QUEUE).ok().expected() else {
            return Vec::new();
        };

        let append = StoreOperation::Append {
            stored: ids.stored,
            recipients: [Addressee::queue(queue)].into(),
            // The message has been admitted, so a store that has filled up since must accept its
            // copy.
            reason: EnqueueReason::MovedIn,
            message: to_retained(message),
            delivery_time: None,
            transaction: None,
        };
        let value = Fields::default()
            .u64(ids.routed.0)
            .u64(flagged_size(topic, message))
            .bool(message.headers().is_persistent())
            .option(message.headers().expiration.map(|time| time.0), Fields::u64)
            .text(sender(message));
        vec![
            append,
            StoreOperation::PutFact(Fact {
                message: Some(ids.stored),
                ..Fact::new(key.to_string(), value)
            }),
        ]
    }

    /// Restores a stored message, even if the limit is lower than before the restart.
    pub(crate) fn recover(
        &mut self,
        topic: &Destination,
        value: &[u8],
        stored: Option<StoredId>,
    ) -> Result<(), DecodeError> {
        let (mut fields, stored) = (
            FieldReader::new(value),
            stored.ok_or("the fact has no message")?,
        );
        let flagged = Flagged {
            number: stored.0,
            ids: RetainedIds {
                routed: StoredId(fields.u64()?),
                stored,
            },
            size: fields.u64()?,
            is_persistent: fields.bool()?,
            expiration: fields.option(FieldReader::u64)?.map(Timestamp),
            user: fields.text()?.into(),
            body: None,
            debit: None,
        };
        self.insert_flagged(topic, flagged);
        Ok(())
    }

    /// Makes `message` the flagged message of `topic`. If `message` has an empty body, the topic's
    /// previous flagged message is only removed.
    pub(crate) fn set_flagged(
        &mut self,
        topic: &Destination,
        message: &Message,
        ids: RetainedIds,
        debit: Option<Arc<Debit>>,
    ) {
        self.remove_flagged(topic.name());
        if message.body().size() == 0 {
            return;
        }
        let flagged = Flagged {
            number: self.last_number + 1,
            ids,
            size: flagged_size(topic, message),
            is_persistent: message.headers().is_persistent(),
            expiration: message.headers().expiration,
            user: sender(message).into(),
            body: Some(to_retained(message)),
            debit,
        };
        self.insert_flagged(topic, flagged);
    }

    fn insert_flagged(&mut self, topic: &Destination, flagged: Flagged) {
        self.last_number = self.last_number.max(flagged.number);
        self.flagged_bytes += flagged.size;
        *self.user_bytes.entry(flagged.user.clone()).or_default() += flagged.size;
        if let Some(expiration) = flagged.expiration {
            self.expiring.insert((expiration, topic.shared_name()));
        }
        self.history_mut(topic).flagged = Some(flagged);
    }

    /// Removes the flagged message of the topic `name` from memory, and returns the operation that
    /// deletes its fact. Returns `None` if the topic has an incoming message, because the write of
    /// that message replaces the fact.
    fn remove_flagged(&mut self, name: &str) -> Option<StoreOperation> {
        let history = self.topics.get_mut(name)?;
        let flagged = history.flagged.take()?;
        let (topic, is_replaced) = (history.topic.clone(), !history.incoming.is_empty());
        self.flagged_bytes -= flagged.size;
        let remaining_bytes = self.user_bytes.remove(&flagged.user).unwrap_or(0) - flagged.size;
        if remaining_bytes > 0 {
            self.user_bytes.insert(flagged.user, remaining_bytes);
        }
        if let Some(expiration) = flagged.expiration {
            self.expiring.remove(&(expiration, topic.shared_name()));
        }
        self.pageable_bytes -= self.pageable.remove(name).unwrap_or(0);
        self.forget_if_empty(name);
        if is_replaced {
            None
        } else {
            Some(FactKey::Retained(topic).delete())
        }
    }

    /// Removes some of the flagged messages that have expired. Returns the operations that delete
    /// their facts.
    pub(crate) fn expire(&mut self, now: Timestamp) -> Vec<StoreOperation> {
        let expired = self
            .expiring
            .iter()
            .take_while(|(time, _)| *time < now)
            .take(MAX_EXPIRED_TOPICS);
        let topics: Vec<_> = expired.map(|(_, topic)| Arc::clone(topic)).collect();
        topics
            .iter()
            .filter_map(|topic| self.remove_flagged(topic))
            .collect()
    }

    /// Removes the messages of a physical destination. Returns the operation that deletes its fact,
    /// if it has one.
    pub(crate) fn clear(&mut self, destination: &Destination) -> Option<StoreOperation> {
        if !destination.is_topic() {
            return None;
        }
        self.keep_recent(destination.name(), 0);
        self.remove_flagged(destination.name())
    }

    /// Notes that a flagged message is being stored before it is published.
    pub(crate) fn add_incoming(&mut self, topic: &Destination, ids: RetainedIds) {
        self.history_mut(topic).incoming.push((ids, true));
    }

    /// Returns the ids under which the message `routed` was stored while it was incoming. Returns
    /// `None` if the message is not the oldest incoming message, or if a late write has overtaken
    /// it. The caller must then write the message.
    pub(crate) fn written_ids(&self, topic: &str, routed: StoredId) -> Option<RetainedIds> {
        match self.topics.get(topic)?.incoming.first() {
            Some(&(ids, true)) if ids.routed == routed => Some(ids),
            _ => None,
        }
    }

    /// Notes a *late write*: the fact of a message is written when the message is published, rather
    /// than beforehand.
    ///
    /// The late write overwrites the facts of the topic's incoming messages, although those
    /// messages will be published later. The store must end up with the message that is published
    /// last, so each incoming message is marked to be written again.
    pub(crate) fn note_late_write(&mut self, topic: &str) {
        self.write_count += 1;
        if let Some(history) = self.topics.get_mut(topic) {
            for (_, is_in_order) in &mut history.incoming {
                *is_in_order = false;
            }
        }
    }

    /// Returns the number of late writes so far. A send compares the number before and after it
    /// enqueues its messages, to learn whether its confirmation must wait for a late write.
    pub(crate) fn write_count(&self) -> u64 {
        self.write_count
    }

    /// Ends the write of a flagged message. If the write has succeeded, the message can be paged
    /// out from now on. If the write has failed, a message that was published stays in memory.
    pub(crate) fn end_write(&mut self, topic: &Destination, ids: RetainedIds, is_stored: bool) {
        let Some(history) = self.topics.get_mut(topic.name()) else {
            return;
        };
        history.incoming.retain(|(incoming, _)| *incoming != ids);
        history.incoming.shrink_to_fit();
        if is_stored
            && self.can_load
            && let Some(flagged) = &history.flagged
            && flagged.ids == ids
        {
            self.pageable_bytes += flagged.size;
            self.pageable.insert(topic.shared_name(), flagged.size);
        }
        self.forget_if_empty(topic.name());
        self.page_out_excess();
    }

    /// Pages out the oldest stored flagged messages until the rest fit in the budget.
    pub(crate) fn page_out_excess(&mut self) {
        while self.pageable_bytes > self.budget_bytes
            && let Some((topic, size)) = self.pageable.pop_front()
        {
            self.pageable_bytes -= size;
            if let Some(flagged) = self
                .topics
                .get_mut(&topic)
                .and_then(|it| it.flagged.as_mut())
                .expected()
            {
                flagged.body = None;
            }
        }
    }

    /// Makes the subscription `waiter` wait for the flagged messages of `topics` to be loaded.
    /// Returns the ids that are not being loaded yet, which the caller must load. Returns `None`,
    /// and changes nothing, if the loads in progress already exceed the budget.
    pub(crate) fn begin_loads(
        &mut self,
        topics: Vec<Arc<str>>,
        waiter: QueueKey,
    ) -> Option<Vec<StoredId>> {
        if self.loading_bytes > self.budget_bytes {
            return None;
        }
        let mut new_ids = Vec::new();
        for topic in topics {
            let Some(&Flagged { ids, size, .. }) = self.flagged(&topic).expected() else {
                continue;
            };
            if let Some(load) = self.loads.get_mut(&ids.stored) {
                load.waiters.insert(waiter);
            } else {
                self.loads.insert(
                    ids.stored,
                    Load {
                        topic,
                        size,
                        waiters: BTreeSet::from([waiter]),
                    },
                );
                self.loading_bytes += size;
                new_ids.push(ids.stored);
            }
        }
        Some(new_ids)
    }

    /// Ends the load of `stored`, and adds the subscriptions that were waiting for it to `waiters`.
    /// Does nothing if `stored` is not a retained message that is being loaded.
    ///
    /// `body` is `None` if the load has failed. If the topic loses its flagged message as a result,
    /// the topic is returned.
    pub(crate) fn end_load(
        &mut self,
        stored: StoredId,
        body: Option<&Arc<Message>>,
        waiters: &mut BTreeSet<QueueKey>,
    ) -> Option<Destination> {
        let load = self.loads.remove(&stored)?;
        self.loading_bytes -= load.size;
        waiters.extend(load.waiters);
        let history = self.topics.get_mut(&load.topic)?;
        let flagged = history
            .flagged
            .as_mut()
            .filter(|it| it.ids.stored == stored)?;
        if let Some(body) = body {
            flagged.body = Some(Arc::clone(body));
            self.pageable_bytes += load.size;
            self.pageable.insert(load.topic, load.size);
            return None;
        }
        if !history.incoming.is_empty() {
            // The load has failed because an incoming message has already replaced this message in
            // the store.
            return None;
        }

        // The message is removed only from memory. Its fact stays in the store, because the broker
        // may be able to read the message after a restart.
        let topic = history.topic.clone();
        self.remove_flagged(&load.topic);
        Some(topic)
    }

    /// Adds a message to the `count` recent messages that the policy of `topic` retains. Returns
    /// `false` if a message had to be dropped to stay within the budget.
    pub(crate) fn add_recent(
        &mut self,
        topic: &Destination,
        message: &Arc<Message>,
        count: u32,
    ) -> bool {
        self.keep_recent(topic.name(), count.saturating_sub(1) as usize);
        let size = message.size() as u64;
        if size > self.budget_bytes {
            return false;
        }
        self.last_number += 1;
        let number = self.last_number;
        self.recent_bytes += size;
        self.recent.insert(number, topic.shared_name());
        self.history_mut(topic)
            .recent
            .push_back((number, Arc::clone(message)));
        let fits = self.recent_bytes <= self.budget_bytes;
        while self.recent_bytes > self.budget_bytes
            && let Some((_, oldest_topic)) = self.recent.pop_first()
        {
            let count = self
                .topics
                .get(&oldest_topic)
                .map_or(0, |it| it.recent.len());
            self.keep_recent(&oldest_topic, count.saturating_sub(1));
        }
        fits
    }

    /// Drops all but the newest `count` recent messages of `topic`.
    fn keep_recent(&mut self, topic: &str, count: usize) {
        let Some(history) = self.topics.get_mut(topic) else {
            return;
        };
        while history.recent.len() > count
            && let Some((number, message)) = history.recent.pop_front()
        {
            self.recent.remove(&number);
            self.recent_bytes -= message.size() as u64;
        }
        self.forget_if_empty(topic);
    }

    fn history_mut(&mut self, topic: &Destination) -> &mut History {
        self.topics.entry(topic.shared_name()).or_insert_with(|| {
            Box::new(History {
                topic: topic.clone(),
                flagged: None,
                incoming: Vec::new(),
                recent: VecDeque::new(),
            })
        })
    }

    fn forget_if_empty(&mut self, topic: &str) {
        if self.topics.get(topic).is_some_and(|it| {
            it.flagged.is_none() && it.incoming.is_empty() && it.recent.is_empty()
        }) {
            self.topics.remove(topic);
        }
    }

    fn flagged(&self, topic: &str) -> Option<&Flagged> {
        self.topics.get(topic)?.flagged.as_ref()
    }

    /// Describes the flagged messages of the topics whose names start with `prefix`.
    pub(crate) fn list_flagged(&self, prefix: &str) -> impl Iterator<Item = RetainedStatus> {
        let following = self
            .topics
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        following
            .take_while(move |(name, _)| name.starts_with(prefix))
            .filter_map(|(_, history)| {
                let flagged = history.flagged.as_ref()?;
                Some(RetainedStatus {
                    topic: history.topic.clone(),
                    user: flagged.user.clone(),
                    size: flagged.size,
                    expiration: flagged.expiration,
                    message: flagged.body.clone(),
                })
            })
    }

    /// Returns the topics that match `destination` and have a flagged message.
    pub(crate) fn flagged_topics(&self, destination: &Destination) -> Vec<Destination> {
        self.histories(destination)
            .filter(|it| it.flagged.is_some())
            .map(|it| it.topic.clone())
            .collect()
    }

    /// Returns the stored id of the flagged message of `topic`, and the message unless it is paged
    /// out.
    pub(crate) fn find_flagged(
        &self,
        topic: &Destination,
    ) -> Option<(StoredId, Option<Arc<Message>>)> {
        self.flagged(topic.name())
            .map(|it| (it.ids.stored, it.body.clone()))
    }

    /// Returns the retained messages of all topics that match `destination`, in publication order,
    /// and whether the list is complete.
    ///
    /// If any matching flagged message is paged out, the list has only the recent messages. A
    /// [`Replay`] must then deliver all of the flagged messages.
    pub(crate) fn matching(&self, destination: &Destination) -> (Vec<Arc<Message>>, bool) {
        let flagged = self
            .histories(destination)
            .filter_map(|it| it.flagged.as_ref());
        let flagged: Option<Vec<_>> = flagged
            .map(|it| Some((it.number, it.body.clone()?)))
            .collect();
        let is_complete = flagged.is_some();
        (
            self.merge_recent(destination, flagged.unwrap_or_default()),
            is_complete,
        )
    }

    /// Like [`Self::matching`], but always leaves the flagged messages to a [`Replay`].
    pub(crate) fn matching_recent(&self, destination: &Destination) -> Vec<Arc<Message>> {
        self.merge_recent(destination, Vec::new())
    }

    /// Adds the recent messages that match `destination` to `found`, and sorts all by their
    /// positions.
    fn merge_recent(
        &self,
        destination: &Destination,
        mut found: Vec<(u64, Arc<Message>)>,
    ) -> Vec<Arc<Message>> {
        found.extend(
            self.histories(destination)
                .flat_map(|it| it.recent.iter().cloned()),
        );
        found.sort_unstable_by_key(|(number, _)| *number);
        found.into_iter().map(|(_, message)| message).collect()
    }

    /// Returns the next batch of flagged messages for `replay`. The batch visits at most
    /// `max_topics` topics, in the order of their names.
    pub(crate) fn continue_replay(&self, replay: &Replay, max_topics: usize) -> ReplayBatch {
        let mut batch = ReplayBatch {
            cost: NAME_COST,
            ..ReplayBatch::default()
        };
        let mut found = BTreeMap::new();
        let (mut rest, mut is_complete) = (replay.clone(), true);
        for (index, history) in self
            .candidates(&replay.filter, replay.after.as_deref())
            .enumerate()
        {
            if index == max_topics.min(replay.max_topics) || batch.bytes >= BATCH_BYTES {
                is_complete = false;
                break;
            }
            batch.cost += NAME_COST;
            let is_wanted = |ids: RetainedIds| {
                ids.routed <= replay.last_id && replay.filter.includes(&history.topic)
            };
            let flagged = history.flagged.as_ref().filter(|it| is_wanted(it.ids));
            // The replay waits for the topic's oldest incoming message in two cases. If that
            // message was routed before the filter was bound, only the replay can deliver it. If it
            // was routed later, it could overtake the replayed copy of the message that it
            // replaces.
            let awaits_write = history
                .incoming
                .first()
                .is_some_and(|(ids, _)| flagged.is_some() || is_wanted(*ids));
            if awaits_write {
                (batch.is_blocked, is_complete) = (true, false);
                break;
            }
            if let Some(flagged) = flagged {
                batch.bytes += flagged.size;
                if flagged.is_persistent && replay.fact.is_some() {
                    batch.store_bytes += flagged.size + ENTRY_BYTES;
                }
                match &flagged.body {
                    None => batch.paged_out.push(history.topic.shared_name()),
                    Some(body) if batch.paged_out.is_empty() => {
                        batch.cost += COPY_COST;
                        found.insert(
                            flagged.number,
                            (history.topic.shared_name(), Arc::clone(body)),
                        );
                    }
                    // An earlier message is paged out, so this message must wait for a later batch.
                    // The loop continues only to find the other paged-out messages, so that all of
                    // them are loaded together.
                    Some(_) => {}
                }
            }
            if batch.paged_out.is_empty() {
                rest.after = Some(history.topic.shared_name());
                rest.max_topics = rest.max_topics.saturating_add(1);
            }
        }

        if !is_complete || !batch.paged_out.is_empty() {
            batch.rest = Some(rest);
        }
        batch.messages = found.into_values().collect();
        batch
    }

    /// Returns whether `topic` still has a flagged message that was published before `replay`
    /// began.
    pub(crate) fn is_current(&self, topic: &str, replay: &Replay) -> bool {
        self.flagged(topic)
            .is_some_and(|it| it.ids.routed <= replay.last_id)
    }

    /// Returns whether `topic` has, or is storing, a flagged message that was routed after
    /// `routed`.
    pub(crate) fn has_newer(&self, topic: &str, routed: StoredId) -> bool {
        let Some(history) = self.topics.get(topic) else {
            return false;
        };
        history
            .flagged
            .as_ref()
            .is_some_and(|it| it.ids.routed > routed)
            || history.incoming.iter().any(|(ids, _)| ids.routed > routed)
    }

    fn histories<'a>(&'a self, destination: &'a Destination) -> impl Iterator<Item = &'a History> {
        self.candidates(destination, None)
            .filter(move |it| destination.includes(&it.topic))
    }

    /// Returns the topics that may match `destination`, judging only by the part of its name before
    /// the first wildcard. If `after` is set, the list starts after that topic name.
    fn candidates<'a>(
        &'a self,
        destination: &'a Destination,
        after: Option<&'a str>,
    ) -> impl Iterator<Item = &'a History> {
        let name = destination.name();
        let (prefix, end) = if destination.is_physical() {
            (name, Bound::Included(name))
        } else if destination.is_composite() {
            ("", Bound::Unbounded)
        } else {
            // `a.>` also matches `a`, so the prefix does not include the dot.
            (
                name.split(['*', '>'])
                    .next()
                    .unwrap_or_default()
                    .trim_end_matches('.'),
                Bound::Unbounded,
            )
        };
        self.topics
            .range::<str, _>((after.map_or(Bound::Included(prefix), Bound::Excluded), end))
            .take_while(move |(name, _)| name.starts_with(prefix))
            .map(|(_, history)| &**history)
    }
}

/// Returns the size that a flagged message counts towards the limits. The size includes the topic's
/// name, because the message may be the only reason why the name stays in memory.
fn flagged_size(topic: &Destination, message: &Message) -> u64 {
    (topic.name().len() + message.size()) as u64
}

/// Returns the form in which a new subscriber receives the flagged `message`.
fn to_retained(message: &Message) -> Arc<Message> {
    let mut message = message.clone();
    let properties = message.properties_mut_unchecked();
    properties.remove(RETAIN);
    properties.set_unchecked(RETAINED, Value::Boolean(true));
    Arc::new(message)
}
