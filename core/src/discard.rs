//! Counts and logs the messages that are dropped without being consumed or dead-lettered.
//!
//! The broker, its protocols, bridges and clients all report here, so the counters cover the whole
//! process.

use std::fmt::{self, Display};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::Level;

const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of destinations that are logged for each discard reason in one interval.
const MAX_LINES_PER_INTERVAL: usize = 100;

macro_rules! discard_reasons {
    ($($variant:ident, $name:literal, $level:ident, $explanation:literal;)*) => {
        /// The reason why a message was dropped without being consumed or dead-lettered.
        ///
        /// ```
        /// # use corriere_core::DiscardReason;
        /// for reason in DiscardReason::ALL {
        ///     println!("{reason}: {}", reason.total());
        /// }
        /// ```
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum DiscardReason {
            $(#[doc = concat!("`", $name, "`: ", $explanation, ".")] $variant,)*
        }

        impl DiscardReason {
            /// Every reason, in order of declaration.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name, the log level and the explanation.
            fn describe(self) -> (&'static str, Level, &'static str) {
                match self {
                    $(Self::$variant => ($name, Level::$level, $explanation),)*
                }
            }
        }
    };
}

// Routine cases log at debug level. `evicted` also logs at debug level, because flow control
// already logs a more detailed warning.
discard_reasons! {
    NoSubscriber, "no_subscriber", DEBUG, "no subscription of the topic matched";
    Unroutable, "unroutable", WARN, "no queue is bound to the exchange with this routing key";
    Unselected, "unselected", DEBUG, "no consumer of the selector-aware queue has asked for this copy";
    SubscriberClosed, "subscriber_closed", DEBUG, "the non-durable subscriber closed";
    SubscriptionDeleted, "subscription_deleted", WARN, "the durable subscription was deleted";
    SubscriptionReplaced, "subscription_replaced", WARN,
        "the durable subscription was reopened with a different topic, selector or `no_local`";
    DestinationDeleted, "destination_deleted", WARN, "the queue was deleted";
    TemporaryDeleted, "temporary_deleted", DEBUG, "the temporary destination was deleted";
    Purged, "purged", INFO, "an operator purged the messages, or their schedule was cancelled";
    Expired, "expired", INFO, "the time to live elapsed, and no dead-letter queue applies";
    Undeliverable, "undeliverable", WARN, "delivery failed, and no dead-letter queue applies";
    Evicted, "evicted", DEBUG, "a policy's `drop_oldest` or `pending_limit` made room for newer messages";
    Superseded, "superseded", DEBUG, "a newer message had the same `replace_key` or `last_value_key`, or replaced the retained message";
    Duplicate, "duplicate", INFO, "the same message or duplicate id had already arrived";
    RolledBack, "rolled_back", DEBUG, "the sender's transaction was rolled back";
    SendFailed, "send_failed", WARN, "a send failed, and its sender was not waiting for the result";
    Application, "application", DEBUG, "the consumer chose to discard the message";
    UnroutableReply, "unroutable_reply", DEBUG, "the reply had no destination, or no request was waiting for it";
    NotRetained, "not_retained", WARN, "the message was published, but its topic had no room to retain it";
    SlowSubscriber, "slow_subscriber", WARN, "an MQTT subscriber was too far behind for a message that it gets at most once";
}

static TOTALS: [AtomicU64; DiscardReason::ALL.len()] = [const { AtomicU64::new(0) }; _];
static LOG_LIMITS: [Mutex<LogLimit>; DiscardReason::ALL.len()] =
    [const { Mutex::new(LogLimit::new()) }; _];

impl DiscardReason {
    /// Returns the name that metrics, the admin API and the log use, such as `no_subscriber`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.describe().0
    }

    /// Returns the number of messages that this process has discarded for this reason.
    #[must_use]
    pub fn total(self) -> u64 {
        TOTALS[self as usize].load(Ordering::Relaxed)
    }

    /// Counts `count` discarded messages without logging them. The caller must log a line of its
    /// own.
    pub fn count(self, count: u64) {
        TOTALS[self as usize].fetch_add(count, Ordering::Relaxed);
    }

    /// Counts `count` messages that were discarded from `destination`, and logs them with the
    /// target `corriere::discard`.
    ///
    /// Each combination of a reason and a destination is logged at most once per minute.
    pub fn record(self, destination: impl Display, count: u64) {
        self.count(count);
        let (reason, level, explanation) = self.describe();

        // The level of a `tracing` event must be a constant.
        macro_rules! log {
            ($level:expr) => {
                if tracing::enabled!(target: "corriere::discard", $level)
                    && LOG_LIMITS[self as usize].lock().admit(destination.to_string(), Instant::now())
                {
                    let destination = crate::text::Escaped(&destination);
                    tracing::event!(
                        target: "corriere::discard", $level, %destination, reason, count,
                        "messages discarded: {explanation}"
                    );
                }
            };
        }

        match level {
            Level::WARN => log!(Level::WARN),
            Level::INFO => log!(Level::INFO),
            _ => log!(Level::DEBUG),
        }
    }
}

impl Display for DiscardReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The destinations that have been logged for one discard reason in the current interval.
struct LogLimit {
    interval_end: Option<Instant>,
    logged: Vec<String>,
}

impl LogLimit {
    const fn new() -> Self {
        Self {
            interval_end: None,
            logged: Vec::new(),
        }
    }

    fn admit(&mut self, destination: String, now: Instant) -> bool {
        if self.interval_end.is_none_or(|end| now >= end) {
            self.interval_end = Some(now + LOG_INTERVAL);
            self.logged.clear();
        }
        if self.logged.len() == MAX_LINES_PER_INTERVAL || self.logged.contains(&destination) {
            return false;
        }
        self.logged.push(destination);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_destination_is_logged_once_per_interval() {
        let mut limit = LogLimit::new();
        let start = Instant::now();
        let logged = (0..1_000)
            .filter(|number| limit.admit((number / 2).to_string(), start))
            .count();
        assert_eq!(logged, MAX_LINES_PER_INTERVAL);
        assert!(limit.admit("0".to_owned(), start + LOG_INTERVAL));
        assert!(!limit.admit("0".to_owned(), start + LOG_INTERVAL));
    }
}
