//! The dead letters and the stored retries that wait for a listener's workers.

use std::collections::{HashSet, VecDeque};

use corriere_core::Delivery;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::loopback::{Attempt, Loopback};

/// Hands retried dead letters and due stored retries to the workers.
///
/// This type also keeps a dead letter from running at the same time as another message of its
/// group. The broker normally prevents such an overlap, but it does not know about a retried dead
/// letter. While dead letters are being retried, each worker therefore [enters](Self::enter) a
/// message's group, like a lock, before it handles the message. A dead letter with a group waits
/// until every worker has begun to follow this rule.
#[derive(Debug, Default)]
pub(crate) struct PendingRetries {
    state: Mutex<State>,
    group_left: Notify,
}

/// The retried messages for one handler call.
#[derive(Debug)]
pub(crate) struct PendingRetry {
    pub(crate) loopback: Loopback,
    pub(crate) attempts: Vec<Attempt>,
    pub(crate) is_dead_letter: bool,
}

#[derive(Debug, Default)]
struct State {
    /// The stored retries that are due. Stored retries have no groups.
    stored: VecDeque<PendingRetry>,
    /// The loopback connection for dead letters, which exists only while dead letters are being
    /// retried.
    loopback: Option<Loopback>,
    waiting: VecDeque<Attempt>,
    /// The ids of the workers that know that dead letters are being retried.
    aware: HashSet<u64>,
    /// The message groups for which a handler is running.
    entered: HashSet<String>,
}

impl PendingRetries {
    pub(crate) fn begin(&self, loopback: Loopback) {
        self.state.lock().loopback = Some(loopback);
    }

    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        state.waiting.clear();
        state.aware.clear();
        state.loopback = None;
    }

    pub(crate) fn add(&self, attempt: Attempt) {
        self.state.lock().waiting.push_back(attempt);
    }

    /// Drops the retried dead letters that are still waiting for a worker.
    pub(crate) fn withdraw(&self) {
        self.state.lock().waiting.clear();
    }

    pub(crate) fn add_stored(&self, pending_retry: PendingRetry) {
        self.state.lock().stored.push_back(pending_retry);
    }

    /// Drops the stored retries that no worker has taken.
    pub(crate) fn withdraw_stored(&self) {
        let withdrawn = std::mem::take(&mut self.state.lock().stored);
        // Drop the retries outside the lock. A pending retry can own the last handle of its
        // connection, and the connection must not close under the lock.
        drop(withdrawn);
    }

    pub(crate) fn has_waiting(&self) -> bool {
        let state = self.state.lock();
        !state.waiting.is_empty() || !state.stored.is_empty()
    }

    /// Returns whether there can be pending retries. If so, `worker` must enter the group of each
    /// message from now on.
    pub(crate) fn inform(&self, worker: u64) -> bool {
        let mut state = self.state.lock();
        let is_running = state.loopback.is_some();
        if is_running {
            state.aware.insert(worker);
        }
        is_running || !state.stored.is_empty()
    }

    /// Takes the oldest retry that can start, and enters its group. Dead letters come before stored
    /// retries. `workers` are the ids of the workers that have a session.
    pub(crate) fn take(&self, workers: &[u64]) -> Option<(PendingRetry, Entered<'_>)> {
        if let Some(letter) = self.take_letter(workers) {
            return Some(letter);
        }
        let pending_retry = self.state.lock().stored.pop_front()?;
        Some((
            pending_retry,
            Entered {
                pending_retries: self,
                groups: Vec::new(),
            },
        ))
    }

    fn take_letter(&self, workers: &[u64]) -> Option<(PendingRetry, Entered<'_>)> {
        let mut state = self.state.lock();
        let loopback = state.loopback.clone()?;

        let are_aware = workers.iter().all(|worker| state.aware.contains(worker));
        let can_start = |attempt: &Attempt| {
            attempt
                .message
                .group_id()
                .is_none_or(|group| are_aware && !state.entered.contains(group))
        };
        let position = state.waiting.iter().position(can_start)?;
        let attempt = state.waiting.remove(position)?;

        let groups = Vec::from_iter(attempt.message.group_id().map(str::to_owned));
        state.entered.extend(groups.iter().cloned());
        Some((
            PendingRetry {
                loopback,
                attempts: vec![attempt],
                is_dead_letter: true,
            },
            Entered {
                pending_retries: self,
                groups,
            },
        ))
    }

    /// Waits until no handler is running for any message group of `deliveries`, and then enters
    /// (locks) these groups. Cancel safe.
    pub(crate) async fn enter(&self, deliveries: &[Delivery]) -> Entered<'_> {
        let groups: Vec<_> = deliveries
            .iter()
            .filter_map(|it| it.group_id())
            .map(str::to_owned)
            .collect();

        loop {
            let left = self.group_left.notified();
            {
                let mut state = self.state.lock();
                if !groups.iter().any(|group| state.entered.contains(group)) {
                    state.entered.extend(groups.iter().cloned());
                    return Entered {
                        pending_retries: self,
                        groups,
                    };
                }
            }
            left.await;
        }
    }
}

/// The groups that a running handler has entered. The handler leaves them when this value is
/// dropped.
pub(crate) struct Entered<'a> {
    pending_retries: &'a PendingRetries,
    groups: Vec<String>,
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        let mut state = self.pending_retries.state.lock();
        for group in &self.groups {
            state.entered.remove(group);
        }
        self.pending_retries.group_left.notify_waiters();
    }
}
