//! Local transactions: begin, commit and rollback.

use std::sync::Arc;

use tokio::runtime::Handle;

use super::call::TransactionRecord;
use super::delivery_tracker::remove_if_settled;
use super::{SessionInner, SessionState, confirm_all};
use crate::error::JmsError;
use crate::id::{SubscriptionId, TransactionId};
use crate::internal::CauseInternals;
use crate::provider::{
    AckKind, Cause, Command, Confirmation, ProviderError, Receipt, RollbackReason,
};

/// A range of deliveries: the subscription id, the first delivery number and the last delivery
/// number.
pub(super) type Range = (SubscriptionId, u64, u64);

impl SessionInner {
    /// Returns the open transaction, beginning one if necessary.
    pub(super) fn transaction(&self, state: &mut SessionState) -> TransactionId {
        state
            .transaction
            .get_or_insert_with(|| {
                let transaction = self.connection.next_transaction();
                drop(self.connection.submit(Command::Begin {
                    transaction: transaction.clone(),
                }));
                transaction
            })
            .clone()
    }

    /// Commits the transaction.
    ///
    /// The future submits the commit to the provider when it is first polled. Any later send or
    /// receive therefore belongs to the next transaction, even if the future is dropped.
    pub(super) async fn commit(self: &Arc<Self>) -> Result<(), JmsError> {
        match self.submit_commit()? {
            Submission::Nothing => Ok(()),
            Submission::Commit(commit) => {
                PendingCommit {
                    session: self,
                    commit: Some(commit),
                }
                .outcome()
                .await
            }
            Submission::Rollback { reason, receipts } => {
                confirm_all(receipts).await?;
                Err(JmsError::TransactionRolledBack {
                    reason: reason.text,
                    is_full: reason.is_full,
                    is_partial_send: false,
                })
            }
        }
    }

    fn submit_commit(&self) -> Result<Submission, JmsError> {
        let mut state = self.state.lock();
        self.check_usable("commit")?;

        if !state.delayed.is_empty() {
            state.rollback_only.get_or_insert_with(|| {
                "another task sent a delayed message during the commit".into()
            });
        }
        if let Some(reason) = state.rollback_only.take() {
            let text = format!("the transaction was rolled back: {}", reason.text);
            let cause = Cause::failed_commit(text, reason.is_full || state.is_committing_batch);
            return Ok(Submission::Rollback {
                receipts: self.submit_rollback(&mut state, None, cause),
                reason,
            });
        }
        if let Some(record) = &mut state.call_record {
            record.transaction = TransactionRecord::default();
        }
        if state.transaction.is_none() && state.unsettled.is_empty() {
            return Ok(Submission::Nothing);
        }

        let transaction = self.transaction(&mut state);
        let (_, ranges) = self.settle_ranges(&mut state, &AckKind::Standard, Some(&transaction));
        state.transaction = None;
        let receipt = self.connection.submit(Command::Commit {
            transaction,
            one_phase: true,
        });
        Ok(Submission::Commit(Commit { receipt, ranges }))
    }

    /// Handles the result of a commit. If the commit failed, releases the transaction's messages
    /// for redelivery.
    fn finish_commit(
        &self,
        ranges: Vec<Range>,
        outcome: Result<Confirmation, ProviderError>,
    ) -> Result<(), JmsError> {
        let cause = outcome.as_ref().err().map(|error| {
            let is_blameless = error.is_full() || self.state.lock().is_committing_batch;
            Cause::failed_commit(format!("the commit failed: {error}"), is_blameless)
                .with_partial_send(error.is_partial_send())
        });
        self.finish_ranges(ranges, cause.as_ref());
        outcome.map(drop).map_err(JmsError::from)
    }

    /// Stops tracking the deliveries of a completed transaction.
    ///
    /// `rollback` is the cause if the transaction was rolled back, in which case the deliveries are
    /// released for redelivery.
    pub(super) fn finish_ranges(&self, ranges: Vec<Range>, rollback: Option<&Cause>) {
        let mut state = self.state.lock();
        for (subscription, first, last) in ranges {
            if let Some(cause) = rollback.cloned() {
                if let Some(tracker) = state.subscriptions.get_mut(&subscription) {
                    self.recall(subscription, tracker, last);
                }
                let delay = if cause.is_partial_send {
                    state.partial_send_delay
                } else {
                    None
                };
                let kind = AckKind::Redelivered { delay, cause };
                drop(self.acknowledge(subscription, first, last, kind, None));
            }
            remove_if_settled(&mut state, subscription);
        }
    }

    /// Rolls back the transaction and releases its received messages for redelivery.
    ///
    /// The future submits the rollback when it is first polled, so dropping it afterwards does not
    /// cancel the rollback.
    pub(super) async fn rollback(&self, cause: Cause) -> Result<(), JmsError> {
        let receipts = self.submit_rollback(&mut self.state.lock(), None, cause);
        confirm_all(receipts).await
    }

    /// Rolls back the transaction.
    ///
    /// Delivery `number` is redelivered, dead-lettered or discarded, as specified by `kind`. All
    /// other messages received in the transaction are redelivered.
    pub(in crate::client) async fn rollback_and_release(
        &self,
        subscription: SubscriptionId,
        number: u64,
        kind: AckKind,
    ) -> Result<(), JmsError> {
        let cause = match &kind {
            AckKind::Redelivered { cause, .. } | AckKind::Poison { cause } => Cause {
                text: format!("the transaction was rolled back: {}", cause.text).into(),
                ..cause.clone()
            },
            _ => Cause::failure("the transaction was rolled back"),
        };

        let release = Some((subscription, number, kind));
        let receipts = self.submit_rollback(&mut self.state.lock(), release, cause);
        confirm_all(receipts).await
    }

    fn submit_rollback(
        &self,
        state: &mut SessionState,
        release: Option<(SubscriptionId, u64, AckKind)>,
        cause: Cause,
    ) -> Vec<Receipt> {
        state.delayed.clear();
        if let Some(record) = &mut state.call_record {
            record.transaction = TransactionRecord::default();
        }

        // The session stays associated with an XA branch until `XaSession::end`, which then rolls
        // it back.
        let is_xa = matches!(state.transaction, Some(TransactionId::Xa(_)));
        state.rollback_only = if is_xa {
            Some("a received message was released".into())
        } else {
            None
        };
        let rollback = if !is_xa && let Some(transaction) = state.transaction.take() {
            let cause = Some(cause.clone());
            Some(
                self.connection
                    .submit(Command::Rollback { transaction, cause }),
            )
        } else {
            None
        };

        let mut released = None;
        if let Some((subscription, number, kind)) = release {
            released = self.settle_one_locked(state, subscription, number, kind);
        }

        let redeliver = AckKind::Redelivered { delay: None, cause };
        let (mut receipts, _) = self.settle_ranges(state, &redeliver, None);
        receipts.extend(released);
        receipts.extend(rollback);
        receipts
    }
}

/// The action that `commit` took.
///
/// It submits a commit to the provider, a rollback if the transaction is rollback-only, or no
/// command at all.
enum Submission {
    Nothing,
    Commit(Commit),
    /// A rollback, submitted because a failed send had marked the transaction rollback-only.
    Rollback {
        reason: RollbackReason,
        receipts: Vec<Receipt>,
    },
}

/// An in-flight commit and the deliveries to release if it fails.
struct Commit {
    receipt: Receipt,
    ranges: Vec<Range>,
}

/// Drop guard for an in-flight commit. If the commit future is cancelled, the guard spawns a task
/// to handle the result.
struct PendingCommit<'a> {
    session: &'a Arc<SessionInner>,
    commit: Option<Commit>,
}

impl PendingCommit<'_> {
    async fn outcome(mut self) -> Result<(), JmsError> {
        let Some(commit) = &mut self.commit else {
            return Ok(());
        };
        let outcome = (&mut commit.receipt).await;
        let ranges = std::mem::take(&mut commit.ranges);
        self.commit = None;
        self.session.finish_commit(ranges, outcome)
    }
}

impl Drop for PendingCommit<'_> {
    fn drop(&mut self) {
        let Some(Commit { receipt, ranges }) = self.commit.take() else {
            return;
        };
        // Without a runtime, the deliveries of a failed commit are released when the session
        // closes.
        if let Ok(runtime) = Handle::try_current() {
            let session = Arc::clone(self.session);
            runtime.spawn(async move { session.finish_commit(ranges, receipt.await) });
        }
    }
}
