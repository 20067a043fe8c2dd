//! The points inside a handler at which the process can crash, or an outside call can fail.

use std::future::poll_fn;
use std::io;
use std::io::ErrorKind::{ConnectionRefused, TimedOut};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::case::{FaultKind, StepKind, Timing};
use super::run::{CallId, TestRun};

/// The faults that an outside call can get before its effect. The list includes a timeout, to catch
/// an application that assumes that a timed-out call has taken effect.
const FAULTS_BEFORE_EFFECT: [(FaultKind, Timing); 3] = [
    (FaultKind::Crash, Timing::Before),
    (FaultKind::Error, Timing::Before),
    (FaultKind::Timeout, Timing::Before),
];
const FAULTS_AFTER_EFFECT: [(FaultKind, Timing); 2] = [
    (FaultKind::Crash, Timing::After),
    (FaultKind::Timeout, Timing::After),
];

/// Runs a mock's side effect as a call to another service, so that a test can inject faults around
/// the call. Returns the result of `effect`.
///
/// In a `#[corriere::test(faults)]`, some runs make the call fail, and other runs crash the
/// application just before or just after `effect`. The test's report shows the call as `name`.
/// Outside such a test, this function only calls `effect`.
///
/// The function works in async and blocking handlers, and in the tasks that they spawn.
///
/// A simulated crash unwinds the caller's stack, which poisons any `std::sync::Mutex` that the
/// caller has locked. Therefore, take the mock's locks inside `effect`.
///
/// # Errors
/// Fails only if the test injects one of these faults:
///
/// | Fault | [`io::ErrorKind`] | `effect` |
/// | --- | --- | --- |
/// | `error` | `ConnectionRefused` | Has not run |
/// | `timeout` | `TimedOut` | May or may not have run |
///
/// Convert the error to the one that the real client would return. If the mock's method returns no
/// `Result`, call `unwrap`: the panic fails the handler, and its message is retried.
///
/// ```
/// // Needs Corriere's `testing` feature.
/// use std::io::ErrorKind;
/// use std::sync::Mutex;
///
/// use corriere::testing::outside_call;
///
/// enum BankError {
///     Unreachable,
///     Timeout,
/// }
///
/// struct FakeBank(Mutex<Vec<u64>>);
///
/// impl FakeBank {
///     fn charge(&self, order: u64) -> Result<(), BankError> {
///         outside_call("charge", || self.0.lock().unwrap().push(order)).map_err(|error| {
///             match error.kind() {
///                 ErrorKind::TimedOut => BankError::Timeout,
///                 _ => BankError::Unreachable,
///             }
///         })
///     }
/// }
/// ```
pub fn outside_call<T>(name: &str, effect: impl FnOnce() -> T) -> io::Result<T> {
    let Some((run, role)) = TestRun::current() else {
        return Ok(effect());
    };
    let Some(call) = run.begin_outside_call(role, name) else {
        return Ok(effect());
    };

    let pass = |action, faults: &[(FaultKind, Timing)]| {
        let fault = run.pass_point(call, action, faults);
        if run.stops(call) {
            // Unlike `panic!`, `resume_unwind` prints nothing.
            resume_unwind(Box::new("the process has crashed"));
        }

        let error = match fault {
            Some((FaultKind::Error, _)) => {
                io::Error::new(ConnectionRefused, format!("`{name}` was refused"))
            }
            Some((FaultKind::Timeout, _)) => {
                io::Error::new(TimedOut, format!("`{name}` timed out"))
            }
            _ => return Ok(()),
        };
        run.add_event(call, format!("was told that {error}"));
        Err(error)
    };

    pass(StepKind::OutsideCall, &FAULTS_BEFORE_EFFECT)?;
    let output = effect();
    run.on_outside_effect(call, name);
    pass(StepKind::OutsideAnswer, &FAULTS_AFTER_EFFECT)?;
    Ok(output)
}

/// Runs the `code` of `call`, and returns `None` if the process crashes first.
///
/// While `is_in_scope` returns `true`, the process can crash at each `.await` that suspends. The
/// crash happens when the code would resume, so the awaited operation has already taken effect.
pub(super) async fn run_until_crash<F: Future>(
    run: &TestRun,
    call: CallId,
    is_in_scope: impl Fn() -> bool,
    mut code: Pin<&mut F>,
) -> Option<F::Output> {
    let wakeup = Arc::new(Wakeup {
        task: Mutex::new(Waker::noop().clone()),
        cause: Mutex::default(),
    });
    let waker = Waker::from(Arc::clone(&wakeup));

    poll_fn(|context| {
        wakeup.task.lock().clone_from(context.waker());
        let cause = wakeup.cause.lock().take();
        if let Some(action) = cause
            && is_in_scope()
            && run.crashes_at_suspension(call, action)
        {
            return Poll::Ready(None);
        }

        if run.stops(call) {
            return Poll::Ready(None);
        }

        let result = catch_unwind(AssertUnwindSafe(|| {
            code.as_mut().poll(&mut Context::from_waker(&waker))
        }));
        match result {
            _ if run.has_crashed(call) => Poll::Ready(None),
            Ok(poll) => poll.map(Some),
            Err(panic) => resume_unwind(panic),
        }
    })
    .await
}

/// A waker that records what has woken a handler.
///
/// A handler runs on its worker's task, so it needs a waker of its own to tell its wakeups from the
/// worker's.
struct Wakeup {
    task: Mutex<Waker>,
    cause: Mutex<Option<StepKind>>,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        if Handle::try_current().is_ok() {
            *self.cause.lock() = Some(StepKind::Await);
        } else {
            // This wakeup comes from a thread outside the runtime. If the runtime has already woken
            // the handler, keep `Await` as the cause, so that every run counts the same `Await`
            // steps.
            self.cause.lock().get_or_insert(StepKind::ThreadAwait);
        }
        let task = self.task.lock().clone();
        task.wake();
    }
}
