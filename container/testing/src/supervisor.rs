//! Carries out the crash of a test with `faults`, and starts the application again while the test
//! goes on.
//!
//! 1. No handler starts or resumes. The messages of handlers that have returned are settled, except
//!    in the call with the fault.
//! 2. The listeners are aborted. Nothing that they do from now on reaches the broker.
//! 3. The broker takes back the unsettled messages. They are not delayed, and do not use up an
//!    attempt.
//! 4. Every other task of the application ends. Its beans are not closed.
//! 5. A new application starts on the same broker and databases.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use corriere_container::application::{Application, ListenerRegistry};
#[cfg(feature = "sql")]
use corriere_container::beans::Bean;
use corriere_container::harness;
#[cfg(feature = "sql")]
use corriere_container::internal::BeansInternals;
use corriere_core::panic::catch_panic;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::faults::FaultProvider;
use super::observer::OutcomeRecorder;
use super::run::{ProcessState, RECOVERY_POLL_INTERVAL, TestRun};

/// How long the crash waits for the other workers to settle their messages. They may need a lock
/// that the crashed call holds.
const MAX_SETTLEMENT_WAIT: Duration = Duration::from_secs(1);

/// The application of a test, and its replacement once it has crashed.
#[derive(Debug)]
pub(super) struct Supervised {
    /// The supervisor's task, which is aborted when this field is dropped.
    _task: JoinSet<()>,
    /// The original application. It is kept after its crash, because the test may have borrowed it.
    first: Application,
    successor: Arc<OnceLock<Application>>,
}

impl Supervised {
    /// Supervises `first` if the test has `faults`. The supervisor awaits `restart` only after a
    /// crash.
    pub(super) fn new(
        first: Application,
        run: &Arc<TestRun>,
        faults: &Arc<FaultProvider>,
        outcomes: &Arc<OutcomeRecorder>,
        restart: impl Future<Output = Application> + Send + 'static,
    ) -> Self {
        let mut task = JoinSet::new();
        let successor = Arc::default();
        if run.is_recording {
            let supervisor = Supervisor {
                run: Arc::clone(run),
                faults: Arc::clone(faults),
                outcomes: Arc::clone(outcomes),
                listeners: first.listener_registry(),
                #[cfg(feature = "sql")]
                outboxes: first.beans().all().collect(),
                successor: Arc::downgrade(&successor),
            };
            task.spawn(supervisor.supervise(Box::pin(restart)));
        }

        Self {
            _task: task,
            first,
            successor,
        }
    }

    pub(super) fn get(&self) -> &Application {
        self.successor.get().unwrap_or(&self.first)
    }

    pub(super) fn into_inner(self) -> Application {
        Arc::into_inner(self.successor)
            .and_then(OnceLock::into_inner)
            .unwrap_or(self.first)
    }
}

struct Supervisor {
    run: Arc<TestRun>,
    faults: Arc<FaultProvider>,
    outcomes: Arc<OutcomeRecorder>,
    listeners: ListenerRegistry,
    #[cfg(feature = "sql")]
    outboxes: Vec<Bean<corriere_sql::Outbox>>,
    successor: Weak<OnceLock<Application>>,
}

impl Supervisor {
    async fn supervise(self, restart: impl Future<Output = Application>) {
        self.run.reach(ProcessState::Dying).await;
        let replace = async {
            self.kill().await;
            let application = restart.await;
            if let Some(successor) = self.successor.upgrade() {
                successor
                    .set(application)
                    .expect("a run has only one crash");
            }
        };
        self.run
            .on_restarted(catch_panic(|| Box::pin(replace)).await);
    }

    async fn kill(&self) {
        let deadline = Instant::now() + MAX_SETTLEMENT_WAIT;
        while self.run.is_settling() && Instant::now() < deadline {
            sleep(RECOVERY_POLL_INTERVAL).await;
        }

        let mut connections = self.faults.take_interceptors();
        for connection in &connections {
            connection.cut_off_listeners();
        }
        let kills: Vec<_> = self.listeners.all().iter().map(harness::kill).collect();
        for kill in kills {
            kill.await;
        }

        #[cfg(feature = "sql")]
        for outbox in &self.outboxes {
            let released = corriere_sql::harness::release_leases(outbox).await;
            released.unwrap_or_else(|error| {
                panic!("cannot end the leases of the crashed application: {error}")
            });
        }

        // A relay may have connected for its last batch.
        connections.extend(self.faults.take_interceptors());
        for connection in &connections {
            connection.close_for_crash().await;
        }

        let run = Arc::clone(&self.run);
        // Waiting for the blocking task fails only if the test has ended.
        _ = spawn_blocking(move || run.end_process()).await;
        #[cfg(feature = "sql")]
        for outbox in &self.outboxes {
            corriere_sql::harness::replace_connections(outbox);
        }

        for connection in &connections {
            connection.announce_crash();
        }
        for listener in self.run.on_process_ended() {
            self.outcomes.count_acknowledged(listener);
        }
    }
}
