//! Decides which records of a partition may be delivered, and what to commit. This module performs
//! no I/O.
//!
//! Kafka does not count deliveries, so a record that crashes the process is found by narrowing
//! down. An owner delivers only below the *claim* that it has committed, and removes the claim when
//! it releases the partition. A claim that the next owner finds therefore marks a crash, and bounds
//! the *suspects*.
//!
//! | Crashes before the suspects are settled | The next owner |
//! | --- | --- |
//! | 1 | Claims 200 records at a time |
//! | 2 | Claims so few that at most 16 are running |
//! | 3 | Delivers the suspects one at a time, and commits each attempt first |
//!
//! Only a committed attempt counts as a failure, so a crash costs the other records nothing. Each
//! step leaves fewer suspects for the next, slower one, so a process that is killed for other
//! reasons loses little time.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::checkpoint::{Checkpoint, MAX_RESERVED_BITS, Retry, reserved_bits};

const CLAIM_RECORDS: i64 = if cfg!(test) { 16 } else { 10_000 };
const CLAIM_RECORDS_AFTER_CRASH: i64 = if cfg!(test) { 4 } else { 200 };
const RUNNING_RECORDS_AFTER_TWO_CRASHES: i64 = if cfg!(test) { 2 } else { 16 };
const CRASHES_UNTIL_ISOLATION: u32 = 3;

/// What to do with the next record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// Deliver it.
    Deliver { retry: Retry, is_redelivered: bool },
    /// Drop it, because an earlier owner has settled it.
    Skip,
    /// Offer it again after a settlement or a commit.
    Wait,
    /// Call [`Ledger::begin_attempt`] when no other suspect is running in this process, and offer
    /// it again.
    Isolate,
}

/// The progress of one owner in one partition.
///
/// The owner [offers](Self::offer) the records in order, and [settles](Self::settle) them in any
/// order. It commits one [checkpoint](Self::checkpoint) at a time, periodically and whenever the
/// ledger [needs](Self::needs_commit) one, and reports each success to [`Self::on_commit`].
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The offset below which every record has been delivered or skipped.
    next: i64,
    /// The delivered offsets that are not settled, in ascending order.
    unsettled: VecDeque<i64>,
    /// The number of bits that a commit may need to tell the `unsettled` offsets from the settled
    /// records between them.
    reserved_bits: usize,
    /// The ranges that earlier owners have settled, in ascending order.
    settled_ahead: VecDeque<Range<i64>>,
    /// The latest timestamp that a record in `settled_ahead` can have.
    latest_settled_timestamp: u64,
    /// The latest timestamp of a record that this or an earlier owner has fetched.
    latest_timestamp: u64,
    retries: BTreeMap<i64, Retry>,
    /// The number of unsettled records that are not running, as far as [`Self::set_held`] knows.
    held: usize,
    attempt: Option<i64>,
    crashes: u32,
    suspect_end: i64,
    delivered_end: i64,
    /// The last checkpoint of this owner that Kafka has confirmed.
    committed: Checkpoint,
}

impl Ledger {
    /// Continues from the previous owner's last commit. `log_end` is the end of the partition, if
    /// it is known.
    pub(super) fn take_over(previous: Checkpoint, log_end: Option<i64>) -> Self {
        let mut ledger = Self {
            next: previous.offset,
            settled_ahead: previous.settled.into(),
            latest_settled_timestamp: previous.latest_timestamp,
            latest_timestamp: previous.latest_timestamp,
            retries: previous.retries.into_iter().collect(),
            crashes: previous.crashes,
            suspect_end: previous.suspect_end,
            delivered_end: previous.delivered_end,
            ..Self::default()
        };
        if let Some(offset) = previous.attempt {
            ledger.retries.entry(offset).or_default().failures += 1;
        }

        if let Some(claim) = previous.claim {
            let reached = claim.min(log_end.unwrap_or(claim));
            ledger.delivered_end = ledger.delivered_end.max(reached);
            if ledger.crashes < CRASHES_UNTIL_ISOLATION {
                ledger.crashes += 1;
                ledger.suspect_end = reached;
            }
        }
        ledger
    }

    /// Takes an end of the partition that was read after the takeover. No earlier owner has seen
    /// the records behind it.
    pub(super) fn on_log_end(&mut self, log_end: i64) {
        // This owner may have passed that end by now, and begun an attempt of the next record.
        let reached = log_end.max(self.next + 1);
        self.suspect_end = self.suspect_end.min(reached);
        self.delivered_end = self.delivered_end.min(reached);
    }

    /// Returns the lowest offset that [`Self::offer`] accepts.
    pub(super) fn next_offset(&self) -> i64 {
        self.next
    }

    /// Returns the offset below which every record is settled.
    pub(super) fn watermark(&self) -> i64 {
        self.unsettled.front().copied().unwrap_or(self.next)
    }

    pub(super) fn unsettled(&self) -> usize {
        self.unsettled.len()
    }

    /// Passes the offsets below `offset`, which have no records because of compaction, retention or
    /// transactions.
    pub(super) fn advance(&mut self, offset: i64) {
        self.next = self.next.max(offset);
        while self
            .settled_ahead
            .front()
            .is_some_and(|range| range.end <= self.next)
        {
            self.settled_ahead.pop_front();
        }
    }

    /// Records the timestamp of a record before it is offered. Returns `true` if an earlier owner
    /// has settled another record at its offset, as happens when a topic is restored or truncated.
    /// What those owners knew is then forgotten.
    pub(super) fn detect_replacement(&mut self, offset: i64, timestamp: u64) -> bool {
        self.latest_timestamp = self.latest_timestamp.max(timestamp);
        let is_replaced = timestamp > self.latest_settled_timestamp
            && self
                .settled_ahead
                .iter()
                .any(|range| range.contains(&offset));
        if is_replaced {
            self.settled_ahead.clear();
            self.retries.retain(|offset, _| *offset < self.next);
        }
        is_replaced
    }

    /// Returns the end of the range that an earlier owner has settled, if the next offset is in
    /// one.
    pub(super) fn settled_end(&self) -> Option<i64> {
        let range = self.settled_ahead.front()?;
        range.contains(&self.next).then_some(range.end)
    }

    pub(super) fn offer(&mut self, offset: i64) -> Admission {
        self.advance(offset);
        if self
            .settled_ahead
            .front()
            .is_some_and(|range| range.contains(&offset))
        {
            self.advance(offset + 1);
            return Admission::Skip;
        }
        if self.is_full() {
            return Admission::Wait;
        }

        if self.is_isolating() {
            if self.attempt.is_none() {
                return Admission::Isolate;
            }
            if self.committed.attempt != Some(offset) {
                return Admission::Wait;
            }
        } else if self.committed.claim.is_none_or(|claim| offset >= claim) {
            return Admission::Wait;
        }

        self.unsettled.push_back(offset);
        self.reserved_bits += self.reservation_at(self.unsettled.len() - 1);
        self.advance(offset + 1);
        let retry = self.retries.get(&offset).copied().unwrap_or_default();
        Admission::Deliver {
            retry,
            is_redelivered: retry.failures > 0 || offset < self.delivered_end,
        }
    }

    /// Returns `true` if a commit could not describe every outcome of a further record.
    pub(super) fn is_full(&self) -> bool {
        self.reserved_bits >= MAX_RESERVED_BITS
    }

    fn reservation_at(&self, index: usize) -> usize {
        match self.unsettled.get(index) {
            Some(offset) if index > 0 => reserved_bits(offset - self.unsettled[index - 1]),
            _ => 0,
        }
    }

    pub(super) fn begin_attempt(&mut self) {
        self.attempt = Some(self.next);
    }

    /// Returns `true` if a crash could now count against a record of this partition.
    pub(super) fn has_attempt(&self) -> bool {
        self.attempt.is_some() || self.committed.attempt.is_some()
    }

    pub(super) fn settle(&mut self, offset: i64) {
        let is_oldest = self.unsettled.front() == Some(&offset);
        let found = if is_oldest {
            Ok(0)
        } else {
            self.unsettled.binary_search(&offset)
        };
        if let Ok(index) = found {
            self.reserved_bits -= self.reservation_at(index) + self.reservation_at(index + 1);
            self.unsettled.remove(index);
            self.reserved_bits += self.reservation_at(index);
            self.retries.remove(&offset);
            self.attempt.take_if(|attempt| *attempt == offset);
        }
    }

    /// Takes the records that wait for a retry of their own or of their key, with their failures.
    /// They have not crashed this process, and must not keep the rest of the partition slow for as
    /// long as they wait.
    pub(super) fn set_held(&mut self, held: &BTreeMap<i64, u32>) {
        self.held = held.len();
        // A record that fails once in each process and then crashes it must still run out of
        // attempts.
        for (offset, failures) in held.iter().filter(|(_, failures)| **failures > 0) {
            self.retries.entry(*offset).or_default().failures = *failures;
        }
        self.attempt.take_if(|attempt| held.contains_key(attempt));
        let first_running = self
            .unsettled
            .iter()
            .find(|offset| !held.contains_key(offset));
        if first_running.copied().unwrap_or(self.next) >= self.suspect_end {
            self.crashes = 0;
        }
    }

    /// Records for the next owner what has happened to an unsettled record.
    pub(super) fn record_attempts(&mut self, offset: i64, retry: Retry, is_redelivered: bool) {
        if retry != Retry::default() {
            self.retries.insert(offset, retry);
        }
        if is_redelivered && retry.failures == 0 {
            self.delivered_end = self.delivered_end.max(offset + 1);
        }
    }

    /// Records for the next owner that the application may have seen any of the unsettled records.
    pub(super) fn abandon(&mut self) {
        self.delivered_end = self.delivered_end.max(self.next);
    }

    /// Returns `true` if deliveries wait for a commit, or soon will.
    pub(super) fn needs_commit(&self) -> bool {
        if self.is_isolating() {
            return self.attempt != self.committed.attempt;
        }
        self.committed.claim.is_none_or(|claim| {
            claim - self.next < self.claim_records() / 2 && self.claim() > claim
        })
    }

    /// Returns `true` if no commit lets another record through before a running one is settled.
    pub(super) fn awaits_settlement(&self) -> bool {
        self.is_full()
            || (self.unexplained_crashes() >= 2 && self.running() >= self.claim_records().max(1))
    }

    /// Returns what to commit, or `None` if nothing has changed.
    pub(super) fn checkpoint(&self) -> Option<Checkpoint> {
        let checkpoint = Checkpoint {
            claim: Some(self.claim()),
            attempt: self.attempt,
            ..self.final_checkpoint()
        };
        (checkpoint != self.committed).then_some(checkpoint)
    }

    /// Returns the commit that releases the partition.
    pub(super) fn final_checkpoint(&self) -> Checkpoint {
        let offset = self.watermark();
        let gap_ends = self.unsettled.iter().skip(1).chain([&self.next]);
        let gaps = self
            .unsettled
            .iter()
            .zip(gap_ends)
            .map(|(unsettled, end)| unsettled + 1..*end);
        let ahead = self
            .settled_ahead
            .iter()
            .map(|range| range.start.max(self.next)..range.end);
        let mut checkpoint = Checkpoint {
            offset,
            settled: Vec::new(),
            retries: self
                .retries
                .range(offset..)
                .map(|(offset, retry)| (*offset, *retry))
                .collect(),
            claim: None,
            attempt: None,
            crashes: self.unexplained_crashes(),
            suspect_end: self.suspect_end,
            delivered_end: self.delivered_end,
            latest_timestamp: self.latest_timestamp,
        };
        for range in gaps.chain(ahead) {
            checkpoint.settle(range);
        }
        checkpoint
    }

    pub(super) fn on_commit(&mut self, checkpoint: Checkpoint) {
        self.committed = checkpoint;
    }

    pub(super) fn is_isolating(&self) -> bool {
        self.unexplained_crashes() >= CRASHES_UNTIL_ISOLATION
    }

    pub(super) fn has_suspects(&self) -> bool {
        self.unexplained_crashes() > 0
    }

    fn unexplained_crashes(&self) -> u32 {
        if self.crashes > 0 && self.watermark() < self.suspect_end {
            self.crashes
        } else {
            0
        }
    }

    fn claim_records(&self) -> i64 {
        match self.unexplained_crashes() {
            0 => CLAIM_RECORDS,
            1 => CLAIM_RECORDS_AFTER_CRASH,
            2 => RUNNING_RECORDS_AFTER_TWO_CRASHES,
            _ => 0,
        }
    }

    fn claim(&self) -> i64 {
        let running = if self.unexplained_crashes() == 2 {
            self.running()
        } else {
            0
        };
        // Records may already have been delivered under the previous claim.
        (self.next + (self.claim_records() - running).max(0)).max(self.committed.claim.unwrap_or(0))
    }

    fn running(&self) -> i64 {
        self.unsettled.len().saturating_sub(self.held) as i64
    }
}
