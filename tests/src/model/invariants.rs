//! Broker invariants that are checked after every step of a model test.

use corriere_broker::DestinationStats;
use corriere_broker::internal::DestinationStatsInternals;
use corriere_broker::machine::Input;
use corriere_core::provider::Command;
use corriere_core::{Destination, Timestamp};

use super::entry::{QueueKey, SubscriptionKey};
use super::{CheckResult, Model, violation};

/// Counts how many messages each consumer of a queue has received during an uninterrupted series of
/// sends. `check_fairness` compares these counts.
#[derive(Debug)]
pub(super) struct FairnessRun {
    queue: Destination,
    dispatched: Vec<(SubscriptionKey, u32)>,
}

impl FairnessRun {
    pub(super) fn record(runs: &mut Vec<Self>, queue: &Destination, key: SubscriptionKey) {
        let index = runs
            .iter()
            .position(|run| run.queue == *queue)
            .unwrap_or_else(|| {
                runs.push(Self {
                    queue: queue.clone(),
                    dispatched: Vec::new(),
                });
                runs.len() - 1
            });
        let dispatched = &mut runs[index].dispatched;
        match dispatched.iter_mut().find(|(other, _)| *other == key) {
            Some((_, count)) => *count += 1,
            None => dispatched.push((key, 1)),
        }
    }

    fn dispatched_to(&self, key: SubscriptionKey) -> u32 {
        self.dispatched
            .iter()
            .find(|(other, _)| *other == key)
            .map_or(0, |(_, count)| *count)
    }
}

impl Model {
    /// Resets the per-consumer dispatch counts if `input` interrupts a series of sends. Fair
    /// dispatch is checked only within such a series.
    pub(super) fn reset_fairness(&mut self, input: &Input) {
        let only_sends = match input {
            Input::Command { command, .. } => {
                matches!(command, Command::Send(_) | Command::Begin { .. })
            }
            Input::Stored { outcome, .. } => outcome.is_ok(),
            Input::Connect { .. } => true,
            Input::Disconnected { .. }
            | Input::Spilled { .. }
            | Input::StartCleanup
            | Input::ResumeSchedules
            | Input::DeleteDestination { .. }
            | Input::Tick
            | Input::Loaded { .. }
            | Input::Scanned { .. }
            | Input::StoreFull { .. }
            | Input::StoreSpaceAvailable
            | Input::StoreReserve { .. }
            | Input::Admin { .. }
            | Input::SetPrefetch { .. } => false,
        };
        if !only_sends {
            self.fairness_runs.clear();
        }
    }

    /// Checks that no message is left queued while a consumer has credit for it.
    pub(super) fn check_quiescence(&self) -> CheckResult {
        for subscription in self
            .subscriptions
            .iter()
            .filter(|subscription| subscription.is_open)
        {
            if self.has_credit(subscription)
                && let Some(index) = self.next_for(subscription)
                && !self.awaits_page_in(index)
            {
                violation!(
                    "{} was not dispatched although {subscription:?} has credit",
                    self.entries[index].id()
                );
            }
        }
        Ok(())
    }

    /// Checks that dispatch is fair: a consumer with credit may lag behind another consumer by at
    /// most one message.
    pub(super) fn check_fairness(&mut self) -> CheckResult {
        for run in &mut self.fairness_runs {
            let queue_key = QueueKey::Queue(run.queue.clone());
            let consumers: Vec<_> = self
                .subscriptions
                .iter()
                .filter(|subscription| subscription.is_open && subscription.queue_key == queue_key)
                .collect();
            let is_blocked = |key: SubscriptionKey| {
                self.entries
                    .iter()
                    .any(|entry| entry.holder.is_none() && entry.reserved_for == Some(key))
            };
            let counts: Vec<(SubscriptionKey, u32, bool)> = consumers
                .iter()
                .map(|subscription| {
                    let unsettled: Vec<u64> = self
                        .entries
                        .iter()
                        .filter_map(|entry| entry.holder.as_ref())
                        .filter(|holder| holder.subscription == subscription.key)
                        .map(|holder| holder.number)
                        .collect();
                    let can_receive =
                        subscription.has_credit(&unsettled) && !is_blocked(subscription.key);
                    (
                        subscription.key,
                        run.dispatched_to(subscription.key),
                        can_receive,
                    )
                })
                .collect();
            for (greedy, more, _) in &counts {
                for (starved, less, can_receive) in &counts {
                    if *can_receive && *more >= less + 2 {
                        violation!(
                            "unfair dispatch: {greedy:?} got {more} from {}, but {starved:?} got \
                             {less} and has credit",
                            run.queue
                        );
                    }
                }
            }
            // Once a consumer cannot receive, the counts are no longer comparable.
            if counts.iter().any(|(_, _, can_receive)| !can_receive) {
                run.dispatched.clear();
            }
        }
        Ok(())
    }

    /// Checks that the wakeup time requested by the state machine is no later than the next send
    /// timeout, redelivery or expiry.
    pub(super) fn check_wake(&self, wake_at: Option<Timestamp>) -> CheckResult {
        let Some(due) = self.next_due() else {
            return Ok(());
        };
        if wake_at.is_none_or(|wake_at| wake_at > due) {
            violation!("next deadline is {due}, but the machine sleeps until {wake_at:?}");
        }
        Ok(())
    }

    /// Returns the time of the next send timeout, redelivery or expiry.
    #[must_use]
    pub fn next_due(&self) -> Option<Timestamp> {
        let queued = || self.entries.iter().filter(|entry| entry.is_queued());
        let has_consumer = |queue_key: &QueueKey| {
            self.subscriptions
                .iter()
                .any(|subscription| subscription.is_open && subscription.queue_key == *queue_key)
        };
        let deadlines = self.blocked_sends.iter().map(|pending| pending.deadline);
        let delays = queued()
            .filter(|entry| has_consumer(&entry.queue_key) && !entry.is_parked())
            .filter_map(|entry| entry.not_before)
            .filter(|not_before| *not_before > self.now);
        let expirations = queued().filter(|entry| !self.is_being_replaced(&entry.queue_key));
        let expirations = expirations.filter_map(|entry| entry.message.headers().expiration);
        deadlines.chain(delays).chain(expirations).min()
    }

    /// Checks that the message counters of each destination balance. If the store is idle, also
    /// compares the counters with the model.
    pub(super) fn check_stats(
        &self,
        stats_of: impl Fn(&Destination) -> Option<DestinationStats>,
    ) -> CheckResult {
        for (destination, expected) in &self.stats {
            let actual = stats_of(destination).unwrap_or_default();
            if !actual.are_conserved() {
                violation!("statistics of {destination} are not conserved: {actual:?}");
            }
            let queued = || {
                self.entries
                    .iter()
                    .filter(|entry| entry.queue_key.destination() == destination)
            };
            let mut expected = *expected;
            expected.pending = queued().count() as u64;
            expected.in_flight = queued().filter(|entry| entry.holder.is_some()).count() as u64;
            if self.batches.is_empty() && actual != expected {
                violation!("statistics of {destination} are {actual:?}, expected {expected:?}");
            }
        }
        Ok(())
    }

    /// Checks for leaked transactions, messages, memory and requests. Call this after the test has
    /// consumed all messages.
    ///
    /// # Errors
    /// Returns a violation describing the first leak.
    pub fn check_final_state(&self) -> CheckResult {
        if !self.transactions.is_empty() {
            violation!("leaked transactions: {:?}", self.transactions);
        }
        if let Some(entry) = self.entries.first() {
            violation!("leaked message {}: {entry:?}", entry.id());
        }
        if self.memory_used() > 0
            || !self.blocked_sends.is_empty()
            || !self.pending_enqueues.is_empty()
        {
            violation!("leaked {} bytes of memory", self.memory_used());
        }
        if !self.requests.all_completed() {
            violation!("requests without a response: {:?}", self.requests);
        }
        Ok(())
    }
}
