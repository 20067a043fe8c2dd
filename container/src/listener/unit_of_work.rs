//! The database transaction of a running handler.

use corriere_core::Session;
use corriere_core::client::SendCapture;
use corriere_sql::{InboxTransaction, Outbox};
use parking_lot::Mutex;

use crate::beans::Bean;

/// The session of each handler that holds the write lock of a SQLite database.
pub(super) static SQLITE_WRITERS: Mutex<Vec<(Session, Bean<Outbox>)>> = Mutex::new(Vec::new());

/// A handler's open database transaction and the messages that it has sent so far. Dropping this value rolls
/// back the transaction and discards the messages.
#[derive(Debug)]
pub(super) struct UnitOfWork {
    /// `None` while a saga's method runs, because its `SagaCall` still changes the transaction.
    pub(super) transaction: Option<Box<dyn InboxTransaction>>,
    pub(super) sends: SendCapture,
    pub(super) outbox: Bean<Outbox>,
    /// The value of `Session::redelivery_requests` when the transaction began. A change means that the
    /// handler has released a message, so the transaction must not commit.
    pub(super) redelivery_requests: u64,
    pub(super) _writer: Option<SqliteWriter>,
}

/// Lists a session in [`SQLITE_WRITERS`] until it is dropped.
#[derive(Debug)]
pub(super) struct SqliteWriter(pub(super) Session);

impl Drop for SqliteWriter {
    fn drop(&mut self) {
        let _entry = SQLITE_WRITERS.lock().extract_if(.., |(session, _)| session.is_same(&self.0)).next();
    }
}
