//! Confines a listener's transaction to one *call* of the user's code.
//!
//! A worker uses one session for many messages, and a task or a thread can outlive the call that
//! started it. Each [`Session`] handle therefore remembers its call. Once that call has ended,
//! [`SessionInner::check_call`] refuses the operations that would change a transaction.
//!
//! Calls nest: each layer of middleware is a call, and the handler is the innermost call. Middleware
//! can hide the failure of an inner call, so an inner call that fails is rolled back to a
//! *savepoint*. Brokers have no savepoints. The session rolls back the whole transaction instead,
//! and repeats the sends that came before the failed call.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use easy_ext::ext;
use parking_lot::Mutex;

use super::handler::is_handling_rejection;
use super::{Access, AcknowledgeMode, Output, Session, SessionInner, SessionState};
use crate::error::JmsError;
use crate::id::SubscriptionId;
use crate::provider::Command;

/// The size up to which the session keeps a message's sends, so that it can repeat them.
const MAX_REPEATABLE_BYTES: usize = 2 * 1024 * 1024;

/// The number of a call on its session. A later call has a higher number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(u64);

impl CallId {
    /// Stands for no particular call. The worker's own handles have this id, and so do the handles
    /// of a session outside a listener.
    pub(super) const NONE: Self = Self(u64::MAX);
}

/// A call that has begun. Pass it to `end_call`.
#[derive(Debug)]
pub struct Call {
    /// The id of this call.
    pub id: CallId,
    /// The call that has made this call, or `None` if this is a message's outermost call.
    pub enclosing: Option<CallId>,
    savepoint: Option<Savepoint>,
}

/// The running calls of a session. Only the worker's task begins and ends calls.
#[derive(Debug)]
pub(super) struct Calls {
    last: AtomicU64,
    innermost: AtomicU64,
    /// The running calls around the innermost call. No other lock is taken under this lock.
    enclosing: Mutex<Vec<CallId>>,
    /// Whether a call has had an `Inbox`, whose transaction collects the session's sends.
    pub(super) has_captured: AtomicBool,
}

impl Default for Calls {
    fn default() -> Self {
        Self {
            last: AtomicU64::new(0),
            innermost: AtomicU64::new(CallId::NONE.0),
            enclosing: Mutex::default(),
            has_captured: AtomicBool::new(false),
        }
    }
}

impl Calls {
    #[inline]
    pub(super) fn innermost(&self) -> CallId {
        CallId(self.innermost.load(Ordering::Acquire))
    }

    fn is_running(&self, call: CallId) -> bool {
        let enclosing = self.enclosing.lock();
        self.innermost() == call || enclosing.contains(&call)
    }
}

/// What the calls for the current message have done. Only a listener with middleware keeps this
/// record.
#[derive(Debug, Default)]
pub(super) struct CallRecord {
    /// How many transactions the calls have committed or rolled back themselves.
    ended_transactions: u64,
    /// The number of sends in the open transaction.
    send_count: usize,
    /// The first of those sends, up to [`MAX_REPEATABLE_BYTES`].
    sends: Vec<Output>,
    send_bytes: usize,
    /// The subscription and the number of each delivery that the calls have released.
    pub(super) released: Vec<(SubscriptionId, u64)>,
}

impl CallRecord {
    pub(super) fn on_send(&mut self, send: Output) {
        if self.sends.len() == self.send_count
            && self.send_bytes + send.size() <= MAX_REPEATABLE_BYTES
        {
            self.send_bytes += send.size();
            self.sends.push(send);
        }
        self.send_count += 1;
    }

    pub(super) fn on_transaction_ended(&mut self) {
        self.ended_transactions += 1;
        self.keep_sends(0);
    }

    fn keep_sends(&mut self, count: usize) {
        self.send_count = count;
        self.sends.truncate(count);
        self.send_bytes = self.sends.iter().map(Output::size).sum();
    }
}

/// The state of the transaction when an inner call began.
#[derive(Debug)]
struct Savepoint {
    ended_transactions: u64,
    send_count: usize,
    newest_consumer: Option<u64>,
    is_rollback_only: bool,
}

impl Savepoint {
    fn of(state: &SessionState) -> Option<Self> {
        let record = state.call_record.as_ref()?;
        Some(Self {
            ended_transactions: record.ended_transactions,
            send_count: record.send_count,
            newest_consumer: state.unsettled.bounds().map(|(_, newest)| newest),
            is_rollback_only: state.rollback_only.is_some(),
        })
    }
}

/// The methods of [`Session`] that only Corriere's own crates call.
#[ext(SessionCallInternals)]
pub impl Session {
    /// Begins a call inside the running call, if there is one. `has_inner_calls` must be `true` if
    /// the new call is middleware.
    #[inline]
    fn begin_call(&self, has_inner_calls: bool) -> Call {
        let calls = &self.inner.calls;
        let id = CallId(calls.last.load(Ordering::Relaxed) + 1);
        calls.last.store(id.0, Ordering::Relaxed);

        if calls.innermost() != CallId::NONE {
            return self.inner.begin_inner_call(id);
        }
        if has_inner_calls {
            self.inner.state.lock().call_record = Some(Box::default());
        }
        calls.innermost.store(id.0, Ordering::Release);
        Call {
            id,
            enclosing: None,
            savepoint: None,
        }
    }

    /// Ends the innermost `call`. If it is an inner call that has failed, its transacted sends are
    /// discarded.
    #[inline]
    fn end_call(&self, call: &Call, has_failed: bool) {
        if call.enclosing.is_some() {
            return self.inner.end_inner_call(call, has_failed);
        }
        let innermost = &self.inner.calls.innermost;
        innermost.store(CallId::NONE.0, Ordering::Release);
    }

    /// Returns whether the session refuses the caller's sends, because the caller's call has ended.
    fn has_call_ended(&self) -> bool {
        self.inner.has_ended(self.calling())
    }

    /// Keeps the open transaction from committing. The failed commit reports `reason`.
    fn set_rollback_only(&self, reason: &str) {
        let mut state = self.inner.state.lock();
        if !self.inner.has_ended(self.calling()) {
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
    pub(super) fn has_ended(&self, call: CallId) -> bool {
        call != CallId::NONE
            && (self.mode == AcknowledgeMode::Transacted
                || self.calls.has_captured.load(Ordering::Acquire))
            && !self.calls.is_running(call)
            // The session keeps such code out of every transaction.
            && !is_handling_rejection()
    }

    /// Refuses `operation` if its call [has ended](Self::has_ended).
    #[inline]
    pub(super) fn check_call(&self, operation: &'static str, call: CallId) -> Result<(), JmsError> {
        if !self.has_ended(call) {
            return Ok(());
        }
        let reason = "the handler's call has ended, and so has its transaction; await the work \
                      before the handler returns, or use a `detached()` template";
        Err(JmsError::IllegalState {
            operation,
            reason: reason.to_owned(),
        })
    }

    fn begin_inner_call(&self, id: CallId) -> Call {
        let savepoint = if self.mode == AcknowledgeMode::Transacted {
            Savepoint::of(&self.state.lock())
        } else {
            None
        };

        let mut enclosing = self.calls.enclosing.lock();
        enclosing.push(self.calls.innermost());
        self.calls.innermost.store(id.0, Ordering::Release);
        Call {
            id,
            enclosing: enclosing.last().copied(),
            savepoint,
        }
    }

    fn end_inner_call(&self, call: &Call, has_failed: bool) {
        {
            let mut enclosing = self.calls.enclosing.lock();
            let next = enclosing.pop().unwrap_or(CallId::NONE);
            self.calls.innermost.store(next.0, Ordering::Release);
        }

        if has_failed
            && let Some(savepoint) = &call.savepoint
            && let Some(owner) = self.owner()
        {
            owner.replace_held(&mut || self.roll_back_to(savepoint));
        }
    }

    /// Discards the transaction's sends, and returns those from before `savepoint`, which must be
    /// sent again. Returns `None` if the sends stay as they are.
    ///
    /// If the work since `savepoint` cannot be undone, the transaction becomes rollback-only.
    fn roll_back_to(&self, savepoint: &Savepoint) -> Option<Vec<Output>> {
        let state = &mut *self.state.lock();
        let now = Savepoint::of(state)?;
        let record = state.call_record.as_mut()?;
        let kept = if now.ended_transactions == savepoint.ended_transactions {
            savepoint.send_count
        } else {
            0
        };

        if now.newest_consumer > savepoint.newest_consumer {
            let reason = "middleware has hidden the failure of a call that had received a message";
            state.rollback_only.get_or_insert_with(|| reason.into());
            return None;
        }
        if now.send_count == kept && now.is_rollback_only == savepoint.is_rollback_only {
            return None;
        }
        if record.sends.len() < kept {
            let reason = "middleware has hidden the failure of a call after sending over 2 MiB";
            state.rollback_only.get_or_insert_with(|| reason.into());
            return None;
        }

        record.keep_sends(kept);
        state.delayed.clear();
        if !savepoint.is_rollback_only {
            state.rollback_only = None;
        }
        if let Some(transaction) = state.transaction.take() {
            // The deliveries are not affected, because only a commit acknowledges them.
            drop(self.connection.submit(Command::Rollback {
                transaction,
                cause: None,
            }));
        }
        Some(record.sends.iter().map(Output::repeat).collect())
    }
}
