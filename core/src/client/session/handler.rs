//! Tracks which session the current task uses and how many message handlers each session is
//! running.

use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use tokio::sync::{Mutex, MutexGuard, Notify};

use super::{CallId, Session};
use crate::internal::SessionInternals;

tokio::task_local! {
    static SCOPE: Scope;
    /// Set while user code handles the broker's rejection of a send or commit for an earlier
    /// message. Unlike a handler, that code must not wait until the earlier messages are settled.
    static IS_HANDLING_REJECTION: ();
}

/// Task-local context of the running message handler. If handler calls are nested, it holds the
/// session of the innermost call.
struct Scope {
    session: Session,
    /// The `Handlers` ids of the outer handler calls that enclose this call.
    enclosing: Vec<u64>,
}

impl Scope {
    fn new(mut session: Session) -> Self {
        session.call = session.inner.calls.or_polled(session.calling());
        Self {
            session,
            enclosing: SCOPE
                .try_with(|scope| scope.ids().collect())
                .unwrap_or_default(),
        }
    }

    fn ids(&self) -> impl Iterator<Item = u64> {
        self.enclosing
            .iter()
            .copied()
            .chain([self.session.inner().handlers().id])
    }
}

/// Returns `true` if called from a message handler or a [`with_session`] scope.
#[inline]
pub(super) fn is_in_handler() -> bool {
    SCOPE.try_with(|_| ()).is_ok()
}

pub(super) fn handling_rejection<F: Future>(future: F) -> impl Future<Output = F::Output> {
    IS_HANDLING_REJECTION.scope((), future)
}

pub(super) fn is_handling_rejection() -> bool {
    IS_HANDLING_REJECTION.try_with(|()| ()).is_ok()
}

/// Runs `future` with `session` as the task's current session.
///
/// A template uses the current session if the template and the session were created from the same
/// connection factory. This function carries only the session, so give a task that a listener
/// spawns the whole `corriere::listener::CallContext` instead.
///
/// If the session is a handler's, the handler must await `future`. Once the handler has returned,
/// timed out or panicked, the sends fail instead of joining the transaction of another message.
///
/// Inside `future`, [`Session::close`] returns without waiting for the session's handlers. This
/// avoids a deadlock when a handler is itself awaiting `future`. The session closes after all of
/// its handlers have returned.
pub fn with_session<F: Future>(session: Session, future: F) -> impl Future<Output = F::Output> {
    // This is not an `async fn`, because the generated state machine would store `future` twice.
    SCOPE.scope(Scope::new(session), future)
}

impl Session {
    /// Returns the session of the enclosing handler or [`with_session`] scope, if any.
    #[must_use]
    #[inline]
    pub fn current() -> Option<Self> {
        let mut session = SCOPE.try_with(|scope| scope.session.clone()).ok()?;
        session.call = session.inner.calls.or_polled(session.call);
        Some(session)
    }

    /// Returns the call on whose behalf the current task uses this handle.
    ///
    /// On the worker's task, this is the call that is being polled. On another task, it is the
    /// later of the handle's call and the task's call. A handler can therefore use a handle that an
    /// earlier call has stored.
    #[inline]
    pub(super) fn calling(&self) -> Option<CallId> {
        let of_handle = self.call?;
        let of_task =
            SCOPE.try_with(|scope| scope.session.is_same(self).then_some(scope.session.call));
        let Ok(Some(of_task)) = of_task else {
            return Some(of_handle);
        };
        match of_task {
            Some(call) => Some(call.max(of_handle)),
            // This is the worker's task.
            None => self.inner.calls.polled(),
        }
    }
}

/// What a hook's direct use of its session does to the session's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookAccess {
    /// The transaction still belongs to the hook's message, so the hook may use it.
    OwnTransaction,
    /// The transaction belongs to another message, so the hook must stay out of it.
    None,
}

/// Runs an `on_success` action or an error handler. `session` must be a handle of the call that the
/// hook follows.
///
/// The hook counts as a handler, but templates do not join the session's transaction.
pub async fn run_hook<F: Future>(session: &Session, access: HookAccess, future: F) -> F::Output {
    let mut session = session.clone();
    // A message can fail before its call has begun.
    let call = session.call.unwrap_or_else(|| session.inner.calls.next());
    session.call = Some(call.hook());
    let _call = (access == HookAccess::OwnTransaction).then(|| HookCall::begin(&session));
    run_handler(&session, future).await
}

/// A guard that makes a hook the running call of its session.
struct HookCall<'a>(&'a Session);

impl<'a> HookCall<'a> {
    fn begin(session: &'a Session) -> Self {
        session.inner.calls.set_outermost(session.call);
        Self(session)
    }
}

impl Drop for HookCall<'_> {
    fn drop(&mut self) {
        self.0.inner.calls.set_outermost(None);
    }
}

/// Runs `future` as a message handler, with `session` as the current session.
///
/// The session and its connection stay open until the handler returns, even if the handler itself
/// calls `close`.
pub async fn run_handler<F: Future>(session: &Session, future: F) -> F::Output {
    let _running = session.inner().handlers().enter();
    with_session(session.clone(), future).await
}

/// Runs a blocking closure as a handler. See [`run_handler`].
pub fn run_blocking_handler<R>(session: &Session, run: impl FnOnce() -> R) -> R {
    let _running = session.inner().handlers().enter();
    SCOPE.sync_scope(Scope::new(session.clone()), run)
}

/// A copy of a task's session scope, which another task or a thread can enter.
#[derive(Clone, Debug)]
pub struct SessionScope {
    session: Session,
    is_handling_rejection: bool,
}

impl SessionScope {
    /// Copies the scope of the calling task, if it has a current session.
    #[must_use]
    pub fn current() -> Option<Self> {
        Some(Self {
            session: Session::current()?,
            is_handling_rejection: is_handling_rejection(),
        })
    }

    /// Returns whether the scope is that of a handler or a layer of middleware that has ended.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        let calls = &self.session.inner.calls;
        self.session
            .call
            .is_some_and(|call| !call.is_hook() && !calls.is_running(call))
    }

    /// Calls `run` in this scope.
    pub fn enter<R>(self, run: impl FnOnce() -> R) -> R {
        let run = || run_blocking_handler(&self.session, run);
        if self.is_handling_rejection {
            IS_HANDLING_REJECTION.sync_scope((), run)
        } else {
            run()
        }
    }
}

/// Counts the running handlers of a session.
#[derive(Debug)]
pub(super) struct Handlers {
    id: u64,
    running: AtomicUsize,
    /// Whether any task has ever waited for `idle`.
    ///
    /// Notifying `idle` takes a lock, and this flag lets most handler calls skip the notification.
    is_awaited: AtomicBool,
    idle: Notify,
}

impl Default for Handlers {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            running: AtomicUsize::new(0),
            is_awaited: AtomicBool::new(false),
            idle: Notify::new(),
        }
    }
}

impl Handlers {
    #[inline]
    pub(super) fn enter(&self) -> HandlerGuard<'_> {
        self.running.fetch_add(1, Ordering::AcqRel);
        HandlerGuard(self)
    }

    /// Returns `true` if called from one of this session's handlers.
    pub(super) fn is_current(&self) -> bool {
        SCOPE
            .try_with(|scope| scope.ids().any(|id| id == self.id))
            .unwrap_or(false)
    }

    pub(super) async fn wait_until_idle(&self) {
        // With `SeqCst`, either the last handler sees the flag, or this call sees that the last
        // handler has finished.
        self.is_awaited.store(true, Ordering::SeqCst);
        loop {
            let idle = self.idle.notified();
            tokio::pin!(idle);
            // Register for notification before checking the count, to avoid a lost wakeup.
            idle.as_mut().enable();
            if self.running.load(Ordering::SeqCst) == 0 {
                return;
            }
            idle.await;
        }
    }
}

/// A fair lock that serialises the message listeners of a session.
#[derive(Debug, Default)]
pub(super) struct ListenerLock {
    mutex: Mutex<()>,
    waiters: AtomicUsize,
}

impl ListenerLock {
    /// Waits until no other message listener of the session holds the lock, then acquires it. This
    /// method is cancel safe.
    pub(super) async fn acquire(&self) -> MutexGuard<'_, ()> {
        self.waiters.fetch_add(1, Ordering::AcqRel);
        let _waiting = WaiterGuard(&self.waiters);
        self.mutex.lock().await
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Acquire) > 0
    }
}

struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// RAII guard that marks a handler as running.
#[derive(Debug)]
pub struct HandlerGuard<'a>(&'a Handlers);

impl Drop for HandlerGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.0.running.fetch_sub(1, Ordering::SeqCst) == 1
            && self.0.is_awaited.load(Ordering::SeqCst)
        {
            self.0.idle.notify_waiters();
        }
    }
}
