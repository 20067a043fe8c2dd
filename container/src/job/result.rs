//! The result of a job's latest run, which all instances show.

use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use corriere_core::Clock;

use super::store::{JobStore, Progress, RunResult};
use crate::listener::{Custody, FailedDelivery, Invocation, Participant};

impl Progress {
    /// Returns the stored result, unless a later run has ended without storing its own. The runs of
    /// an earlier release store no result.
    pub(super) fn current_result(&self) -> Option<&RunResult> {
        let latest_ended = self.completed.max(self.failed);
        self.last_result
            .as_ref()
            .filter(|result| latest_ended <= result.claimed)
    }
}

/// Stores the result of one run.
///
/// The recorder learns of a failure as a [`Participant`], because the job's middleware sees neither
/// a failed commit nor an operator's cancellation.
#[derive(Clone, Debug)]
pub(super) struct ResultRecorder {
    pub(super) job: &'static str,
    pub(super) store: Arc<dyn JobStore>,
    pub(super) clock: Clock,
    pub(super) started_at: Instant,
    /// Whether the handler has postponed its message, which is not a result.
    pub(super) is_postponed: bool,
}

impl ResultRecorder {
    pub(super) async fn record(&self, error: Option<&str>) {
        let at = self.clock.now();
        let elapsed = self.started_at.elapsed();

        let stored = async {
            let progress = self.store.load(at).await?;
            let last_success = match error {
                None => Some(at),
                Some(_) => progress.last_success(),
            };
            let result = RunResult {
                at,
                elapsed,
                error: error.map(str::to_owned),
                last_success,
                claimed: progress.claimed,
            };
            self.store.record(result).await
        };
        if let Err(error) = stored.await {
            tracing::warn!(job = self.job, %error, "cannot record the result of the run");
        }
    }
}

#[async_trait]
impl Participant for ResultRecorder {
    async fn take_over(&mut self, _: &Invocation, failure: FailedDelivery<'_>) -> Custody {
        if !self.is_postponed {
            self.record(Some(failure.text)).await;
        }
        Custody::Broker
    }
}
