//! The harness's simulated message store. Lets tests complete pending store requests, inject store
//! faults and restart the broker.

use std::time::Duration;

use corriere_broker::machine::{Input, Machine};
use corriere_broker_store::{EnqueueReason, StoreError, StoreOperation, StoreTransaction};
use corriere_core::Timestamp;
use corriere_tests::model::{CheckResult, Violation};

use super::Harness;

impl Harness {
    /// Completes all pending store requests, both write batches and message loads.
    pub(crate) fn complete_all(&mut self) -> CheckResult {
        while self.complete_batch(true)? || self.complete_loads()? {}
        Ok(())
    }

    /// Completes all pending message loads. The first `failing_loads` loads fail. Returns `false`
    /// if no load was pending.
    pub(crate) fn complete_loads(&mut self) -> Result<bool, Violation> {
        if self.loads.is_empty() {
            return Ok(false);
        }
        let mut messages = Vec::new();
        for stored in std::mem::take(&mut self.loads) {
            let read = if self.failing_loads > 0 {
                self.failing_loads -= 1;
                Err(StoreError::Corrupt {
                    location: "journal 1, offset 2".to_owned(),
                    reason: "a bit".to_owned(),
                })
            } else {
                let message = self.model.store().message(stored).cloned();
                message.ok_or(StoreError::NotFound { stored })
            };
            messages.push((stored, read));
        }
        self.step(Input::Loaded { messages })?;
        Ok(true)
    }

    /// Simulates a broker crash and restart. Of the pending write batches, only the first
    /// `surviving_batches` are persisted. The clock is set back by `clock_rewind` before the
    /// restart.
    pub(crate) fn restart(
        &mut self,
        surviving_batches: usize,
        clock_rewind: Duration,
    ) -> CheckResult {
        if !self.supports_paging {
            return Ok(());
        }
        self.log.push(format!(
            "{} crash; {surviving_batches} pending batches survive",
            self.now.0 % 1_000_000
        ));
        self.now = Timestamp(self.now.0 - clock_rewind.as_millis() as u64);
        let attempts: Vec<_> = self.slots.values().copied().collect();
        let marked: Vec<_> = std::mem::take(&mut self.marks)
            .into_values()
            .flat_map(corriere_broker_store::DispatchMark::ids)
            .collect();
        let recovered = self
            .model
            .restart(surviving_batches, &attempts, &marked, self.now)?;
        self.log.push(format!("    {recovered:?}"));
        self.machine = Machine::recovered(self.config.clone(), recovered, true, self.now)
            .with_step_limits(self.limits);
        self.oracle.record_restart(&self.confirmations);
        self.slots.clear();
        self.loads.clear();
        self.failed_transactions.clear();
        self.connections.clear();
        self.sessions.clear();
        self.store_is_full = false;
        self.rejects_sends = false;
        self.input(Input::Tick)?;
        let connection = self.connect()?;
        self.open_session(connection)?;
        Ok(())
    }

    pub(crate) fn set_store_full(&mut self, is_full: bool) -> CheckResult {
        self.store_is_full = is_full;
        self.input(if is_full {
            Input::StoreFull {
                reason: "no segment is free".into(),
            }
        } else {
            Input::StoreSpaceAvailable
        })
    }

    /// Marks the store as full and rejects all pending appends.
    pub(crate) fn reject_appends(&mut self) -> CheckResult {
        let was_paused = std::mem::replace(&mut self.store_paused, true);
        self.set_store_full(true)?;
        for _ in 0..self.model.pending_batches().count() {
            let has_message = self
                .model
                .pending_batches()
                .next()
                .is_some_and(|(_, operations)| {
                    operations
                        .iter()
                        .any(|operation| matches!(operation, StoreOperation::Append { .. }))
                });
            self.complete_batch(!has_message)?;
        }
        self.store_paused = was_paused;
        if was_paused {
            Ok(())
        } else {
            self.complete_all()
        }
    }

    /// Completes the oldest pending store batch, with an error if `succeeds` is `false`. Returns
    /// `false` if no batch is pending.
    pub(crate) fn complete_batch(&mut self, succeeds: bool) -> Result<bool, Violation> {
        let Some((batch, operations)) = self.model.pending_batches().next() else {
            return Ok(false);
        };
        // The store contract: a commit fails if an earlier write of its transaction failed.
        let has_failed_write = operations.iter().any(|operation| {
            let transaction = match operation {
                StoreOperation::Commit(transaction) => transaction.clone(),
                StoreOperation::Prepare(xid) => StoreTransaction::Xa(xid.clone()),
                _ => return false,
            };
            self.failed_transactions.contains(&transaction)
        });
        let is_send = operations.iter().any(|operation| {
            matches!(
                operation.enqueue_reason(),
                Some(EnqueueReason::Sent | EnqueueReason::Copied)
            )
        });
        let is_rejected = is_send && self.rejects_sends;
        let succeeds = succeeds && !has_failed_write && !is_rejected;
        let is_full = self.store_is_full || is_rejected;
        if !succeeds {
            let transactions = operations.iter().filter_map(|operation| match operation {
                StoreOperation::Append { transaction, .. }
                | StoreOperation::Remove { transaction, .. } => transaction.clone(),
                _ => None,
            });
            self.failed_transactions.extend(transactions);
        }

        self.rejects_sends |= is_send && !succeeds && is_full;
        let outcome = match (succeeds, is_full) {
            (true, _) => Ok(()),
            (false, true) => Err(StoreError::Full {
                reason: "no segment is free".into(),
            }),
            (false, false) => Err(StoreError::Io("the disk is on fire".to_owned())),
        };
        self.step(Input::Stored { batch, outcome })?;
        Ok(true)
    }

    /// Completes all pending write batches with an error. Does nothing if the broker's reaction to
    /// any of these errors is unspecified, because the model could not check the result.
    pub(crate) fn fail_batches(&mut self) -> CheckResult {
        let is_move = |operations: &[StoreOperation]| {
            operations.iter().any(|operation| {
                matches!(
                    operation.enqueue_reason(),
                    Some(EnqueueReason::MovedIn | EnqueueReason::Copied)
                )
            })
        };
        let is_full = self.store_is_full;
        let may_fail = self.model.pending_batches().all(|(_, operations)| {
            if is_move(operations) {
                return is_full;
            }
            operations.iter().all(|operation| match operation {
                StoreOperation::Append { .. }
                | StoreOperation::Commit(_)
                | StoreOperation::Prepare(_) => true,
                StoreOperation::Remove { transaction, .. } => transaction.is_some(),
                _ => false,
            })
        });
        let count = self.model.pending_batches().count();
        for _ in 0..if may_fail { count } else { 0 } {
            self.complete_batch(false)?;
        }
        Ok(())
    }
}
