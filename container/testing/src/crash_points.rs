//! The points inside a handler at which the process can crash.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::case::{Action, Timing};
use super::run::{CallId, Run};

/// Marks what a mock does in place of another service, and returns the result of `effect`.
///
/// A `#[corriere::test(faults)]` crashes the application just before and just after `effect`, and shows `name` in its report.
/// Anywhere else, this function only calls `effect`. It works in async and blocking handlers, and in the tasks that they spawn.
///
/// The crash unwinds the caller's stack, which poisons a locked `std::sync::Mutex`. Take the mock's locks inside `effect`.
///
/// ```
/// // Needs Corriere's `testing` feature.
/// use std::sync::Mutex;
///
/// use corriere::testing::outside_call;
///
/// struct FakeBank(Mutex<Vec<u64>>);
///
/// impl FakeBank {
///     fn charge(&self, order: u64) {
///         outside_call("charge", || self.0.lock().unwrap().push(order));
///     }
/// }
/// ```
pub fn outside_call<T>(name: &str, effect: impl FnOnce() -> T) -> T {
    let Some((run, side)) = Run::current() else { return effect() };
    let Some(call) = run.find_outside_caller(side) else { return effect() };
    let pass = |action, timing| {
        if run.crashes_at(call, action, timing) {
            // Unlike `panic!`, this prints nothing.
            resume_unwind(Box::new("the process has crashed"));
        }
    };
    pass(Action::OutsideCall, Timing::Before);
    let output = effect();
    run.add_event(call, format!("called `{name}`"));
    pass(Action::OutsideAnswer, Timing::After);
    output
}

/// Runs the `code` of `call`, and returns `None` if the process crashes first.
///
/// Each suspension is a crash point while `is_in_scope` holds. The crash comes when the code would resume, so what it has
/// waited for has taken effect.
pub(super) async fn run_until_crash<F: Future>(
    run: &Run,
    call: CallId,
    is_in_scope: impl Fn() -> bool,
    mut code: Pin<&mut F>,
) -> Option<F::Output> {
    let wakeup = Arc::new(Wakeup { task: Mutex::new(Waker::noop().clone()), cause: Mutex::default() });
    let waker = Waker::from(Arc::clone(&wakeup));
    poll_fn(|context| {
        wakeup.task.lock().clone_from(context.waker());
        let cause = wakeup.cause.lock().take();
        if let Some(action) = cause
            && is_in_scope()
            && run.crashes_at(call, action, Timing::After)
        {
            return Poll::Ready(None);
        }
        if run.stops(call) {
            return Poll::Ready(None);
        }
        let result = catch_unwind(AssertUnwindSafe(|| code.as_mut().poll(&mut Context::from_waker(&waker))));
        match result {
            _ if run.has_crashed(call) => Poll::Ready(None),
            Ok(poll) => poll.map(Some),
            Err(panic) => resume_unwind(panic),
        }
    })
    .await
}

/// Tells the wakeups of a handler from those of the worker whose task it shares.
struct Wakeup {
    task: Mutex<Waker>,
    cause: Mutex<Option<Action>>,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        if Handle::try_current().is_ok() {
            *self.cause.lock() = Some(Action::Await);
        } else {
            // A thread's late wakeup must not hide a suspension that every run has.
            self.cause.lock().get_or_insert(Action::ThreadAwait);
        }
        let task = self.task.lock().clone();
        task.wake();
    }
}
