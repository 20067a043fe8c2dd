//! Redirects a session's sends to a buffer, from which the caller writes them to a transactional
//! outbox.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use easy_ext::ext;

use super::{Session, SessionInner};
use crate::error::JmsError;
use crate::message::Message;

/// A guard that buffers the messages sent through a session.
///
/// Dropping the guard discards the buffered messages and restores normal sending.
#[derive(Debug)]
pub struct SendCapture(Session);

/// The methods of [`Session`] that only Corriere's own crates call.
#[ext(SessionCaptureInternals)]
pub impl Session {
    /// Buffers all sends instead of submitting them to the provider.
    ///
    /// Until the guard is dropped, the session also rejects acknowledgements and commits, because
    /// the buffered sends are not durable yet.
    fn capture_sends(&self) -> SendCapture {
        self.inner.calls.has_captured.store(true, Ordering::Release);
        self.inner.state.lock().captured = Some(Vec::new());
        SendCapture(self.clone())
    }

    /// Returns whether a [`SendCapture`] exists for this session.
    fn is_capturing(&self) -> bool {
        self.inner.state.lock().captured.is_some()
    }
}

impl SessionInner {
    pub(in crate::client) fn check_not_capturing(
        &self,
        operation: &'static str,
    ) -> Result<(), JmsError> {
        if self.state.lock().captured.is_none() {
            return Ok(());
        }
        let reason = "the handler's database transaction is still open; return `Ok`, and the container \
                      acknowledges the message after it commits that transaction";
        Err(JmsError::IllegalState {
            operation,
            reason: reason.to_owned(),
        })
    }
}

impl SendCapture {
    /// Ends the capture and returns the buffered messages in send order, with their headers set.
    ///
    /// # Errors
    /// Fails if the session is rollback-only, because the messages may be half of a failed
    /// operation.
    pub fn finish(self) -> Result<Vec<Arc<Message>>, JmsError> {
        let mut state = self.0.inner.state.lock();
        match &state.rollback_only {
            Some(reason) => Err(JmsError::TransactionRolledBack {
                reason: reason.text.clone(),
                is_full: reason.is_full,
                is_partial_send: false,
            }),
            None => Ok(state.captured.take().unwrap_or_default()),
        }
    }
}

impl Drop for SendCapture {
    fn drop(&mut self) {
        let mut state = self.0.inner.state.lock();
        state.captured = None;
        // The capture was this session's only transaction, so no rollback will clear the mark.
        if !self.0.is_transacted() {
            state.rollback_only = None;
        }
    }
}
