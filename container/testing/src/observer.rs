//! Records delivery outcomes for test assertions.

use std::collections::HashMap;

use parking_lot::Mutex;

use corriere_container::listener_container::{DeliveryObserver, DeliveryOutcome, DeliveryReport};

/// Delivery outcomes, by listener id.
#[derive(Debug, Default)]
pub(super) struct OutcomeRecorder(Mutex<HashMap<&'static str, Tally>>);

/// The number of deliveries with each outcome, for one listener.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    pub(super) acked: u64,
    pub(super) failed: u64,
    /// Error messages, oldest first.
    pub(super) failures: Vec<String>,
}

impl OutcomeRecorder {
    pub(super) fn tally(&self, listener: &str) -> Tally {
        self.0.lock().get(listener).cloned().unwrap_or_default()
    }
}

impl DeliveryObserver for OutcomeRecorder {
    fn on_delivery(&self, report: &DeliveryReport) {
        let mut tallies = self.0.lock();
        let tally = tallies.entry(report.listener).or_default();
        match &report.failure {
            Some(failure) => {
                tally.failed += 1;
                tally.failures.push(failure.clone());
            }
            None if report.outcome == DeliveryOutcome::Settled => tally.acked += 1,
            None => {}
        }
    }
}
