//! The actions on dead letters. A retry lasts as long as its handlers, so it must not depend on the request that began it.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use corriere_container::dead_letters::Progress;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::error::ApiError;

/// The number of tasks that are remembered. A running one is never forgotten.
const MAX_TASKS: usize = 20;

/// What a task does.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Order {
    /// `retry` or `discard`.
    pub(crate) action: &'static str,
    pub(crate) listener: String,
    pub(crate) cause: Option<String>,
    /// The expected number of letters, if it is known.
    pub(crate) total: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) enum State {
    #[default]
    Running,
    Done,
    Stopped,
    Failed(ApiError),
}

#[derive(Debug)]
pub(crate) struct Task {
    id: u64,
    order: Order,
    pub(crate) progress: Mutex<Progress>,
    pub(crate) state: watch::Sender<State>,
    pub(crate) stop: CancellationToken,
}

/// A task as the API describes it.
#[derive(Debug, Serialize)]
pub(crate) struct TaskStatus {
    pub(crate) id: u64,
    #[serde(flatten)]
    order: Order,
    pub(crate) state: &'static str,
    /// Whether it has been asked to stop, which takes as long as the running handlers.
    is_stopping: bool,
    pub(crate) handled: u64,
    pub(crate) failed: u64,
    pub(crate) discarded: u64,
    skipped: u64,
    is_complete: bool,
    error: Option<String>,
}

impl Task {
    pub(crate) fn is_running(&self) -> bool {
        matches!(*self.state.borrow(), State::Running)
    }

    pub(crate) fn status(&self) -> TaskStatus {
        // The state is read first, so that a task that has ended has its final counts.
        let (state, error) = match &*self.state.borrow() {
            State::Running => ("running", None),
            State::Done => ("done", None),
            State::Stopped => ("stopped", None),
            State::Failed(error) => ("failed", Some(error.reason.clone())),
        };
        let Progress { handled, failed, discarded, skipped, is_complete, .. } = *self.progress.lock();
        let (id, order, is_stopping) = (self.id, self.order.clone(), self.stop.is_cancelled());
        TaskStatus { id, order, state, is_stopping, handled, failed, discarded, skipped, is_complete, error }
    }
}

/// The latest tasks of this process, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Tasks(Mutex<VecDeque<Arc<Task>>>);

impl Tasks {
    pub(crate) fn add(&self, order: Order) -> Arc<Task> {
        let mut tasks = self.0.lock();
        let id = tasks.back().map_or_else(first_id, |last| last.id + 1);
        let (progress, state, stop) = Default::default();
        let task = Arc::new(Task { id, order, progress, state, stop });
        if tasks.len() >= MAX_TASKS
            && let Some(oldest) = tasks.iter().position(|task| !task.is_running())
        {
            tasks.remove(oldest);
        }
        tasks.push_back(Arc::clone(&task));
        task
    }

    pub(crate) fn get(&self, id: u64) -> Result<Arc<Task>, ApiError> {
        let found = self.0.lock().iter().find(|task| task.id == id).cloned();
        found.ok_or_else(|| ApiError::not_found(format!("this process has no task {id}")))
    }

    pub(crate) fn all(&self) -> Vec<TaskStatus> {
        self.0.lock().iter().map(|task| task.status()).collect()
    }
}

/// Returns a random number, so that a request that reaches another instance of the service does not find a task there.
fn first_id() -> u64 {
    RandomState::new().hash_one(std::process::id()) % 1_000_000_000
}
