//! A send that is kept, so that it can be submitted later or again.

use std::sync::Arc;
use std::time::Duration;

use crate::message::Message;
use crate::schedule::needs_scheduler;

/// A send that has its headers, but has not been accepted by the broker.
#[derive(Debug)]
pub struct Output {
    pub(super) message: Arc<Message>,
    pub(super) timeout: Option<Duration>,
    /// Whether the message is a handler's return value. If it is not, the handler has sent the
    /// message itself and has seen the message id.
    pub(super) is_reply: bool,
    pub(super) needs_session: bool,
}

impl Output {
    pub(super) fn of_send(message: &Arc<Message>, timeout: Option<Duration>) -> Self {
        Self {
            message: Arc::clone(message),
            timeout,
            is_reply: false,
            needs_session: false,
        }
    }

    /// Returns a copy of a send whose transaction was rolled back. The copy keeps the id that the
    /// application has seen.
    pub(super) fn repeat(&self) -> Self {
        let mut message = Message::clone(&self.message);
        // The original may have come from one of the application's own producers. Without an id,
        // the copy gets one from the session's producer.
        let headers = message.headers_mut();
        headers.preserved_id = headers.jms_message_id().map(Into::into);
        headers.message_id = None;
        Self {
            needs_session: needs_scheduler(&message),
            message: Arc::new(message),
            ..*self
        }
    }

    /// Returns the size of the message in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.message.size()
    }

    /// Returns whether the send cannot be part of a `RunTransaction`.
    #[must_use]
    pub fn needs_session(&self) -> bool {
        self.needs_session
    }
}
