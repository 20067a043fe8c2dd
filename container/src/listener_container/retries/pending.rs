//! The dead letters and the stored retries that wait for a listener's workers.

use std::collections::{HashSet, VecDeque};

use corriere_core::Delivery;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::loopback::{Attempt, Loopback};

/// Hands dead letters to the workers, and keeps one from running beside another message of its group.
///
/// The broker keeps a group's messages apart, but knows nothing of a retried one. During a retry, the workers therefore
/// [enter](Self::enter) the group of each message. A letter with a group waits until all of them do that.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    state: Mutex<State>,
    group_left: Notify,
}

/// The messages of one handler call.
#[derive(Debug)]
pub(crate) struct Offer {
    pub(crate) loopback: Loopback,
    pub(crate) attempts: Vec<Attempt>,
    pub(crate) is_dead_letter: bool,
}

#[derive(Debug, Default)]
struct State {
    /// The due retries from the data source, which have no groups.
    stored: VecDeque<Offer>,
    /// The connection of the running retry.
    loopback: Option<Loopback>,
    waiting: VecDeque<Attempt>,
    /// The workers that have learnt of the running retry.
    aware: HashSet<u64>,
    /// The groups that have a message in a handler.
    entered: HashSet<String>,
}

impl Offers {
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

    /// Drops the attempts that no worker has taken.
    pub(crate) fn withdraw(&self) {
        self.state.lock().waiting.clear();
    }

    pub(crate) fn add_stored(&self, offer: Offer) {
        self.state.lock().stored.push_back(offer);
    }

    /// Drops the stored retries that no worker has taken.
    pub(crate) fn withdraw_stored(&self) {
        let withdrawn = std::mem::take(&mut self.state.lock().stored);
        // An offer can have the last handle of its connection, which must not close under the lock.
        drop(withdrawn);
    }

    pub(crate) fn has_waiting(&self) -> bool {
        let state = self.state.lock();
        !state.waiting.is_empty() || !state.stored.is_empty()
    }

    /// Returns whether there can be offers. If so, `worker` must enter the group of each message from now on.
    pub(crate) fn inform(&self, worker: u64) -> bool {
        let mut state = self.state.lock();
        let is_running = state.loopback.is_some();
        if is_running {
            state.aware.insert(worker);
        }
        is_running || !state.stored.is_empty()
    }

    /// Takes the oldest attempt that can start, and enters its group. `workers` are those that have a session.
    pub(crate) fn take(&self, workers: &[u64]) -> Option<(Offer, Entered<'_>)> {
        if let Some(letter) = self.take_letter(workers) {
            return Some(letter);
        }
        let offer = self.state.lock().stored.pop_front()?;
        Some((offer, Entered { offers: self, groups: Vec::new() }))
    }

    fn take_letter(&self, workers: &[u64]) -> Option<(Offer, Entered<'_>)> {
        let mut state = self.state.lock();
        let loopback = state.loopback.clone()?;
        let are_aware = workers.iter().all(|worker| state.aware.contains(worker));
        let can_start = |attempt: &Attempt| {
            attempt.message.group_id().is_none_or(|group| are_aware && !state.entered.contains(group))
        };
        let position = state.waiting.iter().position(can_start)?;
        let attempt = state.waiting.remove(position)?;
        let groups = Vec::from_iter(attempt.message.group_id().map(str::to_owned));
        state.entered.extend(groups.iter().cloned());
        Some((
            Offer { loopback, attempts: vec![attempt], is_dead_letter: true },
            Entered { offers: self, groups },
        ))
    }

    /// Waits until no handler has a message of the groups of `deliveries`. Cancel safe.
    pub(crate) async fn enter(&self, deliveries: &[Delivery]) -> Entered<'_> {
        let groups: Vec<_> = deliveries.iter().filter_map(|it| it.group_id()).map(str::to_owned).collect();
        loop {
            let left = self.group_left.notified();
            {
                let mut state = self.state.lock();
                if !groups.iter().any(|group| state.entered.contains(group)) {
                    state.entered.extend(groups.iter().cloned());
                    return Entered { offers: self, groups };
                }
            }
            left.await;
        }
    }
}

/// The groups of a running handler, which it leaves when this value is dropped.
pub(crate) struct Entered<'a> {
    offers: &'a Offers,
    groups: Vec<String>,
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        let mut state = self.offers.state.lock();
        for group in &self.groups {
            state.entered.remove(group);
        }
        self.offers.group_left.notify_waiters();
    }
}
