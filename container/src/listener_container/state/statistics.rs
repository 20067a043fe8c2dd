//! The counters and the recent events of a container.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use corriere_core::Clock;

use super::handler_acks::HandlerAcks;
use super::loss_record::LossRecord;
#[cfg(feature = "metrics")]
use super::metrics::ListenerMetrics;
use super::recorder::Recorder;

/// The counts and the recent events of one listener. They outlast a restart of its container.
#[derive(Debug)]
pub(crate) struct Statistics {
    pub(crate) counters: Counters,
    pub(crate) recorder: Recorder,
    pub(crate) losses: LossRecord,
    pub(crate) handler_acks: HandlerAcks,
    #[cfg(feature = "metrics")]
    pub(crate) metrics: ListenerMetrics,
    /// Whether a worker has received a message with a group.
    pub(crate) has_groups: AtomicBool,
    /// Whether the warning about a reply without a destination has been logged. That warning is
    /// logged only once.
    pub(crate) has_warned_about_reply: AtomicBool,
}

impl Statistics {
    #[cfg_attr(
        not(feature = "metrics"),
        expect(unused_variables, reason = "this build has no metrics")
    )]
    pub(super) fn new(listener: &'static str, clock: Clock) -> Self {
        Self {
            counters: Counters::default(),
            recorder: Recorder::new(clock),
            handler_acks: HandlerAcks::default(),
            losses: LossRecord::default(),
            #[cfg(feature = "metrics")]
            metrics: ListenerMetrics::new(listener),
            has_groups: AtomicBool::new(false),
            has_warned_about_reply: AtomicBool::new(false),
        }
    }
}

/// The numbers of message deliveries, by their result.
///
/// These counters count messages, not handler calls. A successful batch adds all of its messages to
/// `handled`.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) handled: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) panicked: AtomicU64,
}

impl Counters {
    pub(crate) fn increment(count: &AtomicU64) {
        count.fetch_add(1, Ordering::Relaxed);
    }
}
