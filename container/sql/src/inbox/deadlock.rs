//! Detects a request that could never be answered, because its caller holds the write lock of a SQLite database.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_container::beans::Bean;
use corriere_container::listener::{Invocation, Outcome};
use corriere_container::middleware::{Middleware, Next};
use corriere_core::{Message, Session};
use corriere_templates::requests;
use parking_lot::Mutex;

use crate::outbox::Outbox;

/// The session of each handler that holds the write lock of a SQLite database.
static WRITERS: Mutex<Vec<(Session, Bean<Outbox>)>> = Mutex::new(Vec::new());

/// The session of each handler that a SQLite writer may be waiting for, and the correlation id of its request.
static RESPONDERS: Mutex<Vec<(Session, Arc<str>)>> = Mutex::new(Vec::new());

/// How many callers of a request are examined. They form a cycle if a handler's task calls the same listener.
const MAX_CALL_DEPTH: usize = 32;

/// Lists a session in [`WRITERS`] until it is dropped.
#[derive(Debug)]
pub(super) struct Writer(Session);

impl Writer {
    pub(super) fn register(session: &Session, outbox: &Bean<Outbox>) -> Self {
        WRITERS.lock().push((session.clone(), outbox.clone()));
        Self(session.clone())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _entry = WRITERS.lock().extract_if(.., |(session, _)| session.is_same(&self.0)).next();
    }
}

/// The layer of every listener in an application with a SQLite database. Any of them can pass a request on.
pub(crate) struct TrackResponder;

#[async_trait]
impl Middleware for TrackResponder {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let _responder = Responder::register(invocation);
        next.run(invocation).await
    }
}

/// Lists a session in [`RESPONDERS`] until it is dropped.
struct Responder(Session);

impl Responder {
    /// Lists the handler if its message is a request that could come from a SQLite writer.
    fn register(invocation: &Invocation) -> Option<Self> {
        if !requests::is_request(invocation.message()) || WRITERS.lock().is_empty() {
            return None;
        }
        let id = invocation.message().headers().correlation_id.clone()?;
        RESPONDERS.lock().push((invocation.session().clone(), id));
        Some(Self(invocation.session().clone()))
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        let _entry = RESPONDERS.lock().extract_if(.., |(session, _)| session.is_same(&self.0)).next();
    }
}

/// Returns whether the handler that holds the write lock of `outbox` waits for the reply to `request`, directly or
/// through other listeners of this process.
pub(super) fn is_awaited_by_writer(request: &Message, outbox: &Outbox) -> bool {
    let mut id = request.headers().correlation_id.clone();
    for _ in 0..MAX_CALL_DEPTH {
        let Some(caller) = requests::awaited(|it| Some(&it.correlation_id) == id.as_ref()).pop() else {
            return false;
        };
        let is_caller = |(session, locked): &(Session, Bean<Outbox>)| {
            session.is_same(&caller.session) && std::ptr::eq(&**locked, outbox)
        };
        if WRITERS.lock().iter().any(is_caller) {
            return true;
        }
        let responders = RESPONDERS.lock();
        id = responders
            .iter()
            .find(|(session, _)| session.is_same(&caller.session))
            .map(|(_, id)| Arc::clone(id));
    }
    false
}
