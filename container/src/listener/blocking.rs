//! Support for blocking (non-async) handlers.

use std::sync::Arc;

use corriere_templates::MessageConverter;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::{CallContext, Invocation, ListenerError, Outcome};

/// Runs a handler on the blocking thread pool, in the caller's [`CallContext`]. Panics
/// propagate to the caller.
///
/// Dropping the future cancels a call that is still waiting for a thread. A call that has started
/// runs to completion.
pub async fn call_blocking(
    invocation: &Invocation,
    function: impl FnOnce(&dyn MessageConverter) -> Outcome + Send + 'static,
) -> Outcome {
    let converter = invocation.converter().clone();
    let context = CallContext::current();
    let call = move || context.sync_scope(|| function(&*converter));

    let pending = PendingCall(Arc::new(Mutex::new(Some(call))));
    let slot = Arc::clone(&pending.0);
    let thread = invocation.thread();
    let task = spawn_blocking(move || match thread.begin(&slot) {
        Some((call, _running)) => call(),
        None => Outcome::Failed(ListenerError::redeliver(
            "invocation was cancelled before it started",
        )),
    });

    match task.await {
        Ok(outcome) => outcome,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is shutting down and never started the call.
            Err(error) => Outcome::Failed(error.into()),
        },
    }
}

/// A blocking handler call that is waiting for a pool thread. If this value is dropped before the
/// call starts, the call is cancelled and the handler's arguments are dropped.
struct PendingCall<F>(Arc<Mutex<Option<F>>>);

impl<F> Drop for PendingCall<F> {
    fn drop(&mut self) {
        let call = self.0.lock().take();
        // Drop outside the lock, because dropping the arguments runs user code.
        drop(call);
    }
}
