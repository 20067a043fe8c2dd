//! Runs random histories of owners against one partition.

use std::collections::BTreeSet;

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;

const MAX_ATTEMPTS: u32 = 3;

#[derive(Clone, Copy, Debug)]
enum Step {
    Offer,
    Settle(Index),
    StartCommit,
    /// Kafka stores the commit. The owner may not learn of it.
    StoreCommit {
        is_confirmed: bool,
    },
    Release,
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => Just(Step::Offer),
        6 => any::<Index>().prop_map(Step::Settle),
        6 => Just(Step::StartCommit),
        6 => Just(Step::StoreCommit { is_confirmed: true }),
        1 => Just(Step::StoreCommit { is_confirmed: false }),
        1 => Just(Step::Release),
        1 => Just(Step::Crash),
    ]
}

#[derive(Default)]
struct World {
    log: BTreeSet<i64>,
    stored: Checkpoint,
    ledger: Ledger,
    commit: Option<Checkpoint>,
    /// The delivered records of the current owner, with their failures.
    running: Vec<(i64, u32)>,
    seen: BTreeSet<i64>,
    settled: BTreeSet<i64>,
    /// The records that the current owner has settled.
    newly_settled: BTreeSet<i64>,
    /// The records that were settled before a clean release.
    released: BTreeSet<i64>,
}

impl World {
    fn apply(&mut self, step: Step) {
        match step {
            Step::Offer => self.offer(),
            Step::Settle(index) if !self.running.is_empty() => {
                self.settle(index.index(self.running.len()));
            }
            Step::Settle(_) => {}
            Step::StartCommit => self.commit = self.ledger.checkpoint(),
            Step::StoreCommit { is_confirmed } => {
                let Some(checkpoint) = self.commit.take() else {
                    return;
                };
                self.store(&checkpoint);
                if is_confirmed {
                    self.ledger.on_commit(checkpoint);
                }
            }
            Step::Release => {
                self.ledger.abandon();
                self.store(&self.ledger.final_checkpoint());
                self.released.append(&mut self.newly_settled);
                self.take_over();
            }
            Step::Crash => self.take_over(),
        }
    }

    fn offer(&mut self) {
        let Some(&offset) = self.log.range(self.ledger.next_offset()..).next() else {
            return;
        };
        match self.ledger.offer(offset) {
            Admission::Deliver {
                retry,
                is_redelivered,
            } => {
                assert!(
                    self.seen.insert(offset) || is_redelivered,
                    "{offset} is repeated without the flag"
                );
                assert!(
                    !self.released.contains(&offset),
                    "{offset} is repeated after a clean release"
                );
                self.running.push((offset, retry.failures));
            }
            Admission::Skip => assert!(self.settled.contains(&offset), "{offset} is lost"),
            Admission::Isolate => self.ledger.begin_attempt(),
            Admission::Wait => {}
        }
    }

    fn settle(&mut self, index: usize) {
        let (offset, _) = self.running.remove(index);
        self.ledger.settle(offset);
        self.settled.insert(offset);
        self.newly_settled.insert(offset);
    }

    fn store(&mut self, checkpoint: &Checkpoint) {
        assert!(
            self.log
                .range(..checkpoint.offset)
                .all(|offset| self.settled.contains(offset))
        );
        self.stored = Checkpoint::parse(checkpoint.offset, &checkpoint.to_metadata());
    }

    fn take_over(&mut self) {
        self.ledger = Ledger::take_over(self.stored.clone(), self.log.last().map(|last| last + 1));
        self.commit = None;
        self.running.clear();
        self.newly_settled.clear();
    }

    /// Offers some records, and makes only the commits that the ledger asks for.
    fn fetch(&mut self) {
        for _ in 0..5 {
            self.offer();
            if self.ledger.needs_commit() {
                self.apply(Step::StartCommit);
                self.apply(Step::StoreCommit { is_confirmed: true });
            }
        }
    }
}

#[test]
fn log_end_that_is_learnt_after_the_takeover_clears_the_later_records() {
    let mut ledger = Ledger::take_over(
        Checkpoint {
            claim: Some(16),
            crashes: 2,
            ..Checkpoint::default()
        },
        None,
    );
    ledger.on_log_end(2);
    assert!(ledger.is_isolating());
    ledger.advance(2);
    ledger.on_commit(ledger.checkpoint().unwrap());
    assert_eq!(
        ledger.offer(2),
        Admission::Deliver {
            retry: Retry::default(),
            is_redelivered: false
        }
    );
}

#[test]
fn suspect_that_awaits_a_retry_does_not_keep_the_others_isolated() {
    let previous = Checkpoint {
        claim: Some(2),
        crashes: 2,
        ..Checkpoint::default()
    };
    let mut world = World {
        log: (0..10).collect(),
        stored: previous,
        ..World::default()
    };
    world.take_over();
    world.fetch();
    assert_eq!(world.running, [(0, 0)]);

    let held = BTreeMap::from([(0, 1)]);
    world.ledger.set_held(&held);
    world.fetch();
    world.settle(1);
    world.ledger.set_held(&held);
    assert!(!world.ledger.has_suspects());
    assert_eq!(
        world.ledger.final_checkpoint().retries,
        [(
            0,
            Retry {
                failures: 1,
                due: 0
            }
        )]
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn partition_pauses_before_its_commit_would_overflow(
        distances in vec(prop_oneof![4 => 1..4_i64, 1 => 1..100_000_i64], 1..6),
        stays_open in vec(any::<bool>(), 1..8),
    ) {
        let mut ledger = Ledger::default();
        let mut open = Vec::new();
        ledger.on_commit(Checkpoint { claim: Some(i64::MAX), ..Checkpoint::default() });
        for distance in distances.iter().cycle().take(20_000) {
            let offset = open.last().unwrap_or(&0) + distance;
            if ledger.offer(offset) == Admission::Wait {
                break;
            }
            open.push(offset);
        }
        prop_assert!(ledger.is_full());
        for (offset, _) in open.iter().zip(stays_open.iter().cycle()).filter(|(_, stays)| !**stays) {
            ledger.settle(*offset);
        }
        let checkpoint = ledger.final_checkpoint();
        prop_assert_eq!(Checkpoint::parse(checkpoint.offset, &checkpoint.to_metadata()), checkpoint);
        for offset in open {
            ledger.settle(offset);
        }
        prop_assert_eq!(ledger.reserved_bits, 0);
    }
}

proptest! {
    #[test]
    fn no_record_is_lost_and_every_repetition_is_flagged(
        log in btree_set(0..100_i64, 1..60),
        steps in vec(step(), 0..400),
    ) {
        let mut world = World { log, ..World::default() };
        for step in steps {
            world.apply(step);
        }
        for _ in 0..world.log.len() {
            world.fetch();
            if !world.running.is_empty() {
                world.settle(0);
            }
        }
        prop_assert_eq!(world.settled, world.log);
    }

    #[test]
    fn only_records_that_crash_the_process_use_up_their_attempts(
        healthy in btree_set(0..100_i64, 1..60),
        poisoned in btree_set(0..100_i64, 1..4),
        order in vec(any::<Index>(), 1..20),
    ) {
        let mut world = World { log: &healthy | &poisoned, ..World::default() };
        for choice in order.iter().cycle().take(1_000) {
            world.fetch();
            if world.running.is_empty() {
                continue;
            }
            let index = choice.index(world.running.len());
            let (offset, failures) = world.running[index];
            prop_assert!(failures == 0 || poisoned.contains(&offset));
            if poisoned.contains(&offset) && failures < MAX_ATTEMPTS {
                world.apply(Step::Crash);
            } else {
                world.settle(index);
            }
        }
        prop_assert_eq!(world.settled, world.log);
    }
}
