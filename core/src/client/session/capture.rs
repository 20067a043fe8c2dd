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
    #[must_use]
    pub fn finish(self) -> Vec<Arc<Message>> {
        self.0
            .inner
            .state
            .lock()
            .captured
            .take()
            .unwrap_or_default()
    }
}

impl Drop for SendCapture {
    fn drop(&mut self) {
        self.0.inner.state.lock().captured = None;
    }
}
