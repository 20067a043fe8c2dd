//! The application's process in a test with `faults`: a runtime of its own, so that a crash ends every task that it has spawned.

use std::cell::RefCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use super::Run;
use super::call::CallId;
use super::state::Life;

/// How long blocking code gets to end, so that it does not change the state of the next process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Whose code a thread runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Test,
    Application,
}

thread_local! {
    static CURRENT: RefCell<Option<(Weak<Run>, Side)>> = const { RefCell::new(None) };
}

impl Run {
    /// Returns the run that the current thread belongs to.
    pub(crate) fn current() -> Option<(Arc<Self>, Side)> {
        let (run, side) = CURRENT.with_borrow(Clone::clone)?;
        Some((run.upgrade()?, side))
    }

    /// Declares that the current thread runs the test.
    pub(crate) fn enter_test(self: &Arc<Self>) {
        CURRENT.set(Some((Arc::downgrade(self), Side::Test)));
    }

    /// Returns the application's runtime, and starts one if there is none.
    pub(crate) fn process(self: &Arc<Self>) -> Handle {
        let run = Arc::downgrade(self);
        let enter = move || CURRENT.set(Some((Weak::clone(&run), Side::Application)));
        let start = || {
            let runtime =
                Builder::new_multi_thread().worker_threads(2).enable_all().on_thread_start(enter).build();
            runtime.unwrap_or_else(|error| panic!("cannot start the application's runtime: {error}"))
        };
        self.process.lock().get_or_insert_with(start).handle().clone()
    }

    /// Drops the application's tasks, and blocks until they are gone.
    pub(crate) fn end_process(&self) {
        let runtime = self.process.lock().take();
        if let Some(runtime) = runtime {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
    }

    /// Call this before the test stops the application itself, because nothing would restart it after a crash.
    pub(crate) fn prevent_crash(&self) {
        self.state.lock().can_crash = false;
    }

    /// Returns whether the crash has ended `call`, so that nothing more of it may take effect.
    pub(crate) fn has_crashed(&self, call: CallId) -> bool {
        self.state.lock().calls[call].has_crashed
    }

    /// Waits until the process is in the state `expected`. The receiver shows the changes that follow.
    pub(crate) async fn reach(&self, expected: Life) -> watch::Receiver<Life> {
        let mut life = self.state.lock().life.subscribe();
        // `self` keeps the sender alive.
        _ = life.wait_for(|life| *life == expected).await;
        life
    }

    /// Records that the crashed process is gone. Returns the listener of each message that it has acknowledged without
    /// reporting that.
    pub(crate) fn on_process_ended(&self) -> Vec<&'static str> {
        self.state.lock().on_process_ended()
    }

    pub(crate) fn on_restarted(&self, result: Result<(), String>) {
        self.state.lock().on_restarted(result);
    }

    /// Completes if the application does not start after the crash.
    pub(crate) async fn restart_failure(&self) -> String {
        self.reach(Life::Dead).await;
        self.state.lock().restart_failure.clone()
    }
}
