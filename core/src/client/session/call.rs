//! Confines a listener's transaction to one *call* of the user's code.
//!
//! A worker uses one session for many messages, and a task or a thread can outlive the call that
//! started it. Each [`Session`] handle therefore remembers its call. Once that call has ended,
//! [`SessionInner::check_call`] refuses the operations that would change a transaction.
//!
//! Calls nest: each layer of middleware is a call, and the handler is the innermost call.
//! Middleware can hide the failure of an inner call, so the sends of a failed inner call must be
//! undone. Brokers have no savepoints. The session rolls back the whole transaction instead, and
//! repeats the sends of the other calls.
//!
//! A *hook* is user code that runs after the outermost call: an `on_success` action or an error
//! handler. Templates do not join the session's transaction there.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use easy_ext::ext;
use parking_lot::Mutex;

use super::call_id::AtomicCallId;
use super::handler::is_handling_rejection;
use super::{Access, AcknowledgeMode, CallId, Output, Session, SessionInner};
use crate::error::JmsError;
use crate::id::SubscriptionId;
use crate::provider::Command;

/// The size up to which the session keeps a message's sends, so that it can repeat them.
const MAX_REPEATABLE_BYTES: usize = 2 * 1024 * 1024;

/// A call that has begun. Pass it to `end_call`.
#[derive(Debug)]
pub struct CallToken {
    /// The id of this call.
    pub id: CallId,
    /// The call that has made this call, or `None` if this is a message's outermost call.
    pub enclosing: Option<CallId>,
    /// Whether the transaction was already rollback-only when this inner call began.
    was_rollback_only: bool,
}

/// The running calls of a session. Only the worker's task begins and ends calls.
#[derive(Debug, Default)]
pub(super) struct Calls {
    count: AtomicU64,
    outermost: AtomicCallId,
    /// The running calls inside the outermost call. No other lock is taken under this lock.
    inner: Mutex<Vec<CallId>>,
    /// The call whose code the worker's task is polling. This is not always the innermost call,
    /// because middleware can do other work while the handler waits.
    polled: AtomicCallId,
    /// Whether a call has had an `Inbox`, whose transaction collects the session's sends.
    pub(super) has_captured: AtomicBool,
}

impl Calls {
    /// Returns the id for a new call.
    #[inline]
    pub(super) fn next(&self) -> CallId {
        let count = self.count.load(Ordering::Relaxed);
        self.count.store(count + 1, Ordering::Relaxed);
        CallId::after(count)
    }

    #[inline]
    pub(super) fn polled(&self) -> Option<CallId> {
        self.polled.load(Ordering::Relaxed)
    }

    /// Returns `call`, or else the call that is being polled.
    #[inline]
    pub(super) fn or_polled(&self, call: Option<CallId>) -> Option<CallId> {
        call.or_else(|| self.polled())
    }

    /// Lets `call` run while no other call runs. `None` ends that call.
    #[inline]
    pub(super) fn set_outermost(&self, call: Option<CallId>) {
        self.outermost.store(call, Ordering::Release);
        self.polled.store(call, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn is_running(&self, call: CallId) -> bool {
        self.outermost.load(Ordering::Acquire) == Some(call) || self.inner.lock().contains(&call)
    }
}

/// What the calls for the current message have done. Only a listener with middleware keeps this
/// record.
#[derive(Debug, Default)]
pub(super) struct CallRecord {
    pub(super) transaction: TransactionRecord,
    /// The subscription and the number of each delivery that the calls have released.
    pub(super) released: Vec<(SubscriptionId, u64)>,
    /// The released deliveries that get no further attempt.
    pub(super) given_up: Vec<(SubscriptionId, u64)>,
}

/// What each call has added to the open transaction.
#[derive(Debug, Default)]
pub(super) struct TransactionRecord {
    /// The sends, up to [`MAX_REPEATABLE_BYTES`].
    sends: Vec<(Option<CallId>, Output)>,
    send_bytes: usize,
    /// The calls with a send that has not fit into `sends`.
    large_senders: Vec<Option<CallId>>,
    /// The latest call that has received a message.
    last_receiver: Option<CallId>,
}

impl TransactionRecord {
    pub(super) fn on_send(&mut self, call: Option<CallId>, send: Output) {
        if self.send_bytes + send.size() <= MAX_REPEATABLE_BYTES {
            self.send_bytes += send.size();
            self.sends.push((call, send));
        } else if !self.large_senders.contains(&call) {
            self.large_senders.push(call);
        }
    }

    pub(super) fn on_receive(&mut self, call: Option<CallId>) {
        self.last_receiver = self.last_receiver.max(call);
    }
}

/// The methods of [`Session`] that only Corriere's own crates call.
#[ext(SessionCallInternals)]
pub impl Session {
    /// Begins a call inside the running call, if there is one. `is_middleware` says whether the new
    /// call can make inner calls.
    #[inline]
    fn begin_call(&self, is_middleware: bool) -> CallToken {
        let calls = &self.inner.calls;
        let id = calls.next();

        if let enclosing @ Some(_) = calls.polled() {
            calls.inner.lock().push(id);
            return CallToken {
                id,
                enclosing,
                was_rollback_only: self.inner.state.lock().rollback_only.is_some(),
            };
        }

        if is_middleware {
            self.inner.state.lock().call_record = Some(CallRecord::default());
        }
        calls.set_outermost(Some(id));
        CallToken {
            id,
            enclosing: None,
            was_rollback_only: false,
        }
    }

    /// Runs `poll`, which polls the code of the inner `call` and must not panic.
    fn poll_call<T>(&self, call: &CallToken, poll: impl FnOnce() -> T) -> T {
        let polled = &self.inner.calls.polled;
        let enclosing = polled.load(Ordering::Relaxed);
        polled.store(Some(call.id), Ordering::Relaxed);
        let result = poll();
        polled.store(enclosing, Ordering::Relaxed);
        result
    }

    /// Ends `call`. If it is an inner call that has failed, its transacted sends are discarded.
    #[inline]
    fn end_call(&self, call: &CallToken, has_failed: bool) {
        if call.enclosing.is_none() {
            return self.inner.calls.set_outermost(None);
        }

        self.inner.calls.inner.lock().retain(|it| *it != call.id);
        if has_failed
            && self.is_transacted()
            && let Some(owner) = self.inner.owner()
        {
            owner.replace_held(&mut || self.inner.undo(call));
        }
    }

    /// Returns whether the session refuses the caller's sends, because the caller's call has ended.
    fn refuses_caller(&self) -> bool {
        self.inner.refuses_call(self.calling())
    }

    /// Returns whether the caller uses this session on behalf of a hook.
    fn is_in_hook(&self) -> bool {
        self.calling().is_some_and(CallId::is_hook)
    }

    /// Keeps the open transaction from committing. The failed commit reports `reason`.
    fn set_rollback_only(&self, reason: &str) {
        let mut state = self.inner.state.lock();
        if !self.inner.refuses_call(self.calling()) {
            state.rollback_only.get_or_insert_with(|| reason.into());
        }
    }
}

impl Session {
    /// Waits until the caller may change the session's transaction with `operation`.
    pub(super) async fn take_turn_in_call(
        &self,
        operation: &'static str,
        access: Access,
    ) -> Result<(), JmsError> {
        let call = self.calling();
        self.inner.check_call(operation, call)?;
        self.inner.take_turn(operation, access).await?;
        self.inner.check_call(operation, call)
    }
}

impl SessionInner {
    /// Returns whether `call` has ended on a session whose calls have transactions.
    ///
    /// A send must ask under the lock that adds it to a transaction. The worker takes that lock
    /// between two calls, so the send cannot slip into the next call.
    #[inline]
    pub(super) fn refuses_call(&self, call: Option<CallId>) -> bool {
        let Some(call) = call else {
            return false;
        };
        let has_transaction = self.mode == AcknowledgeMode::Transacted
            || self.calls.has_captured.load(Ordering::Acquire);
        has_transaction
            && !self.calls.is_running(call)
            // An error handler beside another call is already kept out of every transaction.
            && !is_handling_rejection()
    }

    /// Fails if the session [refuses `call`](Self::refuses_call).
    #[inline]
    pub(super) fn check_call(
        &self,
        operation: &'static str,
        call: Option<CallId>,
    ) -> Result<(), JmsError> {
        if !self.refuses_call(call) {
            return Ok(());
        }
        let reason = "the handler's call has ended, and so has its transaction; await the work \
                      before the handler returns, or use a `detached()` template";
        Err(JmsError::IllegalState {
            operation,
            reason: reason.to_owned(),
        })
    }

    /// Discards the transaction's sends, and returns those that must be sent again because they are
    /// not the work of the `failed` call. Returns `None` if the sends stay as they are.
    ///
    /// If that work cannot be undone, the transaction becomes rollback-only.
    fn undo(&self, failed: &CallToken) -> Option<Vec<Output>> {
        let state = &mut *self.state.lock();
        let record = &mut state.call_record.as_mut()?.transaction;
        // Every later call has run inside the failed call. A send of no call may be its work too.
        let has_failed = |call: &Option<CallId>| call.is_none_or(|call| call >= failed.id);

        if record.last_receiver >= Some(failed.id) {
            let reason = "middleware has hidden the failure of a call that had received a message";
            state.rollback_only.get_or_insert_with(|| reason.into());
            return None;
        }

        let senders = record.sends.iter().map(|(call, _)| call);
        let has_sent = senders.chain(&record.large_senders).any(has_failed);
        if !has_sent && state.rollback_only.is_some() == failed.was_rollback_only {
            return None;
        }
        if !record.large_senders.iter().all(has_failed) {
            let reason = "middleware has hidden the failure of a call after sending over 2 MiB";
            state.rollback_only.get_or_insert_with(|| reason.into());
            return None;
        }

        record.sends.retain(|(call, _)| !has_failed(call));
        record.send_bytes = record.sends.iter().map(|(_, send)| send.size()).sum();
        record.large_senders.clear();
        state.delayed.clear();
        if !failed.was_rollback_only {
            state.rollback_only = None;
        }
        if let Some(transaction) = state.transaction.take() {
            // The deliveries are not affected, because only a commit acknowledges them.
            drop(self.connection.submit(Command::Rollback {
                transaction,
                cause: None,
            }));
        }
        Some(record.sends.iter().map(|(_, send)| send.repeat()).collect())
    }
}
