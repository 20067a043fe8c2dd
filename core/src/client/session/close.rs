//! Session shutdown.

use std::sync::atomic::Ordering;

use super::{Access, CLOSED, CLOSING, OPEN, SessionInner};
use crate::error::JmsError;
use crate::id::SubscriptionId;
use crate::provider::{Command, Receipt};

impl SessionInner {
    /// Begins closing the session by stopping message delivery to the application.
    pub(super) fn begin_close(&self) {
        // No effect if the session is already closing or closed.
        let _ = self
            .phase
            .compare_exchange(OPEN, CLOSING, Ordering::AcqRel, Ordering::Acquire);
        for tracker in self.state.lock().subscriptions.values() {
            tracker.stop_delivery();
        }
    }

    pub(super) async fn close(&self) -> Result<(), JmsError> {
        self.begin_close();
        self.handlers.wait_until_idle().await;
        // Wait until the session's owner has decided the outcome of the earlier messages. The
        // result can be ignored: an error only means that a handler's work must not take effect,
        // and the earlier messages are decided in either case.
        _ = self.take_turn("close", Access::Follow).await;

        if self.phase.swap(CLOSED, Ordering::AcqRel) == CLOSED {
            return Ok(());
        }
        match self.submit_close().await {
            // Ignore connection failures: the session was removed with its connection.
            Err(error) if !error.ends_connection() => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    pub(super) fn submit_close(&self) -> Receipt {
        let subscriptions: Vec<SubscriptionId> = {
            let mut state = self.state.lock();
            if let Some(transaction) = state.transaction.take() {
                drop(self.connection.submit(Command::Rollback {
                    transaction,
                    cause: None,
                }));
            }
            state.subscriptions.keys().copied().collect()
        };

        for subscription in subscriptions {
            drop(self.close_subscription(subscription));
        }

        self.connection.remove_session(self.id);
        self.connection
            .submit(Command::CloseSession { session: self.id })
    }
}

impl Drop for SessionInner {
    fn drop(&mut self) {
        if *self.phase.get_mut() != CLOSED {
            // `drop` cannot await the confirmation.
            drop(self.submit_close());
        }
    }
}
