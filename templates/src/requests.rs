//! Request/reply support that templates share with listener containers.
//!
//! A container uses this module to tell a caller that the responder has failed, and to find out
//! which handlers of this process are waiting for a reply.

use std::sync::Arc;

use corriere_core::internal::{MessageInternals, PropertiesInternals, SessionInternals};
use corriere_core::{Destination, Message, Session, Value};
use parking_lot::Mutex;

/// The start of each correlation id that a template generates.
pub(crate) const CORRELATION_PREFIX: &str = "corriere-request:";
/// The property that marks a reply as a failure. Its value is the reason that is reported to the
/// caller.
const FAILURE: &str = "corriereFailure";
const MAX_REASON_CHARS: usize = 1_000;

static AWAITED: Mutex<Vec<AwaitedRequest>> = Mutex::new(Vec::new());

/// A request whose reply a handler is waiting for.
#[derive(Debug)]
struct AwaitedRequest {
    session: Session,
    destination: Destination,
    /// The request's `JMSCorrelationID`.
    correlation_id: Arc<str>,
}

/// A guard that keeps a request visible to [`awaited_by`] until the guard is dropped.
pub(crate) struct AwaitGuard(Arc<str>);

impl AwaitGuard {
    /// Records that the calling handler is waiting for the reply to `request`. Returns `None` if
    /// the caller is not a handler.
    pub(crate) fn register(destination: &Destination, request: &Message) -> Option<Self> {
        let session = Session::current()?;
        let correlation_id = request.headers().correlation_id.clone()?;
        let guard = Self(Arc::clone(&correlation_id));
        AWAITED.lock().push(AwaitedRequest {
            session,
            destination: destination.clone(),
            correlation_id,
        });
        Some(guard)
    }
}

impl Drop for AwaitGuard {
    fn drop(&mut self) {
        // The entry is dropped after the lock is released, because it may hold the last handle of
        // its session.
        let _entry = AWAITED
            .lock()
            .extract_if(.., |request| request.correlation_id == self.0)
            .next();
    }
}

/// Returns the destination of the latest request that the handler on `session` is waiting for.
#[must_use]
pub fn awaited_by(session: &Session) -> Option<Destination> {
    let requests = AWAITED.lock();
    requests
        .iter()
        .rfind(|request| request.session.is_same(session))
        .map(|request| request.destination.clone())
}

/// Returns whether `message` is a request that a template has sent.
#[must_use]
pub fn is_request(message: &Message) -> bool {
    let headers = message.headers();
    headers.reply_to.is_some()
        && headers
            .correlation_id
            .as_ref()
            .is_some_and(|id| id.starts_with(CORRELATION_PREFIX))
}

/// Creates a reply that tells the sender of `request` that the responder has failed.
///
/// Other clients would mistake such a reply for a result, so this function returns `None` unless a
/// template sent the request.
#[must_use]
pub fn failure_reply(request: &Message, reason: &str) -> Option<Message> {
    if !is_request(request) {
        return None;
    }

    let mut reply = Message::from_text("");
    reply
        .headers_mut()
        .correlation_id
        .clone_from(&request.headers().correlation_id);
    let reason: String = reason.chars().take(MAX_REASON_CHARS).collect();
    reply
        .properties_mut_unchecked()
        .set_unchecked(FAILURE, Value::String(reason.into()));
    Some(reply)
}

/// Returns the reason if `reply` was created by [`failure_reply`].
pub(crate) fn failure_reason(reply: &Message) -> Option<&str> {
    reply.properties().get(FAILURE)?.as_str()
}
