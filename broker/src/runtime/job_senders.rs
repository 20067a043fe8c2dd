//! Charges the scheduled messages that were recovered from the store to the quotas of their senders.
//!
//! Only a message's body names its sender, and startup reads no bodies. A background task therefore browses the
//! scheduled messages once, when the first user connects.

use std::sync::Arc;

use corriere_core::quota::Ledger;

use super::BrokerRuntime;
use crate::admin::QueueHandle;
use crate::machine::Machine;

pub(super) async fn charge(runtime: Arc<BrokerRuntime>, ledger: Ledger) {
    for (target, _) in runtime.query(Machine::schedules) {
        let Ok(jobs) = QueueHandle::scheduled(Arc::clone(&runtime), target) else { continue };
        let mut cursor = jobs.browse();
        while let Some(job) = cursor.next_with_state().await {
            let mut state = runtime.lock();
            if state.stopped.is_some() {
                return;
            }
            // The broker reports an unreadable message when it is due.
            if let Ok(job) = job {
                state.machine.charge_recovered_job(&ledger, job.location, &job.message);
            }
        }
    }
}
