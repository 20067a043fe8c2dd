//! Checks that the random operation sequences exercise every broker behaviour. For example, if no
//! sequence ever dead-lettered a message, the model tests would miss all dead-lettering bugs.

use corriere_core::provider::{Confirmation, ProviderError};

use crate::harness::Harness;

/// The minimum number of random histories that must run before coverage is checked.
const MIN_HISTORIES: u64 = 300;

/// How often each kind of broker event occurred, summed over all generated histories.
#[derive(Debug, Default)]
pub(crate) struct Coverage {
    histories: u64,
    acknowledged: u64,
    redelivered: u64,
    dead_lettered: u64,
    moved_in: u64,
    expired: u64,
    discarded: u64,
    recalled: u64,
    memory_full_errors: u64,
    overdrafts: u64,
    oversized_overtakes: u64,
    rolled_back: u64,
    store_errors: u64,
    store_full_errors: u64,
    prepared: u64,
    recovered_prepared: u64,
    recovered: u64,
    restarts: u64,
    deferred_dead_letters: u64,
    reblocked_sends: u64,
    sends_in_doubt: u64,
    /// Coverage counters for queue browsing. See [`corriere_tests::model::Model::browse_coverage`].
    browsing: [u64; 3],
    /// Coverage counters for temporary destinations. See
    /// [`corriere_tests::model::Model::temporary_coverage`].
    temporaries: [u64; 3],
    acks_by_kind: [u64; 10],
    /// Coverage counters for durable subscriptions. See
    /// [`corriere_tests::model::Model::durable_sub_coverage`].
    durable_subs: [u64; 4],
    /// The number of prefetch changes and slow-consumer events, in the order given by
    /// [`corriere_tests::model::Model::window_coverage`].
    windows: [u64; 4],
    /// Coverage counters for admin operations. See
    /// [`corriere_tests::model::Model::admin_coverage`].
    admin: [u64; 8],
    /// Coverage counters for destination policies. See
    /// [`corriere_tests::model::Model::policy_coverage`].
    policies: [u64; 2],
    /// Coverage counters for message paging. See [`corriere_tests::model::Model::paging_coverage`].
    paging: [u64; 5],
    /// See [`corriere_tests::model::Model::large_transaction_coverage`].
    large_transactions: [u64; 2],
}

impl Coverage {
    /// Adds the coverage counters of one completed test run to the totals for all runs.
    pub(crate) fn add(&mut self, harness: &Harness) {
        self.histories += 1;
        for destination in harness.model.destinations() {
            let stats = harness.stats(destination);
            self.acknowledged += stats.acknowledged;
            self.redelivered += stats.redelivered;
            self.dead_lettered += stats.dead_lettered;
            self.moved_in += stats.moved_in;
            self.expired += stats.expired;
            self.discarded += stats.discarded;
            self.recovered += stats.recovered;
        }

        for (sum, count) in self.paging.iter_mut().zip(harness.model.paging_coverage()) {
            *sum += count;
        }
        for (sum, count) in self
            .large_transactions
            .iter_mut()
            .zip(harness.model.large_transaction_coverage())
        {
            *sum += count;
        }

        for (sum, count) in self
            .browsing
            .iter_mut()
            .zip(harness.model.browse_coverage())
        {
            *sum += count;
        }

        for (sum, count) in self
            .durable_subs
            .iter_mut()
            .zip(harness.model.durable_sub_coverage())
        {
            *sum += count;
        }

        for (sum, count) in self.windows.iter_mut().zip(harness.model.window_coverage()) {
            *sum += count;
        }
        for (sum, count) in self.admin.iter_mut().zip(harness.model.admin_coverage()) {
            *sum += count;
        }

        for (sum, count) in self
            .policies
            .iter_mut()
            .zip(harness.model.policy_coverage())
        {
            *sum += count;
        }

        let lost = self
            .temporaries
            .iter_mut()
            .zip(harness.model.temporary_coverage());
        lost.for_each(|(sum, count)| *sum += count);
        for (sum, count) in self.acks_by_kind.iter_mut().zip(harness.acks_by_kind) {
            *sum += count;
        }

        self.reblocked_sends += harness.model.reblocked_sends();
        self.sends_in_doubt += harness.model.in_doubt();
        self.deferred_dead_letters += harness.model.deferred_dead_letters();
        self.restarts += harness.model.restarts();
        self.recovered_prepared += harness.model.recovered_prepared();
        self.recalled += harness
            .dispatches
            .iter()
            .filter(|(_, dispatch)| dispatch.epoch > 0)
            .count() as u64;
        self.overdrafts += harness.model.overdrafts();
        self.oversized_overtakes += harness.model.oversized_overtakes();
        for (_, outcome) in &harness.confirmations {
            match outcome {
                Err(ProviderError::MemoryFull { .. }) => self.memory_full_errors += 1,
                Err(ProviderError::StoreFull { .. }) => self.store_full_errors += 1,
                Ok(Confirmation::Prepared { must_commit: true }) => self.prepared += 1,
                Err(ProviderError::RolledBack { .. }) => self.rolled_back += 1,
                Err(ProviderError::Store { .. }) => self.store_errors += 1,
                _ => {}
            }
        }
    }

    /// Returns whether every kind of event occurred at least once. The check is skipped if fewer
    /// than `MIN_HISTORIES` histories have run, because a small sample can miss rare events.
    pub(crate) fn is_complete(&self) -> bool {
        if self.histories < MIN_HISTORIES {
            return true;
        }
        let all = [
            self.acknowledged,
            self.redelivered,
            self.dead_lettered,
            self.moved_in,
            self.expired,
            self.discarded,
            self.recalled,
            self.memory_full_errors,
            self.overdrafts,
            self.oversized_overtakes,
            self.rolled_back,
            self.store_errors,
            self.store_full_errors,
            self.prepared,
            self.recovered_prepared,
            self.recovered,
            self.restarts,
            self.deferred_dead_letters,
            self.reblocked_sends,
            self.sends_in_doubt,
        ];
        all.iter()
            .chain(&self.paging)
            .chain(&self.large_transactions)
            .chain(&self.browsing)
            .chain(&self.temporaries)
            .chain(&self.acks_by_kind)
            .chain(&self.durable_subs)
            .chain(&self.windows)
            .chain(&self.admin)
            .chain(&self.policies)
            .all(|count| *count > 0)
    }
}
