//! The in-memory message cache and its memory accounting.
//!
//! The recipients of a message share its memory. The message counts once towards the broker's
//! memory limit, and once towards the limit of each destination that holds it. Each further
//! recipient adds [`ENTRY_BYTES`] to both.

use std::cmp::Reverse;
use std::collections::{HashMap, hash_map};
use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock, Weak};

use corriere_broker_store::{RecoveredMessage, StoredId, job_id, readdress};
use corriere_core::collections::LookupMap;
use corriere_core::message::{self, Headers, Priority};
use corriere_core::quota::Charge;
use corriere_core::{Destination, Message, Timestamp};
use hashlink::DefaultHashBuilder;

use super::accounts::{Debit, Terms};
use super::errors::Expected;
use super::ids::{EntryKey, QueueKey, Target};
use super::usage::UsageToken;

/// Sentinel expiration time for messages that never expire.
const NEVER: Timestamp = Timestamp(u64::MAX);

/// Memory is short when only the last `1 / HEADROOM_DIVISOR` of the limit is left.
const HEADROOM_DIVISOR: u64 = 8;
/// That part is rounded down to a multiple of this size, so a very low memory limit has no shares.
const HEADROOM_UNIT_BYTES: u64 = 32 * 1024;

/// The memory that each further destination of a shared message needs for its own headers.
pub(crate) const HEADER_BYTES: u64 = 256;

/// The memory of an *extra entry*: the queue entry and reference of each recipient of a body after
/// the first, and the records that its consumer and its acceptor keep once it is dispatched.
pub(crate) const ENTRY_BYTES: u64 = 512;
/// The number of extra entries in the broker that are not charged, so that a low memory limit still
/// allows a topic to have many subscribers.
const FREE_ENTRIES: u64 = 16_384;
/// The bookkeeping of each further destination of a shared message, in extra entries.
const ENTRIES_PER_COPY: u64 = 2;

/// The state of a message's copy in temporary storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SpillState {
    Absent,
    Writing,
    Written,
}

/// One recipient's reference to a message whose body may be paged out.
///
/// Always release a reference with [`MessageCache::release`], because simply dropping it does not
/// update the cache's memory accounting.
#[derive(Debug)]
pub(crate) struct MessageRef {
    id: StoredId,
    /// Whether other references may have the same id. See [`MessageCache::share_with_id`].
    has_shared_id: bool,
    body: Option<Arc<Body>>,
    /// The destination whose memory usage includes this message.
    target: Target,
    size: u64,
    expiration: Timestamp,
    priority: Priority,
    is_persistent: bool,
    spill: SpillState,
    /// The hash of a scheduled message's job id. It has no meaning for other messages.
    job_key: u32,
}

/// A message held in memory for one destination. Its size is added to the destination's memory
/// usage only once, no matter how many references share it.
#[derive(Debug)]
struct Body {
    message: Arc<Message>,
    target: Target,
    size: u64,
    /// The key of the [`Content`] that the body is part of. Unset if nothing else can share the
    /// message.
    content: OnceLock<u64>,
    /// The number of extra entries that are released with the body.
    entries: u64,
}

/// A message in memory that several destinations can share. Their bodies differ only in
/// `JMSDestination`.
///
/// Content is found by comparison and not by id, so that copies share it again when they are paged
/// in, wherever they were read from.
#[derive(Debug)]
struct Content {
    message: Arc<Message>,
    body_count: u64,
    /// The body that was added last. The next subscription of the same topic reuses it.
    newest: Weak<Body>,
}

/// A message that has been routed but not yet enqueued.
#[derive(Debug)]
pub(crate) struct RoutedMessage {
    pub(crate) target: Target,
    pub(crate) message: MessageRef,
    /// One reference to the message for each durable subscription that matched the message when it
    /// was sent.
    pub(crate) copies: Vec<(QueueKey, MessageRef)>,
    /// The copies for the additional destinations that the message reaches through a composite,
    /// wildcard or virtual topic, sorted by id. Their own `forwards` lists are empty. The copies
    /// that are stored, here and in `copies`, have consecutive ids.
    pub(crate) forwards: Vec<RoutedMessage>,
    /// The quota charge of a scheduled message, which its queue takes over.
    pub(crate) charge: Option<Box<Charge>>,
    /// The charge to the sender's share of a nearly full store. Each queue that stores the message
    /// keeps a reference.
    pub(crate) store_charge: Option<Arc<Debit>>,
    pub(crate) _usage: UsageToken,
}

impl RoutedMessage {
    pub(crate) fn set_store_charge(&mut self, charge: Option<&Arc<Debit>>) {
        self.store_charge = charge.cloned();
        for forward in &mut self.forwards {
            forward.store_charge = charge.cloned();
        }
    }

    /// Splits the message into one `RoutedMessage` per destination.
    pub(crate) fn split(mut self) -> impl Iterator<Item = Self> {
        let forwards = std::mem::take(&mut self.forwards);
        std::iter::once(self).chain(forwards)
    }
}

impl MessageRef {
    /// Creates a reference to a message found during recovery. The body stays in the store until it
    /// is needed.
    pub(crate) fn recovered(recovered: &RecoveredMessage, target: Target) -> Self {
        Self {
            id: recovered.stored,
            has_shared_id: false,
            body: None,
            target,
            size: recovered.size,
            expiration: recovered.expiration.unwrap_or(NEVER),
            priority: recovered.priority,
            is_persistent: true,
            spill: SpillState::Absent,
            job_key: recovered.group.unwrap_or(0),
        }
    }

    pub(crate) fn job_key(&self) -> u32 {
        self.job_key
    }

    pub(crate) fn id(&self) -> StoredId {
        self.id
    }

    /// Returns the message, or `None` while it is paged out.
    pub(crate) fn body(&self) -> Option<&Arc<Message>> {
        self.body.as_deref().map(|body| &body.message)
    }

    /// Returns the message's in-memory size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn priority(&self) -> Priority {
        self.priority
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.is_persistent
    }

    pub(crate) fn expiration(&self) -> Option<Timestamp> {
        Some(self.expiration).filter(|expiration| *expiration != NEVER)
    }

    pub(crate) fn is_expired(&self, now: Timestamp) -> bool {
        self.expiration()
            .is_some_and(|expiration| expiration <= now)
    }

    pub(crate) fn can_page_out(&self) -> bool {
        (self.is_persistent || self.spill == SpillState::Written) && self.body.is_some()
    }

    pub(crate) fn spill_state(&self) -> SpillState {
        self.spill
    }
}

/// Computes how much memory would be freed by removing a set of queue entries. A shared body counts
/// only if all entries that refer to it are in the set.
#[derive(Debug, Default)]
pub(crate) struct ReleasePlan {
    /// The entries whose bodies would be freed.
    pub(crate) entries: Vec<EntryKey>,
    pub(crate) bytes: u64,
    by_body: LookupMap<*const Body, Vec<EntryKey>>,
}

impl ReleasePlan {
    pub(crate) fn add(&mut self, at: EntryKey, message: &MessageRef) {
        let Some(body) = &message.body else { return };
        let entries = self.by_body.entry(Arc::as_ptr(body)).or_default();
        entries.push(at);
        if entries.len() == Arc::strong_count(body) {
            self.bytes += body.size;
            self.entries.append(entries);
        }
    }
}

/// Creates message references and tracks how much memory the message bodies use.
#[derive(Debug, Default)]
pub(crate) struct MessageCache {
    limit: u64,
    used: u64,
    body_count: u64,
    /// The shareable messages in memory, keyed by a hash of their headers.
    contents: HashMap<u64, Content, DefaultHashBuilder>,
    used_by_target: HashMap<Target, u64, DefaultHashBuilder>,
    /// The debits of the bodies that were admitted while memory was short, keyed by the address of
    /// the body.
    debits: LookupMap<usize, Vec<Arc<Debit>>>,
    /// The number of extra entries that are not charged. At most [`FREE_ENTRIES`].
    free_entries: u64,
    charged_entries: HashMap<Target, u64, DefaultHashBuilder>,
    last_id: u64,
    /// The ids of released messages that have yet to be deleted from temporary storage.
    released_spills: Vec<StoredId>,
}

impl MessageCache {
    pub(crate) fn new(limit: u64) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Returns how memory is divided while it is short.
    pub(crate) fn terms(&self) -> Terms {
        Terms {
            limit: self.limit / 2,
            share: self.headroom() / 2,
            unnamed_share: self.headroom(),
        }
    }

    fn headroom(&self) -> u64 {
        self.limit / HEADROOM_DIVISOR / HEADROOM_UNIT_BYTES * HEADROOM_UNIT_BYTES
    }

    /// Returns `true` if the cache is full enough that idle message bodies should be paged out.
    ///
    /// Both the total size and the number of bodies are checked, because size accounting
    /// underestimates the header and index overhead of small messages.
    pub(crate) fn exceeds_paging_threshold(&self) -> bool {
        const LIMIT_BYTES_PER_BODY: u64 = 2_048;
        const MIN_BODIES: u64 = 32_768;
        self.used > self.limit / 2
            || self.body_count > (self.limit / LIMIT_BYTES_PER_BODY).max(MIN_BODIES)
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    pub(crate) fn used(&self) -> u64 {
        self.used
    }

    /// Returns the size of the backlog beyond which a subscription that may drop messages does so.
    /// It shrinks with the free memory, so that several slow consumers do not block the publishers
    /// either.
    pub(crate) fn shedding_threshold(&self) -> u64 {
        (self.limit.saturating_sub(self.used) / 2).max(self.limit / 64)
    }

    pub(crate) fn used_by(&self, target: Target) -> u64 {
        self.used_by_target.get(&target).copied().unwrap_or(0)
    }

    /// Returns the usage at which memory is short.
    pub(crate) fn shared_limit(&self) -> u64 {
        self.limit - self.headroom()
    }

    /// Returns whether `size` more bytes fit within the shared limit. An empty cache accepts any
    /// size.
    pub(crate) fn fits(&self, size: u64) -> bool {
        self.used == 0 || self.used.saturating_add(size) <= self.shared_limit()
    }

    /// Keeps `debit` until the body of `message` leaves memory. Equal messages can share a body.
    pub(crate) fn keep_debit(&mut self, message: &MessageRef, debit: &Arc<Debit>) {
        if let Some(body) = &message.body {
            self.debits
                .entry(Arc::as_ptr(body).addr())
                .or_default()
                .push(Arc::clone(debit));
        }
    }

    pub(crate) fn debit_of(&self, message: &MessageRef) -> Option<&Arc<Debit>> {
        self.debits
            .get(&Arc::as_ptr(message.body.as_ref()?).addr())?
            .first()
    }

    /// Returns the number of destinations that [`Self::largest_users`] visits.
    pub(crate) fn target_count(&self) -> u64 {
        self.used_by_target.len() as u64
    }

    /// Returns the `count` destinations that use the most bytes, largest first.
    pub(crate) fn largest_users(&self, count: usize) -> impl Iterator<Item = (Target, u64)> {
        let mut largest = Vec::with_capacity(count + 1);
        for (target, bytes) in &self.used_by_target {
            largest.push((Reverse(*bytes), *target));
            largest.sort_unstable();
            largest.truncate(count);
        }
        largest
            .into_iter()
            .map(|(Reverse(bytes), target)| (target, bytes))
    }

    /// Ensures that new messages get ids greater than `last`.
    pub(crate) fn resume_ids_after(&mut self, last: StoredId) {
        self.last_id = self.last_id.max(last.0);
    }

    /// Adds a message to the cache and assigns it an id. Adds the message's size to the memory
    /// usage of `target`, without checking the memory limit.
    #[inline]
    pub(crate) fn insert(&mut self, message: Arc<Message>, target: Target) -> MessageRef {
        let size = message.size() as u64;
        let body = self.allocate(message, target, size, false);
        self.refer_to(body)
    }

    /// Like [`Self::insert`], for one of several destinations of `message`. That destination's
    /// consumers see `header` as the `JMSDestination`.
    pub(crate) fn insert_shared(
        &mut self,
        message: &Arc<Message>,
        header: &Destination,
        target: Target,
    ) -> MessageRef {
        let body = self.allocate_shared(message, Some(header), target, message.size() as u64);
        self.refer_to(body)
    }

    #[inline]
    fn refer_to(&mut self, body: Arc<Body>) -> MessageRef {
        let headers = body.message.headers();
        MessageRef {
            id: self.next_id(),
            has_shared_id: false,
            target: body.target,
            size: body.size,
            expiration: headers.expiration.unwrap_or(NEVER),
            priority: headers.priority,
            is_persistent: headers.is_persistent(),
            spill: SpillState::Absent,
            job_key: job_id::key_of(&body.message).unwrap_or(0),
            body: Some(body),
        }
    }

    /// Returns the same `Arc` for all references that share their memory, or `None` if `message` is
    /// paged out.
    pub(crate) fn shared_message<'a>(
        &'a self,
        message: &'a MessageRef,
    ) -> Option<&'a Arc<Message>> {
        let body = message.body.as_deref()?;
        let content = body
            .content
            .get()
            .and_then(|key| self.contents.get(key).expected());
        Some(content.map_or(&body.message, |content| &content.message))
    }

    /// Creates a reference that has a new id but shares its body with `original`.
    pub(crate) fn share(&mut self, original: &MessageRef) -> MessageRef {
        let mut copy = self.share_with_id(original);
        self.give_own_id(&mut copy);
        copy
    }

    /// Like [`Self::share`], for a recipient that does not store the message. It uses up no id, so
    /// that the ids of stored messages stay dense however many subscribers a topic has.
    pub(crate) fn share_with_id(&mut self, original: &MessageRef) -> MessageRef {
        if let Some(body) = &original.body {
            self.add_entries(body.target, 1);
        }
        MessageRef {
            has_shared_id: true,
            body: original.body.clone(),
            ..*original
        }
    }

    fn give_own_id(&mut self, message: &mut MessageRef) {
        if message.has_shared_id {
            message.id = self.next_id();
            message.has_shared_id = false;
        }
    }

    /// Charges `count` extra entries to `target` and to the broker.
    #[inline]
    pub(crate) fn add_entries(&mut self, target: Target, count: u64) {
        let free = count.min(FREE_ENTRIES - self.free_entries);
        self.free_entries += free;
        let charged = count - free;
        if charged > 0 {
            *self.charged_entries.entry(target).or_default() += charged;
            self.used += charged * ENTRY_BYTES;
            self.charge(target, |bytes| bytes + charged * ENTRY_BYTES);
        }
    }

    /// Undoes [`Self::add_entries`], starting with the entries that were charged.
    pub(crate) fn remove_entries(&mut self, target: Target, count: u64) {
        let mut charged = 0;
        if !self.charged_entries.is_empty()
            && let hash_map::Entry::Occupied(mut held) = self.charged_entries.entry(target)
        {
            charged = count.min(*held.get());
            *held.get_mut() -= charged;
            if *held.get() == 0 {
                held.remove();
            }
            self.used -= charged * ENTRY_BYTES;
            self.charge(target, |bytes| bytes - charged * ENTRY_BYTES);
        }
        self.free_entries -= count - charged;
    }

    /// Releases a reference. Releasing the last reference to a body frees its memory.
    #[inline]
    pub(crate) fn release(&mut self, message: MessageRef) {
        if message.spill != SpillState::Absent {
            self.released_spills.push(message.id);
        }
        self.free(message.body);
    }

    pub(crate) fn take_released_spills(&mut self) -> Vec<StoredId> {
        std::mem::take(&mut self.released_spills)
    }

    /// Sets the spill state of `message`. This can change its id, because each spilled copy needs
    /// its own.
    pub(crate) fn set_spill_state(&mut self, message: &mut MessageRef, state: SpillState) {
        self.give_own_id(message);
        message.spill = state;
    }

    pub(crate) fn release_routed(&mut self, routed: RoutedMessage) {
        routed
            .copies
            .into_iter()
            .for_each(|(_, copy)| self.release(copy));
        routed
            .forwards
            .into_iter()
            .for_each(|forward| self.release_routed(forward));
        self.release(routed.message);
    }

    /// Evicts the body of a stored message from memory. Returns `false` if the message is not
    /// eligible for paging.
    pub(crate) fn page_out(&mut self, message: &mut MessageRef) -> bool {
        if !message.can_page_out() {
            return false;
        }
        if let Some(body) = &message.body
            && Arc::strong_count(body) > 1
        {
            // Other subscriptions keep the body in memory, so this one can rejoin them when it is
            // paged in.
            self.allow_sharing(&body.message, body);
        }
        self.free(message.body.take());
        true
    }

    /// Drops the body of a message that will never be paged in.
    pub(crate) fn drop_body(&mut self, message: &mut MessageRef) {
        self.free(message.body.take());
    }

    pub(crate) fn page_in(&mut self, message: &mut MessageRef, body: &Arc<Message>) {
        debug_assert!(message.body.is_none(), "the message is not paged out");
        let header = body.headers().destination.as_ref();
        let body = self.allocate_shared(body, header, message.target, message.size);
        self.free(message.body.replace(body));
    }

    pub(crate) fn next_id(&mut self) -> StoredId {
        self.last_id += 1;
        StoredId(self.last_id)
    }

    pub(crate) fn last_id(&self) -> StoredId {
        StoredId(self.last_id)
    }

    /// Charges `size` bytes to the destination, and also to the broker unless `message` is a copy
    /// that shares the memory of another body.
    #[inline]
    fn allocate(
        &mut self,
        message: Arc<Message>,
        target: Target,
        size: u64,
        is_copy: bool,
    ) -> Arc<Body> {
        let (new_bytes, entries) = if is_copy {
            (HEADER_BYTES, ENTRIES_PER_COPY)
        } else {
            (size, 0)
        };
        self.add_entries(target, entries);
        self.body_count += 1;
        self.used += new_bytes;
        self.charge(target, |bytes| bytes + size);
        Arc::new(Body {
            message,
            target,
            size,
            content: OnceLock::new(),
            entries,
        })
    }

    /// Returns a body for `message` that shares the memory of an equal message, if there is one.
    fn allocate_shared(
        &mut self,
        message: &Arc<Message>,
        header: Option<&Destination>,
        target: Target,
        size: u64,
    ) -> Arc<Body> {
        let key = self.content_key(message, size);
        let Some(content) = self
            .contents
            .get(&key)
            .filter(|it| has_same_content(&it.message, message))
        else {
            let body = self.allocate(readdress(message, header), target, size, false);
            self.allow_sharing(message, &body);
            return body;
        };

        if let Some(body) = content.newest.upgrade()
            && body.target == target
            && body.message.headers().destination.as_ref() == header
        {
            self.add_entries(target, 1);
            return body;
        }

        let body = self.allocate(readdress(&content.message, header), target, size, true);
        if let Some(content) = self.contents.get_mut(&key).expected() {
            body.content.get_or_init(|| key);
            content.body_count += 1;
            content.newest = Arc::downgrade(&body);
        }
        body
    }

    /// Lets other destinations share `body`, a copy of `message`. Does nothing if a different
    /// message with the same id is in memory.
    fn allow_sharing(&mut self, message: &Arc<Message>, body: &Arc<Body>) {
        let key = self.content_key(message, body.size);
        if let hash_map::Entry::Vacant(slot) = self.contents.entry(key)
            && body.content.set(key).is_ok()
        {
            slot.insert(Content {
                message: Arc::clone(message),
                body_count: 1,
                newest: Arc::downgrade(body),
            });
        }
    }

    fn content_key(&self, message: &Message, size: u64) -> u64 {
        // A scheduled job and a dead letter have the id of their message, but not its size or
        // expiration.
        let Headers {
            message_id,
            timestamp,
            expiration,
            ..
        } = message.headers();
        self.contents
            .hasher()
            .hash_one((message_id, timestamp, expiration, size))
    }

    fn free(&mut self, body: Option<Arc<Body>>) {
        let Some(body) = body else { return };
        let (target, address) = (body.target, Arc::as_ptr(&body).addr());
        let Some(Body {
            size,
            content,
            entries,
            ..
        }) = Arc::into_inner(body)
        else {
            return self.remove_entries(target, 1);
        };

        if !self.debits.is_empty() {
            self.debits.remove(&address);
        }
        self.remove_entries(target, entries);
        let mut freed = size;
        if let Some(key) = content.into_inner()
            && let hash_map::Entry::Occupied(mut content) = self.contents.entry(key)
        {
            content.get_mut().body_count -= 1;
            if content.get().body_count == 0 {
                content.remove();
            } else {
                freed = HEADER_BYTES;
            }
        }
        self.body_count -= 1;
        self.used -= freed;
        self.charge(target, |bytes| bytes - size);
    }

    fn charge(&mut self, target: Target, update: impl Fn(u64) -> u64) {
        let bytes = self.used_by_target.entry(target).or_default();
        *bytes = update(*bytes);
        if *bytes == 0 {
            self.used_by_target.remove(&target);
        }
    }
}

/// Returns whether two messages differ only in the headers that each recipient has its own value
/// for.
fn has_same_content(this: &Arc<Message>, that: &Arc<Message>) -> bool {
    if Arc::ptr_eq(this, that) {
        return true;
    }
    let common = |it: &Message| {
        let mut headers = it.headers().clone();
        headers.destination = None;
        headers.delivery_count = 0;
        headers
    };

    // Copies that were loaded together already share their bytes, which saves comparing megabytes.
    let shares_bytes = match (this.body(), that.body()) {
        (message::Body::Text(Some(this)), message::Body::Text(Some(that))) => {
            Arc::ptr_eq(this, that)
        }
        (message::Body::Bytes(this), message::Body::Bytes(that)) => {
            std::ptr::eq::<[u8]>(&this.as_bytes()[..], &that.as_bytes()[..])
        }
        _ => false,
    };
    common(this) == common(that)
        && this.properties() == that.properties()
        && (shares_bytes || this.body() == that.body())
}
