//! Hands delayed messages to the factory's delay store, if the broker has no scheduler.

use std::sync::Arc;

use super::{AcknowledgeMode, SessionInner, SessionState};
use crate::error::JmsError;
use crate::internal::ConnectionFactoryInternals;
use crate::message::Message;
use crate::provider::{Capability, Confirmation, ProviderError, Receipt};
use crate::schedule::Schedule;

impl SessionInner {
    /// Stores `message` now, or keeps it for the commit if the session is transacted.
    pub(super) fn send_delayed(&self, state: &mut SessionState, message: Arc<Message>) -> Receipt {
        let unsupported = Receipt::ready(Err(ProviderError::Unsupported(Capability::Scheduling)));
        let Some(store) = self.connection.factory().delay_store() else {
            return unsupported;
        };
        match Schedule::of(&message) {
            Ok(Some(schedule)) if !schedule.is_recurring() && state.xa_branches.is_none() => {}
            Ok(_) => return unsupported,
            Err(error) => return Receipt::ready(Err(error.into())),
        }
        if let Err(error) = self.connection.factory().check_send(&message) {
            return Receipt::ready(Err(error));
        }

        if self.mode == AcknowledgeMode::Transacted {
            state.delayed.push(message);
            return Receipt::ready(Ok(Confirmation::Done));
        }

        let (confirmer, receipt) = Receipt::pending();
        tokio::spawn(async move {
            confirmer.confirm(store.hold(vec![message]).await.map(|()| Confirmation::Done));
        });
        receipt
    }

    /// Commits a transaction that has sent delayed messages.
    ///
    /// A crash must not lose the delayed messages after the received message that caused them has
    /// been acknowledged. They are therefore stored before the commit. For the same reason, they
    /// stay in the store if the outcome of the commit is unknown.
    pub(super) async fn commit_with_delayed(self: &Arc<Self>) -> Result<(), JmsError> {
        let stored = self.store_delayed().await;
        let outcome = self.commit().await;
        if matches!(outcome, Err(JmsError::TransactionRolledBack { .. }))
            && let Some(messages) = stored
            && let Some(store) = self.connection.factory().delay_store()
        {
            store.discard(&messages).await;
        }
        outcome
    }

    /// Writes the transaction's delayed messages to the delay store, and returns them.
    ///
    /// If the write fails or is cancelled, the transaction becomes rollback-only.
    async fn store_delayed(&self) -> Option<Vec<Arc<Message>>> {
        let (transaction, messages) = {
            let state = &mut *self.state.lock();
            if state.rollback_only.is_some() || self.check_usable("commit").is_err() {
                return None;
            }
            (self.transaction(state), std::mem::take(&mut state.delayed))
        };

        let mut guard = self.guard_sends(transaction, None);
        let store = self.connection.factory().delay_store()?;
        let outcome = store.hold(messages.clone()).await;
        if let Err(error) = &outcome {
            guard.mark_rollback_only(error);
        }
        guard.disarm();

        outcome.is_ok().then_some(messages)
    }
}
