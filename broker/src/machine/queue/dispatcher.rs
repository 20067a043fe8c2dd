//! Matches a queue's ready messages with its consumers.
//!
//! Consumers with the same selector form a *lane* and share one cursor into the queue. The cursor
//! skips messages that no consumer in the lane may receive, so each message is examined once per
//! selector. Lanes advance independently, so a lane that is waiting for a message to be paged in
//! does not delay other lanes.
//!
//! A message in a message group can go only to the consumer that owns the group. If that consumer
//! has no credit, the message would block the whole lane. The dispatcher therefore moves the
//! consumer to a private lane with a copy of the cursor, and the shared lane skips the message. The
//! private cursor marks where the consumer must resume, so no list of skipped messages is needed.
//! The consumer rejoins the shared lane after catching up.
//!
//! A postponed message keeps its position, so many of them would starve all later messages. Those
//! that are due therefore become ready one at a time, the longest due first: after each other
//! message of a lane, and when the lane has no other.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::{replace, take};

use corriere_core::Selector;
use corriere_core::internal::{MessageInternals, SelectorInternals};

use super::backlog::{Backlog, Turn};
use super::cursor::Cursor;
use super::entry::EntryState;
use super::groups::{Access, GroupKey, LaneMask};
use crate::machine::budget::{VISIT_COST, WorkBudget};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConsumerKey, Position};

/// The maximum number of `Lane`s to keep after their last consumer has closed. Some clients open a
/// new consumer for every receive call. If the new consumer has the same selector, it reuses the
/// lane's cursor instead of rescanning the queue.
const MAX_UNUSED_LANES: usize = 16;

type LaneId = u64;

/// The order in which consumers are served: highest priority first, then round-robin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: Reverse<i8>,
    last_dispatch: u64,
    key: ConsumerKey,
}

#[derive(Debug)]
struct Member {
    rank: Rank,
    shared_lane: LaneId,
    /// The consumer's current dispatch lane (its cursor into the queue). This is `shared_lane`,
    /// unless the consumer has temporarily moved to a private lane.
    lane: LaneId,
    /// Whether the consumer has credit to receive another message from the queue.
    has_demand: bool,
}

#[derive(Debug, Default)]
struct Lane {
    id: LaneId,
    selector: Option<Selector>,
    cursor: Cursor,
    /// This lane's bit in a `LaneMask`. A message group sets the bit to record that this lane
    /// skipped some of the group's messages. A private lane uses the same bit as the lane that it
    /// was forked from.
    mask: LaneMask,
    /// The consumer that has exclusive use of this dispatch lane, or `None` if the lane is shared.
    private_to: Option<ConsumerKey>,
    /// The number of consumers that share this lane, including any that have temporarily moved to a
    /// private lane.
    members: usize,
    /// The consumers that have credit and are not locked out by an exclusive consumer.
    eligible: BTreeSet<Rank>,
    /// Number of messages skipped in the current dispatch pass.
    skipped_in_pass: usize,
    /// Number of consecutive messages skipped since this lane last dispatched a message.
    skipped_in_row: usize,
    /// Messages skipped since the cursor was last at the end of the queue.
    skipped_in_scan: usize,
    /// Whether a postponed message is next, if one is due.
    is_postponed_next: bool,
    /// Where the search for a postponed message resumes. The selector has rejected those before it.
    next_turn: Turn,
}

impl Lane {
    /// Makes the postponed message ready that has been due the longest and matches the selector.
    /// Returns `false` if there is none, or if the budget is spent.
    fn give_turn(&mut self, backlog: &mut Backlog, work: &mut WorkBudget) -> bool {
        while let Some((due, position)) = backlog.next_turn(self.next_turn) {
            if work.is_spent() {
                return false;
            }
            work.charge(VISIT_COST);
            self.next_turn = (due, position.successor());
            // A message that is paged out must become ready to be paged in.
            if let Some(selector) = &self.selector
                && let Some(entry) = backlog.get(position).expected()
                && let Some(body) = entry.body()
            {
                work.charge(selector.cost(body.header_size()));
                if !entry.matches(Some(selector), body) {
                    continue;
                }
            }
            backlog.set_state(position, EntryState::Ready);
            self.is_postponed_next = false;
            return true;
        }
        false
    }
}

/// The action that the dispatcher takes for the next message at a `Lane`'s cursor.
enum Action {
    Dispatch(Rank),
    /// Skip the message, because the selector does not match, its message group is blocked, or a
    /// consumer in another lane owns the group. Holds the group's key if the lane must revisit the
    /// message when the group is released.
    Skip(Option<GroupKey>),
    /// Move the consumer that owns the message group to a private lane, because that consumer has
    /// no credit and would stall the shared lane.
    Fork(ConsumerKey),
    /// Unassign the message group from its consumer, because that consumer's selector does not
    /// match the message.
    Revoke(GroupKey),
}

#[derive(Debug, Default)]
pub(crate) struct Dispatcher {
    // The values are boxed because a map allocates room for several of them, and most queues have
    // one consumer.
    members: BTreeMap<ConsumerKey, Box<Member>>,
    /// Sorted by id.
    #[allow(clippy::vec_box, reason = "removing a lane moves all later ones")]
    lanes: Vec<Box<Lane>>,
    last_lane: LaneId,
    /// The lanes (per-selector cursors) that have no consumers and are kept for reuse, least
    /// recently used first.
    unused_lanes: VecDeque<LaneId>,
    /// The exclusive consumers in failover order. The first consumer is active and the rest are on
    /// standby.
    exclusive: Vec<Rank>,
    dispatch_count: u64,
    /// Whether any lane stopped early in the current dispatch pass because it reached
    /// `StepLimits::skips` or spent the work budget.
    has_yielded: bool,
    /// The lane with which a search starts. It moves past a lane that has spent the work budget, so
    /// that an expensive selector cannot starve the others.
    first_lane: LaneId,
    /// The messages that failed to match at least one selector in the current dispatch pass.
    unmatched: Vec<Position>,
    /// Consumers that must acknowledge a message before they can receive another, and that have not
    /// been reported as slow yet.
    stalled: BTreeSet<ConsumerKey>,
    /// Whether the queue is scheduled for dispatch.
    is_scheduled: bool,
    /// Whether an operator has paused the queue, which locks out all consumers.
    is_paused: bool,
}

impl Dispatcher {
    /// Returns whether a consumer has been added since the broker started. The first one creates
    /// the first lane.
    pub(crate) fn has_had_consumer(&self) -> bool {
        self.last_lane > 0
    }

    pub(super) fn add(
        &mut self,
        key: ConsumerKey,
        selector: Option<&Selector>,
        priority: i8,
        is_exclusive: bool,
    ) {
        let shared = self
            .lanes
            .iter()
            .find(|it| it.private_to.is_none() && it.selector.as_ref() == selector);
        let id = match shared {
            Some(lane) => lane.id,
            None => {
                let used = self
                    .lanes
                    .iter()
                    .fold(0, |used: LaneMask, lane| used | lane.mask);
                let mask = 1 << (used.trailing_ones() % LaneMask::BITS);
                self.add_lane(Lane {
                    selector: selector.cloned(),
                    mask,
                    ..Lane::default()
                })
            }
        };
        if let Some(lane) = find_lane_mut(&mut self.lanes, id).expected() {
            lane.members += 1;
        }

        self.unused_lanes.retain(|unused| *unused != id);
        let rank = Rank {
            priority: Reverse(priority),
            last_dispatch: 0,
            key,
        };
        self.members.insert(
            key,
            Box::new(Member {
                rank,
                shared_lane: id,
                lane: id,
                has_demand: false,
            }),
        );
        if is_exclusive {
            self.exclusive.push(rank);
            self.exclusive[1..].sort_by_key(|rank| rank.priority);
            if self.exclusive.len() == 1 {
                self.refresh_eligibility();
            }
        }
    }

    fn add_lane(&mut self, lane: Lane) -> LaneId {
        self.last_lane += 1;
        self.lanes.push(Box::new(Lane {
            id: self.last_lane,
            ..lane
        }));
        self.last_lane
    }

    fn remove_lane(&mut self, id: LaneId) {
        if let Some(index) = lane_index(&self.lanes, id).expected() {
            self.lanes.remove(index);
        }
    }

    /// Removes a closed consumer that has settled its messages. Returns `true` if it was the active
    /// exclusive consumer.
    pub(crate) fn remove(&mut self, key: ConsumerKey) -> bool {
        self.set_demand(key, false);
        self.stalled.remove(&key);
        let Some(member) = self.members.remove(&key).expected() else {
            return false;
        };

        if member.lane != member.shared_lane {
            self.remove_lane(member.lane);
        }
        if let Some(lane) = find_lane_mut(&mut self.lanes, member.shared_lane).expected() {
            lane.members -= 1;
            self.unused_lanes
                .extend((lane.members == 0).then_some(member.shared_lane));
        }

        if self.unused_lanes.len() > MAX_UNUSED_LANES
            && let Some(oldest) = self.unused_lanes.pop_front()
        {
            self.remove_lane(oldest);
        }

        let was_active = self.exclusive_consumer() == Some(key);
        self.exclusive.retain(|rank| rank.key != key);
        if was_active {
            match self.exclusive_consumer() {
                Some(successor) => self.update(successor, |_| {}),
                None => self.refresh_eligibility(),
            }
        }
        was_active
    }

    /// Frees the unused lanes if there is no consumer. Call this only if the queue is empty,
    /// because the lanes' cursors are lost.
    pub(super) fn shrink(&mut self) {
        if self.members.is_empty() {
            *self = Self {
                is_scheduled: self.is_scheduled,
                is_paused: self.is_paused,
                ..Self::default()
            };
        }
    }

    /// Returns the queue's consumers, including closed consumers that have unsettled messages.
    pub(crate) fn consumers(&self) -> impl Iterator<Item = ConsumerKey> {
        self.members.keys().copied()
    }

    pub(super) fn has_consumers(&self) -> bool {
        !self.members.is_empty()
    }

    pub(super) fn exclusive_consumer(&self) -> Option<ConsumerKey> {
        self.exclusive.first().map(|rank| rank.key)
    }

    /// Returns the consumer that gets all of the queue's messages: the exclusive one, or the only
    /// one.
    pub(crate) fn sole_consumer(&self) -> Option<ConsumerKey> {
        if self.members.len() == 1 {
            self.consumers().next()
        } else {
            self.exclusive_consumer()
        }
    }

    fn is_locked_out(&self, key: ConsumerKey) -> bool {
        self.is_paused
            || self
                .exclusive_consumer()
                .is_some_and(|exclusive| exclusive != key)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
        self.refresh_eligibility();
    }

    fn refresh_eligibility(&mut self) {
        self.members
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|key| self.update(key, |_| {}));
    }

    /// Applies `change` to a consumer's state and keeps the lane's `eligible` set in sync.
    fn update(&mut self, key: ConsumerKey, change: impl FnOnce(&mut Member)) {
        let is_locked_out = self.is_locked_out(key);
        let Some(member) = self.members.get_mut(&key).expected() else {
            return;
        };
        if member.has_demand
            && let Some(lane) = find_lane_mut(&mut self.lanes, member.lane).expected()
        {
            lane.eligible.remove(&member.rank);
        }
        change(member);
        if member.has_demand
            && !is_locked_out
            && let Some(lane) = find_lane_mut(&mut self.lanes, member.lane).expected()
        {
            lane.eligible.insert(member.rank);
        }
    }

    /// Records whether a consumer has credit to receive another message from the queue.
    pub(crate) fn set_demand(&mut self, key: ConsumerKey, has_demand: bool) {
        self.update(key, |member| member.has_demand = has_demand);
    }

    /// Moves a consumer to the back of the round-robin order for its priority.
    pub(super) fn rotate(&mut self, key: ConsumerKey) {
        if self.dispatch_count > 0
            && self
                .members
                .get(&key)
                .is_some_and(|it| it.rank.last_dispatch == self.dispatch_count)
        {
            return;
        }
        self.dispatch_count += 1;
        let count = self.dispatch_count;
        self.update(key, |member| member.rank.last_dispatch = count);
    }

    /// Sets whether the lane of the consumer `key` continues with a postponed message.
    pub(super) fn set_postponed_next(&mut self, key: ConsumerKey, is_postponed_next: bool) {
        if let Some(member) = self.members.get(&key).expected()
            && let Some(lane) = find_lane_mut(&mut self.lanes, member.lane).expected()
        {
            lane.is_postponed_next = is_postponed_next;
        }
    }

    /// Returns the first in-memory message that can be dispatched now, and the highest-ranked
    /// consumer that can receive it.
    pub(super) fn select(
        &mut self,
        backlog: &mut Backlog,
        max_skips: usize,
        work: &mut WorkBudget,
    ) -> Option<(Position, ConsumerKey)> {
        loop {
            let first_ready = backlog.first_ready();
            if backlog.needs_rescan() {
                self.rescan(backlog);
            }
            let (mut best, mut is_stale) = (None, false);
            let (first, count) = (
                self.lanes.partition_point(|lane| lane.id < self.first_lane),
                self.lanes.len(),
            );
            for turn in first..first + count {
                if work.is_spent() {
                    break;
                }
                let index = if turn < count { turn } else { turn - count };
                if self.lanes[index].eligible.is_empty() {
                    continue;
                }
                if let Some(found) =
                    self.seek(index, backlog, first_ready, max_skips, work, &mut is_stale)
                    && best.is_none_or(|best: (Position, Rank)| found < best)
                {
                    best = Some(found);
                }
                if work.is_spent() {
                    (self.first_lane, self.has_yielded) = (self.lanes[index].id + 1, true);
                }
            }
            if !is_stale {
                return best.map(|(position, rank)| (position, rank.key));
            }
            self.remove_deserted_lanes();
        }
    }

    /// Moves the cursors back to the messages that may have become deliverable.
    #[cold]
    fn rescan(&mut self, backlog: &mut Backlog) {
        let (rewinds, requeued) = backlog.take_rescan();
        let first_new_turn = backlog.take_first_new_turn();
        for lane in &mut self.lanes {
            if let Some(turn) = first_new_turn {
                lane.next_turn = lane.next_turn.min(turn);
            }
            let Lane { cursor, mask, .. } = &mut **lane;
            rewinds
                .iter()
                .filter(|it| it.lanes & *mask != 0)
                .for_each(|it| cursor.rewind(it.from));
            requeued
                .iter()
                .for_each(|position| cursor.revisit(*position, backlog));
        }
    }

    /// Removes the private lanes whose consumers have returned to their shared lanes.
    fn remove_deserted_lanes(&mut self) {
        self.lanes.retain(|lane| match lane.private_to {
            Some(key) => self
                .members
                .get(&key)
                .is_some_and(|member| member.lane == lane.id),
            None => true,
        });
    }

    /// Advances a lane's cursor to the first deliverable message, and returns the message's
    /// position and recipient. Sets `is_stale` if the search changed state that other lanes depend
    /// on, in which case the caller must search those lanes again.
    fn seek(
        &mut self,
        index: usize,
        backlog: &mut Backlog,
        first_ready: Option<Position>,
        max_skips: usize,
        work: &mut WorkBudget,
        is_stale: &mut bool,
    ) -> Option<(Position, Rank)> {
        let lanes_in_use = self.lanes.len() - self.unused_lanes.len();
        while !work.is_spent() {
            work.charge(VISIT_COST);
            let lane = &mut self.lanes[index];
            let head = lane.cursor.head(backlog, first_ready);
            if backlog.has_turns()
                && (lane.is_postponed_next || head.is_none())
                && lane.give_turn(backlog, work)
            {
                *is_stale = true;
                return None;
            }
            let Some(position) = head else {
                (lane.skipped_in_row, lane.skipped_in_scan) = (0, 0);
                let key = lane.private_to?;
                self.update(key, |member| member.lane = member.shared_lane);
                *is_stale = true;
                return None;
            };
            let action = self.examine(&self.lanes[index], position, backlog, work)?;
            let lane = &mut self.lanes[index];
            match action {
                Action::Dispatch(rank) => {
                    lane.skipped_in_row = 0;
                    return Some((position, rank));
                }
                Action::Skip(..) if lane.skipped_in_pass * lanes_in_use >= max_skips => {
                    // A long search must not keep the postponed messages waiting.
                    lane.is_postponed_next = true;
                    self.has_yielded = true;
                    return None;
                }
                Action::Skip(group) => {
                    lane.cursor.skip(position);
                    lane.skipped_in_pass += 1;
                    lane.skipped_in_row += 1;
                    lane.skipped_in_scan += 1;
                    match group {
                        Some(group) => backlog.groups.skip(group, position, lane.mask),
                        None if self.unmatched.last() == Some(&position) => {}
                        None => self.unmatched.push(position),
                    }
                }
                Action::Fork(owner) => {
                    let (selector, cursor, mask) =
                        (lane.selector.clone(), lane.cursor.clone(), lane.mask);
                    let private = self.add_lane(Lane {
                        selector,
                        cursor,
                        mask,
                        private_to: Some(owner),
                        ..Lane::default()
                    });
                    self.update(owner, |member| member.lane = private);
                }
                Action::Revoke(group) => {
                    backlog.groups.revoke(group);
                    *is_stale = true;
                    return None;
                }
            }
        }
        None
    }

    /// Decides what `lane` (a group of consumers that scan the queue together) does with the
    /// ready message at `position`. Returns `None` if the message must be paged in first.
    #[inline]
    fn examine(
        &self,
        lane: &Lane,
        position: Position,
        backlog: &Backlog,
        work: &mut WorkBudget,
    ) -> Option<Action> {
        let entry = backlog.get(position)?;
        let mut matches = |lane: &Lane| {
            let body = entry.body()?;
            if let Some(selector) = &lane.selector {
                work.charge(selector.cost(body.header_size()));
            }
            Some(entry.matches(lane.selector.as_ref(), body))
        };

        // A lane does not have to return to a message that its selector rejects when the group is
        // released.
        let skip_group = |is_match: Option<bool>| {
            Action::Skip(if is_match == Some(false) {
                None
            } else {
                entry.group
            })
        };
        let action = match entry
            .group
            .map_or(Access::Any, |group| backlog.groups.access(group, position))
        {
            Access::Any => Action::Dispatch(*lane.eligible.first()?),
            Access::Blocked => return Some(skip_group(matches(lane))),
            Access::Owner(key) => {
                let owner = self.members.get(&key).expected()?;
                let owners_lane = find_lane(&self.lanes, owner.lane).expected()?;
                if lane.eligible.contains(&owner.rank) {
                    Action::Dispatch(owner.rank)
                } else if owner.lane == lane.id {
                    return Some(Action::Fork(key));
                } else if owners_lane.selector == lane.selector || matches(owners_lane)? {
                    return Some(skip_group(matches(lane)));
                } else {
                    Action::Revoke(entry.group?)
                }
            }
        };
        Some(if matches(lane)? {
            action
        } else {
            Action::Skip(None)
        })
    }

    /// Ends a dispatch pass. Returns `true` if another pass is needed, because a `Lane` reached the
    /// limit on the number of messages that it may skip in one pass.
    pub(crate) fn end_pass(&mut self) -> bool {
        for lane in &mut self.lanes {
            lane.skipped_in_pass = 0;
        }
        take(&mut self.has_yielded)
    }

    /// Clears the `unmatched` list and returns those of its messages that no consumer wants,
    /// because every lane in use has skipped them.
    #[inline]
    pub(crate) fn take_unwanted(&mut self) -> Vec<Position> {
        if self.unmatched.is_empty() {
            return Vec::new();
        }
        let in_use = || {
            self.lanes
                .iter()
                .filter(|lane| lane.members > 0 || lane.private_to.is_some())
        };
        self.unmatched.sort_unstable();
        self.unmatched.dedup();
        self.unmatched
            .retain(|position| in_use().all(|lane| lane.cursor.has_skipped(*position)));
        take(&mut self.unmatched)
    }

    /// Returns the positions of the messages to page in, starting with those that consumers need
    /// soonest.
    ///
    /// Each `Lane` (the consumers that share a selector) reads ahead one message per unit of
    /// consumer credit. A lane that keeps skipping messages reads further ahead, so that it finds a
    /// matching message sooner.
    pub(crate) fn read_ahead(
        &self,
        backlog: &Backlog,
        max_loads: usize,
        mut credit: impl FnMut(ConsumerKey) -> u64,
    ) -> Vec<Position> {
        let mut wanted = Vec::new();
        for lane in self.lanes.iter().filter(|lane| !lane.eligible.is_empty()) {
            let credit = lane
                .eligible
                .iter()
                .flat_map(|rank| 0..credit(rank.key))
                .take(max_loads)
                .count();
            let next = lane
                .cursor
                .remaining(backlog)
                .take(lane.skipped_in_row.clamp(credit, max_loads));
            // Stop at the first unloaded entry. Loads beyond it could use up the read-ahead limits
            // and starve it.
            let mut is_resident = true;
            let next = next.take_while(|it| replace(&mut is_resident, backlog.get(*it).is_some()));
            // No selector is evaluated, because these messages have no body.
            let work = &mut WorkBudget::default();
            let next = next.filter(|it| {
                backlog.needs_load(*it) && self.examine(lane, *it, backlog, work).is_none()
            });
            wanted.extend(
                next.enumerate()
                    .map(|(index, position)| (index, lane.skipped_in_row, position)),
            );
        }
        wanted.sort_unstable();
        wanted.into_iter().map(|(.., position)| position).collect()
    }

    /// Returns the consumer's `Lane` (its selector and backlog cursor) if the cursor still has
    /// ready messages to examine. Returns `None` otherwise, or if another consumer has exclusive
    /// access to the queue.
    fn unfinished_lane(&self, key: ConsumerKey, backlog: &Backlog) -> Option<&Lane> {
        let lane = find_lane(&self.lanes, self.members.get(&key)?.lane)?;
        (!self.is_locked_out(key) && lane.cursor.remaining(backlog).next().is_some())
            .then_some(lane)
    }

    /// Returns how many messages have been skipped so far in the search for a message for this
    /// consumer. Returns `None` if no search is in progress.
    pub(crate) fn scan_progress(&self, key: ConsumerKey, backlog: &Backlog) -> Option<usize> {
        self.unfinished_lane(key, backlog)
            .map(|lane| lane.skipped_in_scan)
    }

    /// Returns whether the selector of every eligible consumer has rejected the message at
    /// `position`.
    pub(crate) fn is_unmatched(&self, position: Position) -> bool {
        let members = self
            .members
            .iter()
            .filter(|(key, _)| !self.is_locked_out(**key));
        let mut lanes = members.filter_map(|(_, member)| find_lane(&self.lanes, member.lane));
        lanes.all(|lane| lane.selector.is_some() && lane.cursor.has_skipped(position))
    }

    /// Returns whether messages are waiting to be examined for consumer `key`, but neither it nor
    /// any consumer that shares its cursor (its `Lane`) has credit.
    pub(crate) fn lacks_credit(&self, key: ConsumerKey, backlog: &Backlog) -> bool {
        self.unfinished_lane(key, backlog)
            .is_some_and(|lane| lane.eligible.is_empty())
    }

    /// Adds a consumer to the `stalled` set or removes it. Returns `true` if the set changed.
    pub(crate) fn set_stalled(&mut self, key: ConsumerKey, is_stalled: bool) -> bool {
        if is_stalled {
            self.stalled.insert(key)
        } else {
            self.stalled.remove(&key)
        }
    }

    pub(crate) fn has_stalled(&self) -> bool {
        !self.stalled.is_empty()
    }

    pub(crate) fn take_stalled(&mut self) -> BTreeSet<ConsumerKey> {
        take(&mut self.stalled)
    }

    /// Records that the queue is scheduled for dispatch. Returns `false` if it already was.
    pub(crate) fn mark_scheduled(&mut self) -> bool {
        !replace(&mut self.is_scheduled, true)
    }

    pub(crate) fn clear_scheduled(&mut self) {
        self.is_scheduled = false;
    }
}

fn lane_index(lanes: &[Box<Lane>], id: LaneId) -> Option<usize> {
    lanes.binary_search_by_key(&id, |lane| lane.id).ok()
}

fn find_lane(lanes: &[Box<Lane>], id: LaneId) -> Option<&Lane> {
    Some(&lanes[lane_index(lanes, id)?])
}

fn find_lane_mut(lanes: &mut [Box<Lane>], id: LaneId) -> Option<&mut Lane> {
    let index = lane_index(lanes, id)?;
    Some(&mut lanes[index])
}
