//! The messages that wait for a retry, their own or their group's, while others pass them.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use corriere_core::Message;
use corriere_core::attempts::{MAX_WAITING_BYTES, MIN_WAITING_MESSAGE_BYTES};
use tokio::time::Instant;

/// The waiting messages of one consumer, which are known by their arrival numbers.
#[derive(Debug, Default)]
pub(super) struct Retries {
    /// The failed messages, by due time and arrival.
    delayed: BTreeMap<(Instant, u64), Delayed>,
    groups: HashMap<String, Group>,
    count: usize,
    bytes: usize,
}

#[derive(Debug)]
struct Delayed {
    /// The group that the message holds back.
    group: Option<String>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Group {
    /// The number of its delayed messages, which is at least 1.
    delayed: usize,
    followers: Vec<u64>,
    follower_bytes: usize,
}

impl Retries {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_WAITING_BYTES
    }

    /// Returns the message that is due first.
    pub(super) fn first(&self) -> Option<u64> {
        self.delayed.first_key_value().map(|((_, arrival), _)| *arrival)
    }

    /// Keeps a message until `due`, and holds back `group` meanwhile.
    pub(super) fn delay(&mut self, arrival: u64, message: &Message, group: Option<&str>, due: Instant) {
        if let Some(group) = group {
            self.groups.entry(group.to_owned()).or_default().delayed += 1;
        }
        let bytes = charge(message);
        self.delayed.insert((due, arrival), Delayed { group: group.map(str::to_owned), bytes });
        self.count += 1;
        self.bytes += bytes;
    }

    /// Keeps a message if its group is held back. Returns `false` if it is not.
    pub(super) fn hold_back(&mut self, arrival: u64, message: &Message) -> bool {
        if self.groups.is_empty() {
            return false;
        }
        let Some(group) = message.group_id().and_then(|id| self.groups.get_mut(id)) else { return false };
        let bytes = charge(message);
        group.followers.push(arrival);
        group.follower_bytes += bytes;
        self.count += 1;
        self.bytes += bytes;
        true
    }

    /// Moves the messages whose wait is over to `ready`.
    pub(super) fn end_delays(&mut self, now: impl Fn() -> Instant, ready: &mut BTreeSet<u64>) {
        while let Some(first) = self.delayed.first_entry()
            && first.key().0 <= now()
        {
            let ((_, arrival), Delayed { group, bytes }) = first.remove_entry();
            ready.insert(arrival);
            self.count -= 1;
            self.bytes -= bytes;
            if let Some(id) = group {
                self.end_hold(&id, ready);
            }
        }
    }

    fn end_hold(&mut self, id: &str, ready: &mut BTreeSet<u64>) {
        let group = self.groups.get_mut(id).expect("a group stays until its last delay ends");
        group.delayed -= 1;
        if group.delayed == 0 {
            self.count -= group.followers.len();
            self.bytes -= group.follower_bytes;
            ready.extend(&group.followers);
            self.groups.remove(id);
        }
    }
}

fn charge(message: &Message) -> usize {
    message.size().max(MIN_WAITING_MESSAGE_BYTES)
}
