//! Checks the messages of one lane while it runs. It remembers only the recent sends, so its memory
//! is bounded.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::STALL_LIMIT;

const START: &str = "BEGIN_";
const END: &str = "_END";

/// Returns the text of a message. Its characters need no escaping in URLs, XML or JSON.
fn text(lane: &str, number: u64, part: u32) -> String {
    let filler = format!("{number:08}").repeat((number * 37 % 250) as usize);
    format!("{START}{lane}_{number}_{part}_{filler}{END}")
}

/// One transaction, or the sends whose confirmations a producer awaits together.
pub(super) struct Batch {
    pub(super) number: u64,
    pub(super) texts: Vec<String>,
    pub(super) rolls_back: bool,
}

struct Entry {
    sent: Instant,
    /// Whether the whole batch must arrive: it is confirmed, or it is a transaction of which a part
    /// has arrived.
    is_due: bool,
    rolls_back: bool,
    is_reported: bool,
    /// One bit for each message of the batch.
    processed: u128,
    acknowledged: u128,
}

impl Entry {
    /// Returns the number of messages that must still arrive.
    fn missing(&self, parts: u32) -> u32 {
        if self.is_due && !self.is_reported {
            parts - self.processed.count_ones()
        } else {
            0
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) confirmed: u64,
    pub(super) processed: u64,
    /// Messages that were processed again because their acknowledgement had not been confirmed.
    pub(super) repeated: u64,
    pub(super) client_crashes: u64,
}

pub(super) struct Ledger {
    lane: &'static str,
    /// The number of messages in a batch.
    parts: u32,
    is_transacted: bool,
    entries: BTreeMap<u64, Entry>,
    next_number: u64,
    first_since_restart: u64,
    highest_processed: Option<u64>,
    /// Whether the consumer has subscribed at least once. A topic keeps nothing before that.
    pub(super) has_subscribed: bool,
    pub(super) counts: Counts,
}

impl Ledger {
    pub(super) fn new(lane: &'static str, parts: u32, is_transacted: bool) -> Self {
        Self {
            lane,
            parts,
            is_transacted,
            entries: BTreeMap::new(),
            next_number: 0,
            first_since_restart: 0,
            highest_processed: None,
            has_subscribed: false,
            counts: Counts::default(),
        }
    }

    /// Records a batch that is about to be sent.
    pub(super) fn begin(&mut self, rolls_back: bool) -> Batch {
        let (number, sent) = (self.next_number, Instant::now());
        self.next_number += 1;
        let entry = Entry {
            sent,
            is_due: false,
            rolls_back,
            is_reported: false,
            processed: 0,
            acknowledged: 0,
        };
        self.entries.insert(number, entry);
        Batch {
            number,
            texts: (0..self.parts)
                .map(|part| text(self.lane, number, part))
                .collect(),
            rolls_back,
        }
    }

    pub(super) fn confirm(&mut self, batch: &Batch) {
        if !batch.rolls_back
            && let Some(entry) = self.entries.get_mut(&batch.number)
        {
            entry.is_due = true;
            self.counts.confirmed += u64::from(self.parts);
        }
    }

    /// Records the messages in `input`, which can contain a protocol's framing, and returns the
    /// violations.
    pub(super) fn process(&mut self, input: &str) -> Vec<String> {
        let mut violations = Vec::new();
        for candidate in input.split(START).skip(1) {
            let Some((number, part)) = self.identify(candidate) else {
                violations.push(format!(
                    "received a corrupt or foreign message: {candidate:.60}"
                ));
                continue;
            };
            let Some(entry) = self.entries.get_mut(&number) else {
                violations.push(format!(
                    "received message {number}, which was not sent recently"
                ));
                continue;
            };
            let bit = 1_u128 << part;
            if entry.rolls_back {
                violations.push(format!("received message {number}, which was rolled back"));
            } else if entry.acknowledged & bit != 0 {
                violations.push(format!(
                    "received message {number} again after a confirmed acknowledgement"
                ));
            } else if entry.processed & bit != 0 {
                self.counts.repeated += 1;
            } else {
                entry.processed |= bit;
                entry.is_due |= self.is_transacted;
                self.counts.processed += 1;
                self.highest_processed = self.highest_processed.max(Some(number));
            }
        }
        violations
    }

    /// Records that the messages in `input` must never arrive again.
    pub(super) fn acknowledge(&mut self, input: &str) {
        for candidate in input.split(START).skip(1) {
            if let Some((number, part)) = self.identify(candidate)
                && let Some(entry) = self.entries.get_mut(&number)
            {
                entry.acknowledged |= 1_u128 << part;
            }
        }
    }

    /// Returns the number and part of an intact message of this lane. `candidate` is what follows
    /// [`START`].
    fn identify(&self, candidate: &str) -> Option<(u64, u32)> {
        let mut fields = candidate.split('_').skip(1);
        let number: u64 = fields.next()?.parse().ok()?;
        let part: u32 = fields.next()?.parse().ok()?;
        let is_intact = number < self.next_number
            && part < self.parts
            && candidate.starts_with(&text(self.lane, number, part)[START.len()..]);
        is_intact.then_some((number, part))
    }

    /// Returns a violation for each batch that has been incomplete for `limit`, and forgets the old
    /// batches.
    pub(super) fn audit(&mut self, now: Instant, limit: Duration) -> Vec<String> {
        let mut violations = Vec::new();
        for (number, entry) in &mut self.entries {
            if now.saturating_duration_since(entry.sent) < limit {
                break;
            }
            let missing = entry.missing(self.parts);
            if missing > 0 {
                entry.is_reported = true;
                violations.push(format!(
                    "send {number} lacks {missing} of {} messages",
                    self.parts
                ));
            }
        }
        while let Some(oldest) = self.entries.first_entry()
            && now.saturating_duration_since(oldest.get().sent) > 2 * STALL_LIMIT
        {
            oldest.remove();
        }
        violations
    }

    pub(super) fn missing(&self) -> u64 {
        self.entries
            .values()
            .map(|entry| u64::from(entry.missing(self.parts)))
            .sum()
    }

    pub(super) fn note_restart(&mut self) {
        self.first_since_restart = self.next_number;
    }

    /// Returns whether a message has arrived that was sent to the current broker process.
    pub(super) fn has_progressed(&self) -> bool {
        self.highest_processed >= Some(self.first_since_restart)
    }
}

#[test]
fn ledger_reports_each_kind_of_violation_and_forgets_old_sends() {
    let mut ledger = Ledger::new("lane", 2, true);
    let [whole, lost, partial, _unconfirmed, rolled_back] =
        [false, false, false, false, true].map(|rolls_back| ledger.begin(rolls_back));
    ledger.confirm(&whole);
    ledger.confirm(&lost);
    for input in [
        &whole.texts.join("<framing>"),
        &whole.texts[0],
        &partial.texts[1],
    ] {
        assert!(ledger.process(input).is_empty());
    }

    ledger.acknowledge(&whole.texts[0]);
    for (input, expected) in [
        (whole.texts[0].clone(), "after a confirmed acknowledgement"),
        (rolled_back.texts[0].clone(), "rolled back"),
        (lost.texts[0].replace("01_END", "_END"), "corrupt"),
        (text("other", 1, 0), "foreign"),
    ] {
        assert!(
            ledger.process(&input).concat().contains(expected),
            "{expected}"
        );
    }

    let violations = ledger.audit(Instant::now() + 3 * STALL_LIMIT, STALL_LIMIT);
    assert_eq!(
        violations,
        [
            "send 1 lacks 2 of 2 messages",
            "send 2 lacks 1 of 2 messages"
        ]
    );
    assert!(ledger.entries.is_empty());
    assert!(
        ledger
            .process(&whole.texts[1])
            .concat()
            .contains("not sent recently")
    );
}
