//! The actions that this instance is running or has recently run.
//!
//! The instance's summary lists the actions, so any other instance can show and stop them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::service::model::{Operation, Progress, State};

/// The number of actions that are remembered. A running one is never forgotten.
const MAX_ACTIONS: usize = 20;
/// How long an action is remembered after its end.
const RETENTION: Duration = Duration::from_mins(10);

/// An action on messages, as the console shows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ActionSummary {
    /// The action's id: a random number that is small enough for JavaScript.
    pub id: u64,
    /// What the action does.
    pub operation: Operation,
    /// The state of the selected messages.
    pub state: State,
    /// The id of the listener, or the name of the queue, whose messages are selected.
    pub subject: String,
    /// The cause by which the messages are selected, if any.
    pub cause: Option<String>,
    /// The maximum number of messages that the action can affect, if known.
    pub total: Option<u64>,
    /// What the action has done so far.
    #[serde(flatten)]
    pub progress: Progress,
    /// Whether the action is still running.
    pub is_running: bool,
    /// Whether the action has been asked to stop. The action ends when its running handlers have
    /// returned.
    pub is_stopped: bool,
    /// The error that has ended the action.
    pub error: Option<String>,
}

/// One action in the log.
#[derive(Debug)]
pub(in crate::service) struct LoggedAction {
    pub(in crate::service) summary: Mutex<ActionSummary>,
    stop: CancellationToken,
    ended_at: Mutex<Option<Instant>>,
}

impl LoggedAction {
    pub(in crate::service) fn end(&self, error: Option<String>) {
        let mut summary = self.summary.lock();
        summary.is_running = false;
        summary.error = error;
        *self.ended_at.lock() = Some(Instant::now());
    }

    pub(in crate::service) fn stop(&self) {
        let mut summary = self.summary.lock();
        summary.is_stopped |= summary.is_running;
        self.stop.cancel();
    }
}

/// The latest actions of this process, oldest first.
#[derive(Debug, Default)]
pub(in crate::service) struct ActionLog(Mutex<VecDeque<Arc<LoggedAction>>>);

impl ActionLog {
    pub(in crate::service) fn add(
        &self,
        summary: ActionSummary,
        stop: CancellationToken,
    ) -> Arc<LoggedAction> {
        let action = Arc::new(LoggedAction {
            summary: Mutex::new(summary),
            stop,
            ended_at: Mutex::default(),
        });

        let mut actions = self.0.lock();
        if actions.len() >= MAX_ACTIONS
            && let Some(oldest) = actions
                .iter()
                .position(|action| action.ended_at.lock().is_some())
        {
            actions.remove(oldest);
        }
        actions.push_back(Arc::clone(&action));
        action
    }

    /// Asks an action to stop. Returns `false` if this process does not know it.
    pub(super) fn stop(&self, id: u64) -> bool {
        let actions = self.0.lock();
        let Some(action) = actions.iter().find(|action| action.summary.lock().id == id) else {
            return false;
        };
        action.stop();
        true
    }

    pub(in crate::service) fn summaries(&self) -> Vec<ActionSummary> {
        let mut actions = self.0.lock();
        actions.retain(|action| {
            action
                .ended_at
                .lock()
                .is_none_or(|time| time.elapsed() < RETENTION)
        });
        actions
            .iter()
            .map(|action| action.summary.lock().clone())
            .collect()
    }
}
