//! Keeps the messages that wait for their own retry or for a retry in their group, while other
//! messages pass them.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use corriere_core::Message;
use corriere_core::attempts::{MAX_WAITING_BYTES, MIN_WAITING_MESSAGE_BYTES};
use tokio::time::Instant;

use super::entry::UnackedMessage;

/// The waiting messages of one consumer, which are known by their arrival numbers.
#[derive(Debug, Default)]
pub(super) struct Retries {
    /// The failed messages, by due time and arrival.
    delayed: BTreeMap<(Instant, u64), Delayed>,
    /// The postponed messages that are due, by due time and arrival. They hold back their groups
    /// until they get a turn.
    turns: BTreeMap<(Instant, u64), Delayed>,
    groups: HashMap<String, Group>,
    count: usize,
    bytes: usize,
}

#[derive(Debug)]
struct Delayed {
    /// The group that the message holds back.
    group: Option<String>,
    bytes: usize,
    takes_turns: bool,
}

#[derive(Debug, Default)]
struct Group {
    /// The number of the group's delayed messages.
    delayed: usize,
    /// The group's postponed messages, until they are settled or fail. They are likely to be
    /// postponed again, so their followers keep waiting here during their turns. In the prefetch
    /// buffer, the followers would leave the broker no room for other groups.
    postponed: BTreeSet<u64>,
    /// The arrival number and the size of each message that the group holds back.
    followers: Vec<(u64, usize)>,
}

impl Group {
    fn holds_back(&self, arrival: u64) -> bool {
        let follows_postponed = self.postponed.first().is_some_and(|first| *first < arrival)
            && !self.postponed.contains(&arrival);
        self.delayed > 0 || follows_postponed
    }
}

impl Retries {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_WAITING_BYTES
    }

    /// Returns whether a postponed message waits for its turn.
    pub(super) fn has_turns(&self) -> bool {
        !self.turns.is_empty()
    }

    /// Keeps a message until `due`, and holds back `group` meanwhile.
    pub(super) fn delay(
        &mut self,
        arrival: u64,
        entry: &UnackedMessage,
        group: Option<&str>,
        due: Instant,
    ) {
        let takes_turns = entry.postponed_until.is_some();
        if let Some(id) = group {
            let group = self.groups.entry(id.to_owned()).or_default();
            group.delayed += 1;
            if takes_turns {
                group.postponed.insert(arrival);
            }
        }
        let bytes = charge(&entry.message);
        self.delayed.insert(
            (due, arrival),
            Delayed {
                group: group.map(str::to_owned),
                bytes,
                takes_turns,
            },
        );
        self.count += 1;
        self.bytes += bytes;
    }

    /// Keeps a message if its group is held back. Returns `false` if the group is not held back.
    pub(super) fn hold_back(&mut self, arrival: u64, message: &Message) -> bool {
        if !self.holds_groups() {
            return false;
        }
        let Some(group) = message.group_id().and_then(|id| self.groups.get_mut(id)) else {
            return false;
        };
        if !group.holds_back(arrival) {
            return false;
        }
        let bytes = charge(message);
        group.followers.push((arrival, bytes));
        self.count += 1;
        self.bytes += bytes;
        true
    }

    /// Moves the messages whose delay is over to `ready`, or lets them wait for their turn.
    pub(super) fn end_delays(&mut self, now: impl Fn() -> Instant, ready: &mut BTreeSet<u64>) {
        while let Some(first) = self.delayed.first_entry()
            && first.key().0 <= now()
        {
            let ((due, arrival), delayed) = first.remove_entry();
            if delayed.takes_turns {
                self.turns.insert((due, arrival), delayed);
            } else {
                self.end_wait(arrival, delayed, ready);
            }
        }
    }

    /// Moves one message to `ready` before it is `due`. Does nothing unless it waits here.
    pub(super) fn end_delay(&mut self, due: Instant, arrival: u64, ready: &mut BTreeSet<u64>) {
        if let Some(delayed) = self.delayed.remove(&(due, arrival)) {
            self.end_wait(arrival, delayed, ready);
        }
    }

    /// Moves the postponed message that has been due the longest to `ready`, if one is due.
    pub(super) fn give_turn(&mut self, ready: &mut BTreeSet<u64>) {
        let Some(((_, arrival), delayed)) = self.turns.pop_first() else {
            return;
        };
        self.end_wait(arrival, delayed, ready);
    }

    fn end_wait(&mut self, arrival: u64, delayed: Delayed, ready: &mut BTreeSet<u64>) {
        ready.insert(arrival);
        self.count -= 1;
        self.bytes -= delayed.bytes;
        if let Some(id) = delayed.group {
            self.groups
                .get_mut(&id)
                .expect("a group stays until its last delay ends")
                .delayed -= 1;
            self.release_followers(&id, ready);
        }
    }

    /// Records that a message is settled or has failed. If it was postponed, the later ones of its
    /// group may continue.
    pub(super) fn end_postponement(
        &mut self,
        arrival: u64,
        message: &Message,
        ready: &mut BTreeSet<u64>,
    ) {
        if let Some(id) = message.group_id()
            && let Some(group) = self.groups.get_mut(id)
            && group.postponed.remove(&arrival)
        {
            self.release_followers(id, ready);
        }
    }

    pub(super) fn holds_groups(&self) -> bool {
        !self.groups.is_empty()
    }

    /// Moves the messages that the group `id` no longer holds back to `ready`.
    fn release_followers(&mut self, id: &str, ready: &mut BTreeSet<u64>) {
        let Some(group) = self.groups.get_mut(id) else {
            return;
        };
        if group.delayed > 0 {
            return;
        }
        for (arrival, bytes) in std::mem::take(&mut group.followers) {
            if group.holds_back(arrival) {
                group.followers.push((arrival, bytes));
            } else {
                self.count -= 1;
                self.bytes -= bytes;
                ready.insert(arrival);
            }
        }
        if group.postponed.is_empty() {
            self.groups.remove(id);
        }
    }
}

fn charge(message: &Message) -> usize {
    message.size().max(MIN_WAITING_MESSAGE_BYTES)
}
