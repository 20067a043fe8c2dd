//! Charges the scheduled messages that were recovered from the store to the quotas of their
//! senders.
//!
//! Only a message's body names its sender, and startup reads no bodies. A background task therefore
//! browses the scheduled messages once, when the first user connects.

use std::sync::Arc;

use corriere_core::provider::ConnectOptions;
use corriere_core::quota::Ledger;

use super::QueueAdmin;
use crate::internal::QueueCursorInternals;
use crate::machine::Machine;
use crate::runtime::BrokerRuntime;

/// Starts the task if `options` belong to the first connection that has quotas.
pub(crate) fn charge_once(runtime: &Arc<BrokerRuntime>, options: &ConnectOptions) {
    if let Some(ledger) = options
        .peer
        .as_ref()
        .and_then(|peer| peer.account.as_ref()?.ledger())
    {
        runtime
            .job_senders
            .call_once(|| runtime.spawn(charge(Arc::clone(runtime), ledger.clone())));
    }
}

async fn charge(runtime: Arc<BrokerRuntime>, ledger: Ledger) {
    for (target, _) in runtime.query(Machine::schedules) {
        let Ok(jobs) = QueueAdmin::scheduled(Arc::clone(&runtime), target) else {
            continue;
        };
        let mut cursor = jobs.browse();
        while let Some(job) = cursor.next_with_state().await {
            if runtime.is_stopped() {
                return;
            }
            // The broker reports an unreadable message when it is due.
            if let Ok(job) = job {
                runtime.charge_recovered_job(&ledger, job.location, &job.message);
            }
        }
    }
}
