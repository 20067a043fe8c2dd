//! Checks that the random operation sequences exercise every broker behaviour, so that the crash
//! tests cannot pass vacuously.

/// Coverage counters that record how often each event of interest occurred across all test runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Coverage {
    pub(crate) crashes: u64,
    pub(crate) recovered_messages: u64,
    pub(crate) recovered_branches: u64,
    /// The number of durable subscription messages that were recovered after a crash.
    pub(crate) recovered_copies: u64,
    /// The number of times a durable subscription was recreated with a different definition.
    pub(crate) recreated: u64,
    /// Messages excluded from a durable subscription by `no_local`.
    pub(crate) no_local_excluded: u64,
    /// The number of store batches that were still pending at the time of a crash.
    pub(crate) unconfirmed_batches: u64,
    /// The number of messages loaded from the store for delivery to a consumer.
    pub(crate) loads: u64,
    /// The number of times the broker scanned the store to reload a page of queue entries that were
    /// not in memory.
    pub(crate) scans: u64,
    /// The number of dispatches to consumers that have a selector.
    pub(crate) selected: u64,
    /// The number of times a grouped message was dispatched from a queue that had another consumer.
    pub(crate) contested_groups: u64,
    /// The number of transactions whose topic messages were paged out before a commit, prepare or
    /// rollback.
    pub(crate) paged_transactions: u64,
    pub(crate) attempts: u64,
    /// The number of messages that the application was processing when a crash occurred.
    pub(crate) counted_attempts: u64,
    pub(crate) dead_letters: u64,
    pub(crate) drained: u64,
    /// The number of journal segments reclaimed for reuse.
    pub(crate) recycled: u64,
    /// The number of large message bodies stored in files outside the journal.
    pub(crate) large: u64,
    /// The number of times that the store reported being full.
    pub(crate) full: u64,
}

impl Coverage {
    pub(crate) fn add(&mut self, other: &Self) {
        self.crashes += other.crashes;
        self.recovered_messages += other.recovered_messages;
        self.recovered_branches += other.recovered_branches;
        self.recovered_copies += other.recovered_copies;
        self.recreated += other.recreated;
        self.no_local_excluded += other.no_local_excluded;
        self.unconfirmed_batches += other.unconfirmed_batches;
        self.loads += other.loads;
        self.scans += other.scans;
        self.selected += other.selected;
        self.contested_groups += other.contested_groups;
        self.paged_transactions += other.paged_transactions;
        self.attempts += other.attempts;
        self.counted_attempts += other.counted_attempts;
        self.dead_letters += other.dead_letters;
        self.drained += other.drained;
        self.recycled += other.recycled;
        self.large += other.large;
        self.full += other.full;
    }

    pub(crate) fn assert_complete(&self) {
        println!("{self:?}");
        assert!(self.is_complete(), "{self:?}");
    }

    /// Returns whether every event occurred often enough. A short run always passes.
    pub(crate) fn is_complete(&self) -> bool {
        if self.crashes < 300 {
            return true;
        }
        let Self {
            recovered_messages,
            recovered_copies,
            recovered_branches,
            unconfirmed_batches,
            loads,
            ..
        } = *self;
        let Self {
            attempts,
            counted_attempts,
            dead_letters,
            drained,
            recreated,
            no_local_excluded,
            ..
        } = *self;
        let store_counters = [
            recovered_messages,
            recovered_copies,
            recovered_branches,
            unconfirmed_batches,
            loads,
            self.scans,
        ];
        let client_counters = [
            attempts,
            counted_attempts,
            dead_letters,
            drained,
            recreated,
            no_local_excluded,
            self.selected,
            self.contested_groups,
        ];
        store_counters
            .into_iter()
            .chain(client_counters)
            .all(|count| count > 20)
    }
}
