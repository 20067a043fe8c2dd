//! Records delivery outcomes for test assertions.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use corriere_container::listener_container::{DeliveryObserver, DeliveryOutcome, DeliveryReport};

use super::run::{TestRun, Verdict};

#[derive(Debug)]
pub(super) struct OutcomeRecorder {
    run: Arc<TestRun>,
    /// The tally of each listener, by listener id.
    tallies: Mutex<HashMap<&'static str, Tally>>,
}

/// The number of deliveries with each outcome, for one listener.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    pub(super) acked: u64,
    pub(super) failed: u64,
    /// Error messages, oldest first.
    pub(super) failures: Vec<String>,
}

impl OutcomeRecorder {
    pub(super) fn new(run: &Arc<TestRun>) -> Arc<Self> {
        Arc::new(Self {
            run: Arc::clone(run),
            tallies: Mutex::default(),
        })
    }

    pub(super) fn count_acknowledged(&self, listener: &'static str) {
        self.tallies.lock().entry(listener).or_default().acked += 1;
    }

    pub(super) fn tally(&self, listener: &str) -> Tally {
        self.tallies
            .lock()
            .get(listener)
            .cloned()
            .unwrap_or_default()
    }
}

impl DeliveryObserver for OutcomeRecorder {
    fn on_delivery(&self, report: &DeliveryReport) {
        let verdict = self.run.on_report(report);

        let mut tallies = self.tallies.lock();
        let tally = tallies.entry(report.listener).or_default();
        match (verdict, &report.failure) {
            (Verdict::CausedByFault, _) => {}
            (Verdict::Acknowledged, _) => tally.acked += 1,
            (Verdict::AsReported, Some(failure)) => {
                tally.failed += 1;
                tally.failures.push(failure.clone());
            }
            (Verdict::AsReported, None) => {
                tally.acked += u64::from(report.outcome == DeliveryOutcome::Settled);
            }
        }
    }
}
