//! Counts the messages that a bridge forwards, and counts and logs those that it does not.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use parking_lot::Mutex;

/// The minimum time between two log lines for one reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why a message was not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Excluded,
    HopLimit,
    AlreadyVisited,
    OtherRoute,
    RequesterGone,
    DeadLettered,
    Retried,
}

/// The label and the explanation of each [`Reason`], in the order of its variants.
const REASONS: [(&str, &str); 7] = [
    ("excluded", "the bridge's filters do not allow its topic"),
    ("hop_limit", "it has crossed `max_hops` bridges"),
    ("already_visited", "it came from the target"),
    ("other_route", "an overlapping subscription forwards it"),
    (
        "requester_gone",
        "the requester has deleted its temporary destination",
    ),
    (
        "dead_lettered",
        "the target rejected it, so it is dead-lettered",
    ),
    ("retried", "the target rejected it, so it is sent again"),
];

#[derive(Debug, Default)]
pub(crate) struct Counters {
    forwarded: AtomicU64,
    /// The count of each reason, and the time of its latest log line.
    reasons: Mutex<[(u64, Option<Instant>); REASONS.len()]>,
}

impl Counters {
    pub(crate) fn record_forwarded(&self) {
        self.forwarded.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn forwarded(&self) -> u64 {
        self.forwarded.load(Ordering::Relaxed)
    }

    /// Counts one message. Logs a warning if the target returned an `error`.
    pub(crate) fn record(
        &self,
        reason: Reason,
        destination: &Destination,
        error: Option<&ProviderError>,
    ) {
        let total = {
            let (count, logged_at) = &mut self.reasons.lock()[reason as usize];
            *count += 1;
            if logged_at.is_some_and(|time| time.elapsed() < LOG_INTERVAL) {
                return;
            }
            *logged_at = Some(Instant::now());
            *count
        };
        let (reason, explanation) = REASONS[reason as usize];
        match error {
            Some(error) => {
                tracing::warn!(%destination, reason, total, %error, "bridge cannot forward a message: {explanation}");
            }
            None => {
                tracing::info!(%destination, reason, total, "bridge skipped a message: {explanation}");
            }
        }
    }

    pub(crate) fn snapshot(&self) -> Vec<(&'static str, u64)> {
        let counts = *self.reasons.lock();
        REASONS
            .into_iter()
            .zip(counts)
            .map(|((label, _), (count, _))| (label, count))
            .collect()
    }
}
