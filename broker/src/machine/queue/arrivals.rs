//! Tracks when a queue's messages arrived, without a timestamp per message.
//!
//! Sequence numbers increase in arrival order, so one time for each range of numbers is enough.
//! Ranges are merged as they age, which keeps their number logarithmic in the age of the backlog.
//!
//! The store does not record arrival times. For the messages that were recovered from it, the
//! runtime reads the `JMSTimestamp` of the oldest ones.

use std::cell::Cell;
use std::time::Duration;

use corriere_broker_store::{ScanRange, StoredId};
use corriere_core::Timestamp;

use crate::machine::ids::{Position, QueueKey};

/// The length of a new span.
const RESOLUTION: Duration = Duration::from_secs(1);
/// Merging overstates an age by at most this fraction of it.
const ERROR_DIVISOR: u32 = 20;

/// The messages from `sequence` up to the next span, which arrived between `first` and `last`.
#[derive(Debug)]
struct Span {
    sequence: u64,
    first: Timestamp,
    last: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Arrivals {
    spans: Vec<Span>,
    /// The sequence numbers below this one belong to recovered messages.
    recovered_end: u64,
    recovered_at: Timestamp,
    /// The [`AgeProbe::version`] and the result of the last probe.
    probed: Cell<Option<(u64, Timestamp)>>,
}

/// A request to find out when the oldest of a queue's recovered messages was sent.
#[derive(Debug)]
pub(crate) struct AgeProbe {
    pub(crate) queue: QueueKey,
    /// A value that changes when one of the messages leaves the queue.
    pub(crate) version: u64,
    /// The timestamps of the candidates that are in memory.
    pub(crate) known: Vec<Timestamp>,
    /// The candidates that are paged out.
    pub(crate) messages: Vec<StoredId>,
    /// The index pages whose first messages are candidates too.
    pub(crate) pages: Vec<ScanRange>,
}

impl Arrivals {
    pub(super) fn recovered(last_sequence: u64, now: Timestamp) -> Self {
        Self {
            recovered_end: last_sequence + 1,
            recovered_at: now,
            ..Self::default()
        }
    }

    pub(super) fn record(&mut self, sequence: u64, now: Timestamp) {
        if let Some(newest) = self.spans.last_mut()
            && now.since(newest.first) < RESOLUTION
        {
            newest.last = newest.last.max(now);
            return;
        }
        self.spans.dedup_by(|later, earlier| {
            let can_merge =
                later.last.since(earlier.first) <= now.since(later.last) / ERROR_DIVISOR;
            if can_merge {
                earlier.last = later.last;
            }
            can_merge
        });
        self.spans.push(Span {
            sequence,
            first: now,
            last: now,
        });
    }

    /// Forgets all times. Call this when the queue is empty.
    pub(super) fn clear(&mut self) {
        self.spans.clear();
        self.spans.shrink_to(4);
        self.recovered_end = 0;
    }

    /// Returns the arrival time of the message with the given sequence number.
    pub(super) fn time_of(&self, sequence: u64) -> Option<Timestamp> {
        if sequence < self.recovered_end {
            return Some(
                self.probed
                    .get()
                    .map_or(self.recovered_at, |(_, sent)| sent),
            );
        }
        let later = self.spans.partition_point(|span| span.sequence <= sequence);
        self.spans
            .get(later.saturating_sub(1))
            .map(|span| span.first)
    }

    pub(super) fn is_recovered(&self, position: Position) -> bool {
        position.sequence() < self.recovered_end
    }

    pub(super) fn is_probed(&self, version: u64) -> bool {
        self.probed
            .get()
            .is_some_and(|(probed, _)| probed == version)
    }

    /// Records the result of a probe. `sent` is `None` if no message has a timestamp.
    pub(super) fn end_probe(&self, version: u64, sent: Option<Timestamp>) {
        // The sender's clock may be ahead.
        let sent = sent.map_or(self.recovered_at, |sent| sent.min(self.recovered_at));
        self.probed.set(Some((version, sent)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_of_arrivals_needs_few_spans_and_keeps_every_age_within_the_error() {
        const MESSAGES: u64 = 8_640;
        let time = |sequence: u64| Timestamp(sequence * 10_000);
        let mut arrivals = Arrivals::default();
        for sequence in 0..MESSAGES {
            arrivals.record(sequence, time(sequence));
        }
        assert!(arrivals.spans.len() < 400, "{}", arrivals.spans.len());
        let now = time(MESSAGES);
        for sequence in 0..MESSAGES {
            let (actual, reported) = (
                now.since(time(sequence)),
                now.since(arrivals.time_of(sequence).unwrap()),
            );
            assert!(
                actual <= reported && reported <= actual + actual / ERROR_DIVISOR,
                "{sequence}: {reported:?}"
            );
        }
    }
}
