//! Tracks which consumer owns each of a queue's message groups (`JMSXGroupID`).
//!
//! A group can be reassigned only when all of its dispatched messages are settled. A group is
//! blocked while any of its messages is awaiting redelivery. Together, these rules ensure that a
//! group's messages are processed by one consumer at a time, in queue order.
//!
//! The messages behind a postponed one stay blocked until it is settled. It is likely to be
//! postponed again, and the dispatcher would otherwise scan the queue for them after each of its
//! turns.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_core::collections::LookupMap;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{GROUP_FIRST, GROUP_SEQUENCE};
use corriere_core::{Message, Value};

use crate::machine::errors::Expected;
use crate::machine::ids::{ConsumerKey, Position};

/// The maximum number of idle groups whose owner is remembered. A group is idle if it has no
/// unsettled messages. The least recently used groups are evicted first.
const MAX_IDLE_GROUPS: usize = 4_096;

/// The hash of a group id. Groups whose hashes collide are treated as one group.
pub(crate) type GroupKey = u32;

/// Specifies which consumers may receive the next message of a JMS message group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Access {
    Any,
    Owner(ConsumerKey),
    Blocked,
}

/// The reason why a message group must stay with its current consumer: one of its messages is
/// unsettled or delayed.
#[derive(Clone, Copy, Debug)]
pub(super) enum GroupHold {
    /// The message is in flight or reserved for redelivery.
    Unsettled,
    Delayed,
}

/// A bit set of the dispatcher's lanes. A lane is a set of consumers that share a selector and a
/// cursor. Several lanes can map to one bit, which at worst causes an unnecessary rescan.
pub(super) type LaneMask = u64;

/// The range of a group's messages that the dispatcher has skipped.
#[derive(Debug)]
pub(super) struct Skipped {
    /// The lowest sequence number among the skipped messages.
    pub(super) from: u64,
    first: Position,
    last: Position,
    /// The dispatch lanes (sets of consumers that share a cursor) that skipped the messages.
    pub(super) lanes: LaneMask,
}

#[derive(Debug, Default)]
struct Group {
    /// The consumer that owns the group, or `None` if ownership was revoked. A group without an
    /// owner is removed once it is idle.
    owner: Option<ConsumerKey>,
    /// The position of the first message of this group that was dispatched to the current owner.
    first: Option<Position>,
    /// The position of the message that closed the group with a negative `JMSXGroupSeq`.
    closed_by: Option<Position>,
    unsettled: u64,
    delayed: u64,
    skipped: Option<Skipped>,
    last_used: u64,
}

impl Group {
    fn is_idle(&self) -> bool {
        self.unsettled == 0 && self.delayed == 0
    }

    fn count(&mut self, hold: GroupHold) -> &mut u64 {
        match hold {
            GroupHold::Unsettled => &mut self.unsettled,
            GroupHold::Delayed => &mut self.delayed,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Groups {
    /// Whether the queue has at most one consumer. Its groups then only keep messages behind one
    /// that awaits redelivery, so an idle one is forgotten, and no message is flagged as the first.
    pub(super) is_unshared: bool,
    groups: LookupMap<GroupKey, Group>,
    /// The postponed messages, from their release until they are settled or fail. Their groups are
    /// not removed meanwhile.
    postponed: BTreeSet<(GroupKey, Position)>,
    dispatch_count: u64,
    /// The number of message groups that remained after the last eviction of idle groups.
    /// Determines when the next eviction runs.
    retained: usize,
    /// The skipped messages that may have become deliverable. The dispatcher must rewind its
    /// cursors to them.
    pub(super) rewinds: Vec<Skipped>,
}

impl Groups {
    /// Returns who may receive the message at `position`.
    pub(super) fn access(&self, key: GroupKey, position: Position) -> Access {
        match self.groups.get(&key) {
            None => Access::Any,
            Some(_) if self.follows_postponed(key, position) => Access::Blocked,
            Some(Group {
                owner: Some(owner),
                delayed: 0,
                ..
            }) => Access::Owner(*owner),
            Some(group) if group.is_idle() => Access::Any,
            Some(_) => Access::Blocked,
        }
    }

    fn postponed_in(&self, key: GroupKey) -> impl DoubleEndedIterator<Item = Position> {
        let all = self
            .postponed
            .range((key, Position::MIN)..=(key, Position::MAX));
        all.map(|(_, position)| *position)
    }

    #[inline]
    fn follows_postponed(&self, key: GroupKey, position: Position) -> bool {
        !self.postponed.is_empty()
            && self
                .postponed_in(key)
                .next()
                .is_some_and(|first| first < position)
            && !self.postponed.contains(&(key, position))
    }

    /// Records that the delayed message at `position` is postponed. Whichever consumer is free
    /// gives the message its turn, so the group loses its owner.
    pub(super) fn postpone(&mut self, key: GroupKey, position: Position) {
        self.postponed.insert((key, position));
        self.revoke(key);
    }

    /// Lets the messages continue that are behind the one at `position`, if that was postponed.
    #[inline]
    pub(super) fn end_postponement(&mut self, key: GroupKey, position: Position) {
        if !self.postponed.remove(&(key, position)) {
            return;
        }
        if let Some(group) = self.groups.get_mut(&key).expected()
            && group.delayed == 0
        {
            self.rewinds.extend(group.skipped.take());
        }
        self.update(key, |_| {});
    }

    /// Records that the dispatcher skipped the message at `position`, because the message's group
    /// was blocked or owned by another consumer.
    pub(super) fn skip(&mut self, key: GroupKey, position: Position, lanes: LaneMask) {
        if let Some(group) = self.groups.get_mut(&key).expected() {
            let from = position.sequence();
            let skipped = group.skipped.get_or_insert(Skipped {
                from,
                first: position,
                last: position,
                lanes,
            });
            skipped.from = skipped.from.min(from);
            skipped.first = skipped.first.min(position);
            skipped.last = skipped.last.max(position);
            skipped.lanes |= lanes;
        }
    }

    /// Records that a message was dispatched to `consumer`, and makes that consumer the owner of
    /// the message's group.
    pub(super) fn assign(
        &mut self,
        key: GroupKey,
        consumer: ConsumerKey,
        position: Position,
        message: &Message,
    ) {
        let has_postponed = !self.postponed.is_empty() && self.postponed_in(key).next().is_some();
        let Some(group) = self.groups.get_mut(&key).expected() else {
            return;
        };
        // A group that is reused before its closing message is settled restarts with the same
        // owner. Waiting for the acknowledgement would deadlock a consumer that acknowledges in
        // batches.
        let is_restarted = group
            .closed_by
            .take_if(|it| it.sequence() < position.sequence())
            .is_some();
        if group.owner.replace(consumer).is_none() || is_restarted {
            group.first = Some(position);
        }

        if matches!(
            message.properties().get(GROUP_SEQUENCE),
            Some(Value::Int(..0))
        ) {
            group.closed_by = Some(position);
        }

        // A postponed message can pass skipped ones, which wait behind another postponed message of
        // a higher priority.
        if !has_postponed {
            group.skipped.take_if(|skipped| skipped.last <= position);
        }

        self.dispatch_count += 1;
        group.last_used = self.dispatch_count;
        if self.groups.len() >= 2 * self.retained.max(MAX_IDLE_GROUPS) {
            self.evict();
        }
    }

    /// Frees the group table if no group has an owner.
    pub(super) fn shrink(&mut self) {
        if self.groups.is_empty() {
            self.groups.clear();
        }
    }

    fn evict(&mut self) {
        let idle = self.groups.iter().filter(|(_, group)| group.is_idle());
        let mut idle: Vec<_> = idle.map(|(key, group)| (group.last_used, *key)).collect();
        idle.sort_unstable();
        idle.into_iter()
            .rev()
            .skip(MAX_IDLE_GROUPS)
            .for_each(|(_, key)| self.revoke(key));
        self.retained = self.groups.len();
    }

    /// Sets `JMSXGroupFirstForConsumer` if `message` is the first one that the group's current
    /// owner receives from the group. Otherwise removes the property, because a forwarded message
    /// may still carry the value from an earlier delivery.
    pub(super) fn flag_first(&self, key: GroupKey, position: Position, message: &mut Arc<Message>) {
        if self.is_unshared {
            return;
        }
        if self
            .groups
            .get(&key)
            .is_some_and(|group| group.first == Some(position))
        {
            Arc::make_mut(message)
                .properties_mut_unchecked()
                .set_unchecked(GROUP_FIRST, Value::Boolean(true));
        } else if message.properties().get(GROUP_FIRST).is_some() {
            Arc::make_mut(message)
                .properties_mut_unchecked()
                .remove(GROUP_FIRST);
        }
    }

    pub(super) fn add_hold(&mut self, (key, hold): (GroupKey, GroupHold)) {
        *self.groups.entry(key).or_default().count(hold) += 1;
    }

    pub(super) fn remove_hold(&mut self, (key, hold): (GroupKey, GroupHold)) {
        self.update(key, |group| *group.count(hold) -= 1);
    }

    /// Unassigns a message group from its consumer. The group can be reassigned once it has no
    /// unsettled messages.
    pub(super) fn revoke(&mut self, key: GroupKey) {
        self.update(key, |group| group.owner = None);
    }

    /// Unassigns every message group whose owning consumer matches `filter`.
    pub(super) fn revoke_from(&mut self, filter: impl Fn(ConsumerKey) -> bool) {
        let owned = self
            .groups
            .iter()
            .filter(|(_, group)| group.owner.is_some_and(&filter));
        owned
            .map(|(key, _)| *key)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|key| self.revoke(key));
    }

    /// Applies `change` to a message group. If the group is then no longer assigned to a consumer,
    /// or its last delayed message is no longer delayed, requests a cursor rewind so that the
    /// dispatcher revisits the group's skipped messages.
    fn update(&mut self, key: GroupKey, change: impl FnOnce(&mut Group)) {
        let last_postponed = if self.postponed.is_empty() {
            None
        } else {
            self.postponed_in(key).next_back()
        };
        let Some(group) = self.groups.get_mut(&key).expected() else {
            return;
        };

        let was_delayed = group.delayed > 0;
        change(group);
        if let Some(last) = last_postponed {
            if group.delayed == 0 {
                self.rewinds
                    .extend(group.skipped.take_if(|skipped| skipped.first <= last));
            }
            return;
        }

        let is_released = group.is_idle()
            && (self.is_unshared || group.owner.is_none() || group.closed_by.is_some());
        if is_released || (was_delayed && group.delayed == 0) {
            self.rewinds.extend(group.skipped.take());
        }
        if is_released {
            self.groups.remove(&key);
        }
    }
}
