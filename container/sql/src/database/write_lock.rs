//! Remembers which handler has SQLite's one write lock.
//!
//! If that handler called a method that writes on another connection, it would wait for itself.

use std::sync::Arc;

use corriere_core::Session;
use corriere_core::internal::{SessionCallInternals, SessionInternals};
use corriere_database::Dialect;
use parking_lot::Mutex;

use super::Database;

/// The session of the handler that has the write lock, if any.
pub(super) type WriteLock = Mutex<Option<Session>>;

/// A guard that names a handler as the holder of the write lock.
#[derive(Debug)]
pub(crate) struct HeldWriteLock {
    lock: Arc<WriteLock>,
    session: Session,
}

impl Drop for HeldWriteLock {
    fn drop(&mut self) {
        // The transaction may have ended earlier, so another handler may have the lock by now.
        self.lock
            .lock()
            .take_if(|holder| holder.is_same(&self.session));
    }
}

impl Database {
    /// Records that the handler on `session` has begun its transaction. Returns `None` unless the
    /// database is SQLite.
    pub(crate) fn note_write_lock(&self, session: &Session) -> Option<HeldWriteLock> {
        if self.dialect() != Dialect::Sqlite {
            return None;
        }
        *self.0.write_lock.lock() = Some(session.clone());
        Some(HeldWriteLock {
            lock: Arc::clone(&self.0.write_lock),
            session: session.clone(),
        })
    }

    /// Returns the session of the calling handler, if that handler has the write lock.
    pub(crate) fn caller_with_write_lock(&self) -> Option<Session> {
        let session = Session::current()?;
        let is_holder = self.0.write_lock.lock().as_ref()?.is_same(&session);
        (is_holder && !session.refuses_caller()).then_some(session)
    }
}
