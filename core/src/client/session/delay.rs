//! Hands delayed messages to the factory's delay store, if the broker has no scheduler.

use std::sync::Arc;

use super::{AcknowledgeMode, SessionInner, SessionState};
use crate::message::Message;
use crate::provider::{Capability, Confirmation, ProviderError, Receipt};
use crate::schedule::Schedule;

impl SessionInner {
    /// Stores `message` now, or keeps it for the commit if the session is transacted.
    pub(super) fn send_delayed(&self, state: &mut SessionState, message: Arc<Message>) -> Receipt {
        let unsupported = Receipt::ready(Err(ProviderError::Unsupported(Capability::Scheduling)));
        let Some(store) = self.connection.factory().delay_store() else { return unsupported };
        match Schedule::of(&message) {
            Ok(Some(schedule)) if !schedule.is_recurring() && state.xa_branches.is_none() => {}
            Ok(_) => return unsupported,
            Err(error) => return Receipt::ready(Err(error.into())),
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

    /// Stores the delayed messages of the open transaction, which must precede the commit of its acknowledgements.
    /// A failure or a cancellation makes the transaction rollback-only.
    pub(super) async fn store_delayed(&self) {
        let (transaction, messages) = {
            let state = &mut *self.state.lock();
            if state.delayed.is_empty()
                || state.rollback_only.is_some()
                || self.check_usable("commit").is_err()
            {
                return;
            }
            (self.transaction(state), std::mem::take(&mut state.delayed))
        };
        let mut guard = self.guard_sends(transaction, None);
        let Some(store) = self.connection.factory().delay_store() else { return };
        if let Err(error) = store.hold(messages).await {
            guard.mark_rollback_only(&error);
        }
        guard.disarm();
    }
}
