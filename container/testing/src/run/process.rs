//! Simulates the application's process in a test with `faults`.
//!
//! The application runs on a runtime of its own, so that a crash can end every task that the
//! application has spawned.

use std::cell::RefCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use super::TestRun;
use super::call::CallId;
use super::state::ProcessState;

/// How long blocking code gets to end, so that it does not change the state of the next process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a thread runs the code of the test or of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ThreadRole {
    Test,
    Application,
}

thread_local! {
    static CURRENT: RefCell<Option<(Weak<TestRun>, ThreadRole)>> = const { RefCell::new(None) };
}

impl TestRun {
    /// Returns the run that the current thread belongs to.
    pub(crate) fn current() -> Option<(Arc<Self>, ThreadRole)> {
        let (run, role) = CURRENT.with_borrow(Clone::clone)?;
        Some((run.upgrade()?, role))
    }

    /// Declares that the current thread runs the test.
    pub(crate) fn enter_test(self: &Arc<Self>) {
        CURRENT.set(Some((Arc::downgrade(self), ThreadRole::Test)));
    }

    /// Returns the application's runtime, and starts one if there is none.
    pub(crate) fn process(self: &Arc<Self>) -> Handle {
        let run = Arc::downgrade(self);
        let enter = move || CURRENT.set(Some((Weak::clone(&run), ThreadRole::Application)));
        let start = || {
            let runtime = Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .on_thread_start(enter)
                .build();
            runtime
                .unwrap_or_else(|error| panic!("cannot start the application's runtime: {error}"))
        };
        self.process
            .lock()
            .get_or_insert_with(start)
            .handle()
            .clone()
    }

    /// Drops the application's tasks, and blocks until they are gone.
    pub(crate) fn end_process(&self) {
        let runtime = self.process.lock().take();
        if let Some(runtime) = runtime {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
    }

    /// Turns off crashes. Call this method before the test stops the application itself, because
    /// nothing would restart the application after a crash.
    pub(crate) fn prevent_crash(&self) {
        self.state.lock().can_crash = false;
    }

    /// Returns whether the crash has ended `call`, so that nothing more of it may take effect.
    pub(crate) fn has_crashed(&self, call: CallId) -> bool {
        self.state.lock().calls[call].has_crashed
    }

    /// Waits until the process is in the state `expected`. The receiver shows the changes that
    /// follow.
    pub(crate) async fn reach(&self, expected: ProcessState) -> watch::Receiver<ProcessState> {
        let mut process_state = self.state.lock().process_state.subscribe();
        // `self` keeps the sender alive.
        _ = process_state
            .wait_for(|process_state| *process_state == expected)
            .await;
        process_state
    }

    /// Records that the crashed process is gone. Returns the listener of each message that the
    /// process has acknowledged without reporting the outcome.
    pub(crate) fn on_process_ended(&self) -> Vec<&'static str> {
        self.state.lock().on_process_ended()
    }

    pub(crate) fn on_restarted(&self, result: Result<(), String>) {
        self.state.lock().on_restarted(result);
    }

    /// Waits until the application has failed to start after the crash, and returns the reason. If
    /// the restart succeeds, the wait never ends.
    pub(crate) async fn restart_failure(&self) -> String {
        self.reach(ProcessState::Dead).await;
        self.state.lock().restart_failure.clone()
    }
}
