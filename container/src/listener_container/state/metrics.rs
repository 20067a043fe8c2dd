//! The per-message metrics of a listener.

use metrics::{Counter, Histogram, IntoF64, counter, histogram};

use crate::listener_container::DeliveryOutcome;

/// The metric handles of one listener. The metrics are registered when the container is created, so
/// that they are exported before the first message arrives and can be updated without a registry
/// lookup.
#[derive(Debug)]
pub(crate) struct ListenerMetrics {
    success: Counter,
    redelivered: Counter,
    postponed: Counter,
    dead_lettered: Counter,
    discarded: Counter,
    failed_after_settling: Counter,
    unsettled: Counter,
    duration: Histogram,
}

impl ListenerMetrics {
    pub(crate) fn new(listener: &'static str) -> Self {
        let processed = |outcome: &'static str| {
            counter!(
                description: "Delivery attempts, by their outcome.",
                "corriere_processed_messages_total",
                "listener" => listener,
                "outcome" => outcome
            )
        };
        Self {
            success: processed("success"),
            redelivered: processed("redelivered"),
            postponed: processed("postponed"),
            dead_lettered: processed("dead_lettered"),
            discarded: processed("discarded"),
            failed_after_settling: processed("failed_after_settling"),
            unsettled: processed("unsettled"),
            duration: histogram!(
                description: "Time spent handling and settling a message.",
                "corriere_process_duration_seconds",
                "listener" => listener
            ),
        }
    }

    /// Counts one attempt. `is_postponed` says that its message returns without having failed.
    pub(crate) fn record(
        &self,
        outcome: DeliveryOutcome,
        is_postponed: bool,
        seconds: impl IntoF64,
    ) {
        let counter = match outcome {
            DeliveryOutcome::Settled | DeliveryOutcome::LeftToListener => &self.success,
            DeliveryOutcome::Redelivered | DeliveryOutcome::Stored if is_postponed => {
                &self.postponed
            }
            DeliveryOutcome::Redelivered | DeliveryOutcome::Stored => &self.redelivered,
            DeliveryOutcome::DeadLettered => &self.dead_lettered,
            DeliveryOutcome::Discarded => &self.discarded,
            DeliveryOutcome::FailedAfterSettling => &self.failed_after_settling,
            DeliveryOutcome::Unsettled => &self.unsettled,
        };
        counter.increment(1);
        self.duration.record(seconds);
    }
}
