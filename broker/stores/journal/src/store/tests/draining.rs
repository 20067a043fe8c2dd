//! Randomised test: consumers can always drain a full store, regardless of workload, crashes and
//! acknowledgement order.

use super::*;
use crate::tests::{TestRng, short_or_full};

/// The parameters of a test case that fills the store and then drains it.
#[derive(Debug)]
struct Case {
    segment_bytes: u64,
    disk_bytes: u64,
    max_body_bytes: u64,
    /// Maximum number of writes that the test submits in one group commit.
    max_group: u64,
    queues: u64,
    interruptions_per_mille: u64,
}

impl Case {
    fn random(rng: &mut TestRng) -> Self {
        let segment_bytes = rng.choose(&[4 << 10, 16 << 10, 64 << 10, 256 << 10]);
        let max_extra = rng.choose(&[256 << 10, 2 << 20, 6 << 20]);
        Self {
            segment_bytes,
            disk_bytes: 4 * segment_bytes + (512 << 10) + rng.below(max_extra),
            max_body_bytes: rng.choose(&[1, 50, 50, 400, 3_000, 20_000]),
            max_group: rng.choose(&[1, 1, 8, 40]),
            queues: rng.choose(&[1, 1, 3, 40]),
            interruptions_per_mille: rng.choose(&[0, 1, 10, 50]),
        }
    }
}

/// A store on a small disk, and the messages it should contain.
struct Simulation {
    case: Case,
    rng: TestRng,
    store: TestStore,
    next: u64,
    /// Stored messages that have not been acknowledged.
    live: Vec<u64>,
    /// Further stored messages, which no consumer takes.
    long_lived: Vec<u64>,
    transactions: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = TestRng(seed);
        let case = Case::random(&mut rng);
        let files = SimFileSystem::new();
        files.limit(Some(case.disk_bytes));
        let store = Self::open(&case, files);
        Self {
            case,
            rng,
            store,
            next: 1,
            live: Vec::new(),
            long_lived: Vec::new(),
            transactions: 0,
        }
    }

    fn open(case: &Case, files: SimFileSystem) -> TestStore {
        let options = JournalOptions {
            max_file_length: case.segment_bytes,
            ..JournalOptions::new(DIRECTORY)
        };
        TestStore::open(files, options).unwrap_or_else(|error| panic!("{error}"))
    }

    fn housekeep(&self) {
        if !self.long_lived.is_empty() {
            return self.store.reclaim_space();
        }
        drop(self.store.store.checkpoint());
        self.store.store.housekeep();
    }

    /// Randomly runs housekeeping, a checkpoint or a restart.
    fn maybe_interrupt(&mut self) {
        if self.rng.below(1_000) >= self.case.interruptions_per_mille {
            return;
        }
        match self.rng.below(4) {
            0 => self.store.store.housekeep(),
            1 | 2 => self.housekeep(),
            _ => self.restart(),
        }
    }

    fn restart(&mut self) {
        let mode = match self.rng.below(3) {
            0 => {
                self.store.store.close().unwrap();
                CrashMode::OnlySynced
            }
            1 => CrashMode::Process,
            // Sync first, because completed acks are not durable until the next sync.
            _ => {
                let _ = self.store.store.core.sync_all();
                CrashMode::PowerCut {
                    seed: self.rng.below(u64::MAX),
                }
            }
        };
        let files = self.store.files.crash(mode);
        self.store = Self::open(&self.case, files);
        let mut recovered = stored_ids(&self.store.store.recover());
        recovered.sort_unstable();
        let mut expected = [&*self.live, &*self.long_lived].concat();
        expected.sort_unstable();
        assert_eq!(recovered, expected, "after {mode:?}");
    }

    fn append(
        &mut self,
        enqueue_reason: EnqueueReason,
        transaction: Option<StoreTransaction>,
    ) -> StoreOperation {
        let queue = queue(&format!("queue-{}", self.next % self.case.queues));
        let bytes = self.rng.below(self.case.max_body_bytes + 1) as usize;
        let stored = self.next;
        self.next += 1;
        let message = message(stored, bytes);
        StoreOperation::Append {
            stored: StoredId(stored),
            recipients: [Addressee::queue(queue)].into(),
            reason: enqueue_reason,
            message,
            transaction,
            delivery_time: None,
        }
    }

    /// Sends until the store is full.
    fn fill(&mut self) {
        self.store.store.resume_appends();
        for _ in 0..200_000 {
            let count = 1 + self.rng.below(self.case.max_group);
            let sent: Vec<_> = (0..count)
                .map(|_| {
                    let stored = self.next;
                    let sent = vec![self.append(EnqueueReason::Sent, None)];
                    (stored, submit(&self.store.store, sent))
                })
                .collect();
            self.store.store.step();
            let mut is_full = false;
            for (stored, outcome) in sent {
                match outcome.try_recv().unwrap() {
                    Ok(()) => self.live.push(stored),
                    Err(StoreError::Full { .. }) => is_full = true,
                    Err(other) => panic!("{other}"),
                }
            }
            if is_full {
                return;
            }
            self.maybe_interrupt();
        }
        panic!("the store never became full");
    }

    /// Acknowledges messages in a randomly chosen order until only `remaining` messages are left.
    /// Asserts that the store accepts every ack.
    fn drain(&mut self, remaining: usize) {
        let order = self.rng.below(4);
        while self.live.len() > remaining {
            let count =
                (1 + self.rng.below(self.case.max_group) as usize).min(self.live.len() - remaining);
            let taken: Vec<u64> = (0..count).map(|_| self.take(order)).collect();
            let in_transaction = self.rng.below(8) == 0;
            let outcomes = if in_transaction {
                self.transactions += 1;
                let id = local(self.transactions);
                let removed = taken.iter().map(|stored| StoreOperation::Remove {
                    stored: StoredId(*stored),
                    reason: RemoveReason::Acknowledged,
                    transaction: Some(id.clone()),
                });
                let staged = submit(&self.store.store, removed.collect());
                vec![
                    staged,
                    submit(&self.store.store, vec![StoreOperation::Commit(id)]),
                ]
            } else {
                taken
                    .iter()
                    .map(|stored| submit(&self.store.store, remove(*stored)))
                    .collect()
            };
            self.store.store.step();
            for outcome in outcomes {
                let outcome = outcome.try_recv();
                assert_eq!(
                    outcome,
                    Ok(Ok(())),
                    "with {} left; {}",
                    self.live.len(),
                    self.describe()
                );
            }
            self.maybe_interrupt();
        }
    }

    fn describe(&self) -> String {
        let core = &self.store.store.core;
        let checkpoint = core.checkpoint();
        let state = core.shared_index.lock_current();
        format!(
            "{checkpoint:?}, {:?}, live records {:?}, {} spares, full: {:?}",
            core.reserve,
            state.index.segments(),
            core.segments.spares(),
            core.status.full()
        )
    }

    fn take(&mut self, order: u64) -> u64 {
        let last = self.live.len() - 1;
        let index = match order {
            0 => 0,
            1 => last,
            2 => self.rng.below(self.live.len() as u64) as usize,
            // Leave every checkpoint page partly filled.
            _ => self
                .live
                .iter()
                .position(|stored| stored % 3 != 0)
                .unwrap_or(0),
        };
        self.live.remove(index)
    }

    /// Updates the delivery state of every live message, then tries to move up to 20 messages. If
    /// the store rejects a move, the original message must remain in the store.
    fn update_and_move(&mut self) {
        let state = DeliveryState {
            failed_deliveries: 2,
            not_before: Some(Timestamp(7)),
            since: Timestamp(6),
            conversion_failed: true,
            possibly_delivered: true,
            hold: None,
        };
        for stored in self.live.clone() {
            self.store.ok(vec![StoreOperation::DeliveryState {
                stored: StoredId(stored),
                state,
            }]);
        }

        for _ in 0..self.live.len().min(20) {
            let (from, to) = (self.take(2), self.next);
            let moved = vec![
                self.append(EnqueueReason::MovedIn, None),
                remove(from).remove(0),
            ];
            match self.store.run(moved) {
                Ok(()) => self.live.push(to),
                Err(StoreError::Full { .. }) => self.live.push(from),
                Err(other) => panic!("{other}"),
            }
            self.live.sort_unstable();
        }
    }

    fn run(&mut self, rounds: u32) {
        self.store.store.housekeep();
        for _ in 0..rounds {
            self.fill();
            assert!(!self.live.is_empty(), "at least one message should fit");
            if self.rng.below(2) == 0 {
                self.restart();
            }
            if self.rng.below(2) == 0 {
                self.update_and_move();
            }
            if self.rng.below(2) == 0 {
                let remaining = self.rng.below(self.live.len() as u64 + 1) as usize;
                self.drain(remaining);
                self.housekeep();
                self.fill();
            }
            self.drain(0);
            self.housekeep();
            self.store.store.resume_appends();
            let sent = vec![self.append(EnqueueReason::Sent, None)];
            self.live.push(self.next - 1);
            self.store.ok(sent);
        }
        self.restart();
    }

    /// Leaves every eighth message of a full store behind, and expects room for a send. Then
    /// fills and drains the compacted store.
    fn run_with_long_lived_messages(&mut self) {
        self.store.store.housekeep();
        self.fill();
        let is_long_lived = |stored: &u64| stored.is_multiple_of(8);
        (self.long_lived, self.live) = self.live.iter().copied().partition(is_long_lived);
        self.drain(0);

        // A restarted store learns that it is full from the first send.
        let has_sent = (0..2).any(|_| {
            self.housekeep();
            self.store.store.resume_appends();
            let sent = vec![self.append(EnqueueReason::Sent, None)];
            self.store.run(sent).is_ok()
        });
        if has_sent {
            self.live.push(self.next - 1);
        } else {
            // The smallest disks have no room for a send beside the index of these messages.
            assert_eq!(self.store.segments(), 1, "{}", self.describe());
        }

        self.fill();
        self.drain(0);
        self.restart();
        self.live = std::mem::take(&mut self.long_lived);
        self.drain(0);
    }
}

/// Runs `test` on a new simulation for each seed.
fn simulate(test: impl Fn(&mut Simulation)) {
    let first: u64 = std::env::var("CORRIERE_SEED").map_or(1, |seed| seed.parse().unwrap());
    // A case takes seconds, far longer than one of the other randomised tests.
    let cases = std::env::var("CORRIERE_CASES").map_or(short_or_full(1, 3), |cases| {
        cases.parse::<u64>().unwrap().div_ceil(20)
    });
    for seed in (0..cases).map(|case| first.wrapping_add(case)) {
        let mut simulation = Simulation::new(seed);
        eprintln!("seed {seed}: {:?}", simulation.case);
        test(&mut simulation);
    }
}

#[test]
fn store_on_a_full_disk_can_be_drained_and_refilled() {
    simulate(|simulation| simulation.run(short_or_full(1, 3)));
}

#[test]
fn store_on_a_full_disk_recovers_around_its_long_lived_messages() {
    simulate(Simulation::run_with_long_lived_messages);
}

/// In this case, the power fails just after a checkpoint that rewrote most of the index. The
/// test has no short form, because fewer rounds may not reach that point.
#[test]
fn store_restarts_on_a_full_disk_although_the_previous_checkpoint_is_not_released() {
    Simulation::new(10_882_267_083_622_660_463).run(3);
}
