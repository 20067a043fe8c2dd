//! The messages that a transaction has sent, and how they leave memory before the commit.
//!
//! Each recipient's copy leaves memory like a queued message: it is paged out once the store or
//! temporary storage holds it.
//!
//! A topic message needs one step before that. Its non-durable subscribers are normally chosen at
//! the commit, which needs the message for their selectors. When memory is short, the message is
//! instead *bound* to the current subscribers, each of which gets a copy. Messages are bound oldest
//! first, so a later subscriber misses only the start of a transaction.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_core::collections::LookupMap;
use corriere_core::internal::DestinationInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, Message, MessageId};

use super::cache::{MessageCache, MessageRef, RoutedMessage, SpillState};
use super::destinations::{Destinations, RetainedMessages};
use super::errors::Expected;
use super::ids::{ConnectionKey, Target};

/// One destination's part of a transacted send.
#[derive(Debug)]
pub(crate) struct UncommittedSend {
    pub(crate) routed: RoutedMessage,
    /// The id for duplicate detection, if the message is stored.
    pub(crate) id: Option<MessageId>,
    /// Whether `routed.copies` includes the non-durable subscriptions of the topic.
    /// `routed.message` then has a body only if the topic will retain it.
    pub(crate) is_bound: bool,
    /// Whether the message asks to be retained, but has lost its body for lack of memory.
    pub(crate) is_unretained: bool,
    /// The number of copies that go to the store. They come first.
    stored_copies: usize,
    is_being_stored: bool,
}

impl UncommittedSend {
    fn copy_mut(&mut self, number: usize) -> Option<&mut MessageRef> {
        match self.routed.target {
            Target::Queue(_) if number == 0 => Some(&mut self.routed.message),
            Target::Queue(_) => None,
            Target::Topic(_) => self.routed.copies.get_mut(number).map(|(_, copy)| copy),
        }
    }

    /// Returns whether the send keeps its message in memory even after it has been stored.
    fn needs_eviction(&self) -> bool {
        matches!(self.routed.target, Target::Topic(_)) || self.stored_copies == 0
    }

    fn is_in_memory(&self) -> bool {
        self.routed.message.body().is_some()
            || self.routed.copies.iter().any(|(_, it)| it.body().is_some())
    }
}

/// Identifies one recipient's copy among the sends of a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyKey {
    send: usize,
    copy: usize,
    pub(crate) id: StoredId,
}

/// Bound sends that stay in memory because their topic will retain them.
#[derive(Debug, Default)]
struct KeptSends {
    indexes: BTreeSet<usize>,
    bytes: u64,
}

/// The sends of one transaction, in ascending order of store id.
#[derive(Debug, Default)]
pub(crate) struct UncommittedSends {
    sends: Vec<UncommittedSend>,
    /// The memory that the sends use.
    bytes: u64,
    /// The number of sends whose store write has not completed.
    storing_count: usize,
    /// The sends with copies that are on disk and in memory.
    pageable: Vec<usize>,
    /// The first send that [`Self::bind_next`] has not visited.
    next_to_bind: usize,
    /// The first send that [`Self::spill_next`] has not visited. It is at most `next_to_bind`.
    next_to_spill: usize,
    /// The sends that a policy retains, and those that have the retain property.
    recent: KeptSends,
    flagged: KeptSends,
    /// The size of the latest message with the retain property for each topic, including blocked
    /// sends, and the sum.
    reserved: LookupMap<Arc<str>, u64>,
    reserved_bytes: u64,
    /// The latest retained sends of each topic, separately for those with and without the retain
    /// property.
    retained_by_topic: LookupMap<(Target, bool), VecDeque<usize>>,
}

impl UncommittedSends {
    /// Adds a send. `id` is set if the send is being written to the store. Returns `true` if the
    /// send needs [`Self::bind_next`] or [`Self::spill_next`] to leave memory.
    pub(crate) fn push(&mut self, routed: RoutedMessage, id: Option<MessageId>) -> bool {
        let is_being_stored = id.is_some();
        let stored_copies = if is_being_stored {
            routed.copies.len().max(1)
        } else {
            0
        };
        self.storing_count += usize::from(is_being_stored);
        let send = UncommittedSend {
            routed,
            id,
            is_bound: false,
            is_unretained: false,
            stored_copies,
            is_being_stored,
        };
        let needs_eviction = send.needs_eviction();
        self.sends.push(send);
        needs_eviction
    }

    /// Adds a send of a prepared transaction that was found in the store.
    pub(crate) fn push_recovered(&mut self, routed: RoutedMessage, id: Option<MessageId>) {
        let send = UncommittedSend {
            routed,
            id,
            is_bound: false,
            is_unretained: false,
            stored_copies: 1,
            is_being_stored: false,
        };
        self.sends.push(send);
    }

    /// Reserves the memory that keeps `message`, which has the retain property, until `topic`
    /// retains it. Fails if the transaction would need more than `budget_bytes`.
    pub(crate) fn reserve_retained(
        &mut self,
        topic: &Destination,
        message: &Message,
        budget_bytes: u64,
    ) -> Result<(), ProviderError> {
        let size = (topic.name().len() + message.size()) as u64;
        let replaced = self.reserved.get(topic.name()).copied().unwrap_or(0);
        let total = self.reserved_bytes - replaced + size;
        RetainedMessages::check_size("its transaction", total, topic, budget_bytes)?;
        self.reserved.insert(topic.shared_name(), size);
        self.reserved_bytes = total;
        Ok(())
    }

    /// Records that the latest sends use `bytes` of memory together.
    pub(crate) fn charge(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    pub(crate) fn len(&self) -> usize {
        self.sends.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sends.is_empty()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn bound_count(&self) -> usize {
        self.next_to_bind
    }

    /// Returns whether [`Self::spill_next`] has caught up with [`Self::bind_next`].
    pub(crate) fn awaits_binding(&self) -> bool {
        self.next_to_spill == self.next_to_bind
    }

    pub(crate) fn is_being_stored(&self) -> bool {
        self.storing_count > 0
    }

    /// Returns the ids of the sends whose messages are stored.
    pub(crate) fn stored_ids(&self) -> impl Iterator<Item = &MessageId> {
        self.sends.iter().filter_map(|send| send.id.as_ref())
    }

    pub(crate) fn into_vec(self) -> Vec<UncommittedSend> {
        self.sends
    }

    /// Returns whether at least `count` messages go to `target`.
    pub(crate) fn has_messages_for(&self, target: Target, count: u64) -> bool {
        self.sends.len() as u64 >= count && self.sends_to(target).count() as u64 >= count.max(1)
    }

    /// Returns whether the messages for `target` use at least `bytes` of memory.
    pub(crate) fn holds_bytes_for(&self, target: Target, bytes: u64) -> bool {
        let in_memory = self.sends_to(target).filter(|send| send.is_in_memory());
        self.bytes >= bytes
            && in_memory
                .map(|send| send.routed.message.size())
                .sum::<u64>()
                >= bytes
    }

    fn sends_to(&self, target: Target) -> impl Iterator<Item = &UncommittedSend> {
        self.sends
            .iter()
            .filter(move |send| send.routed.target == target)
    }

    /// Records that the store has written the send `stored`. Returns `true` if it can now be paged
    /// out.
    pub(crate) fn on_stored(&mut self, stored: StoredId) -> bool {
        let Ok(index) = self
            .sends
            .binary_search_by_key(&stored, |send| send.routed.message.id())
        else {
            return false;
        };
        let send = &mut self.sends[index];
        self.storing_count -= usize::from(std::mem::take(&mut send.is_being_stored));
        let is_pageable = send.is_bound || matches!(send.routed.target, Target::Queue(_));
        if is_pageable {
            self.pageable.push(index);
        }
        is_pageable
    }

    /// Pages out the copies of one send that are on disk. Returns `false` if there is no such send.
    pub(crate) fn page_out_one(&mut self, cache: &mut MessageCache) -> bool {
        let Some(index) = self.pageable.pop() else {
            return false;
        };
        let (send, used_before) = (&mut self.sends[index], cache.used());
        let written_copies = if send.is_being_stored {
            0
        } else {
            send.stored_copies
        };
        for number in 0.. {
            let Some(copy) = send.copy_mut(number) else {
                break;
            };
            if number < written_copies || copy.spill_state() == SpillState::Written {
                cache.page_out(copy);
            }
        }
        self.bytes = self.bytes.saturating_sub(used_before - cache.used());
        true
    }

    /// Returns the send that [`Self::bind_next`] visits next.
    pub(crate) fn next_unbound(&self) -> Option<&RoutedMessage> {
        self.sends.get(self.next_to_bind).map(|send| &send.routed)
    }

    /// Visits the next send, and binds it if it goes to a topic. Returns `false` if all sends have
    /// been visited. `origin` is the publisher's connection.
    pub(crate) fn bind_next(
        &mut self,
        origin: Option<ConnectionKey>,
        destinations: &Destinations,
        retained: &RetainedMessages,
        cache: &mut MessageCache,
    ) -> bool {
        let index = self.next_to_bind;
        let Some(send) = self.sends.get_mut(index) else {
            return false;
        };
        self.next_to_bind += 1;
        let routed = &mut send.routed;
        let target @ Target::Topic(topic) = routed.target else {
            return true;
        };
        let Some(body) = routed.message.body().expected() else {
            return true;
        };
        for queue in destinations.non_durable_queues(topic, origin, body) {
            routed.copies.push((queue, cache.share(&routed.message)));
        }
        send.is_bound = true;
        self.pageable.push(index);

        // The message is still needed if the topic retains it, until newer messages displace it.
        let is_flagged = RetainedMessages::is_flagged(body);
        let capacity = match destinations
            .name(target)
            .filter(|it| it.is_physical() && !it.is_temporary())
        {
            None => 0,
            Some(_) if is_flagged => 1,
            Some(name) => destinations.limits(name, Some(target)).retained_messages as usize,
        };
        let size = routed.message.size();
        let kept = self.kept(is_flagged);
        kept.indexes.insert(index);
        kept.bytes += size;
        let latest = self
            .retained_by_topic
            .entry((target, is_flagged))
            .or_default();
        latest.push_back(index);
        if latest.len() > capacity
            && let Some(displaced) = latest.pop_front()
        {
            self.stop_retaining(displaced, is_flagged, cache);
            self.sends[displaced].is_unretained = false;
        }
        // Only bridged and forwarded messages, which reserve nothing, can exceed the overdraft.
        let limit = if is_flagged {
            retained.overdraft_bytes()
        } else {
            retained.budget_bytes()
        };
        while self.kept(is_flagged).bytes > limit
            && let Some(oldest) = self.kept(is_flagged).indexes.first().copied()
        {
            self.stop_retaining(oldest, is_flagged, cache);
            self.sends[oldest].is_unretained = is_flagged;
        }
        true
    }

    fn kept(&mut self, is_flagged: bool) -> &mut KeptSends {
        if is_flagged {
            &mut self.flagged
        } else {
            &mut self.recent
        }
    }

    fn stop_retaining(&mut self, index: usize, is_flagged: bool, cache: &mut MessageCache) {
        if self.kept(is_flagged).indexes.remove(&index) {
            let size = self.sends[index].routed.message.size();
            self.kept(is_flagged).bytes -= size;
            let (message, used_before) = (&mut self.sends[index].routed.message, cache.used());
            cache.drop_body(message);
            self.bytes = self.bytes.saturating_sub(used_before - cache.used());
        }
    }

    /// Visits the next send that [`Self::bind_next`] has visited, and calls `spill` for each of its
    /// copies that is only in memory. Returns the send's destination, or `None` if there is no such
    /// send.
    pub(crate) fn spill_next(
        &mut self,
        cache: &mut MessageCache,
        mut spill: impl FnMut(CopyKey, &MessageRef, &MessageCache),
    ) -> Option<Target> {
        let index = self.next_to_spill;
        let send = self.sends[..self.next_to_bind].get_mut(index)?;
        self.next_to_spill += 1;
        for number in send.stored_copies.. {
            let Some(copy) = send.copy_mut(number) else {
                break;
            };
            if copy.spill_state() == SpillState::Absent {
                cache.set_spill_state(copy, SpillState::Writing);
                spill(
                    CopyKey {
                        send: index,
                        copy: number,
                        id: copy.id(),
                    },
                    copy,
                    cache,
                );
            }
        }
        Some(send.routed.target)
    }

    /// Records the result of spilling a copy. Does nothing if the copy belonged to an earlier
    /// transaction with the same id.
    pub(crate) fn on_spilled(&mut self, key: CopyKey, state: SpillState, cache: &mut MessageCache) {
        let copy = self
            .sends
            .get_mut(key.send)
            .and_then(|send| send.copy_mut(key.copy));
        let Some(copy) = copy.filter(|copy| copy.id() == key.id) else {
            return;
        };
        cache.set_spill_state(copy, state);
        if state != SpillState::Written {
            self.next_to_spill = self.next_to_spill.min(key.send);
        } else if self.pageable.last() != Some(&key.send) {
            self.pageable.push(key.send);
        }
    }
}
