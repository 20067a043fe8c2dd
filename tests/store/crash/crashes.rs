//! Crash recovery tests. A workload is replayed many times, crashing the broker at a different disk
//! operation each time.

use corriere_broker::machine::StepLimits;
use corriere_broker_simulation::CrashMode;
use corriere_tests::random::{Random, env_u64};

use crate::crash::coverage::Coverage;
use crate::crash::disk::{Disk, JournalDisk};
use crate::crash::history::{Action, Pick, Target, TransactionMode, history};
use crate::crash::runner::{Crash, Failure, crashes, random_crash_mode, random_step_limits, run};

const DEFAULT_SEED: u64 = 1;
/// The number of long histories when `CORRIERE_CASES` is not set.
const LONG_HISTORIES: u64 = 50;
/// The number of actions in a history for the exhaustive crash test. The history is kept short
/// because it is rerun for every disk operation that it performs.
const SHORT_HISTORY_LEN: usize = 70;
const LONG_HISTORY_LEN: usize = 260;
/// How many more histories the exhaustive crash test runs, at most, to cover every event.
const EXTRA_HISTORIES: u64 = 20;

/// A test case: a generated sequence of actions and the points at which the broker crashes.
#[derive(Debug)]
struct Case {
    seed: u64,
    length: usize,
    crashes: Vec<Crash>,
}

fn new_disk(seed: u64) -> Box<dyn Disk> {
    Box::new(JournalDisk::new(16 * 1024).with_maintenance(seed))
}

impl Case {
    fn actions(&self) -> Vec<Action> {
        history(self.seed, self.length)
    }

    fn limits(&self) -> StepLimits {
        random_step_limits(&mut Random::new(self.seed))
    }

    fn run(&self) -> Result<(Coverage, u64), Failure> {
        run(
            new_disk(self.seed),
            &self.actions(),
            &self.crashes,
            self.limits(),
        )
    }

    /// Runs the test case and returns its coverage and the number of disk operations. If an
    /// invariant is violated, panics with the trace of the shortest failing prefix of the history.
    fn assert_no_violation(&self) -> (Coverage, u64) {
        self.run().unwrap_or_else(|failure| {
            let (length, failure) = self.shrink(failure);
            panic!(
                "seed {}, first {length} actions, {:?}\n\ntrace:\n{}\n\ndisk log:\n{}\n\n{}",
                self.seed,
                self.crashes,
                failure.log.join("\n"),
                failure.disk_log.join("\n"),
                failure.text
            );
        })
    }

    /// Finds the shortest prefix of the history that still fails. Returns the prefix length and the
    /// failure.
    fn shrink(&self, original: Failure) -> (usize, Failure) {
        let actions = self.actions();
        for length in 0..actions.len() {
            if let Err(failure) = run(
                new_disk(self.seed),
                &actions[..length],
                &self.crashes,
                self.limits(),
            ) {
                return (length, failure);
            }
        }
        (actions.len(), original)
    }
}

/// Runs a history without injecting any crash, and returns how many disk operations it performed.
fn count_operations(seed: u64, length: usize) -> u64 {
    Case {
        seed,
        length,
        crashes: Vec::new(),
    }
    .assert_no_violation()
    .1
}

#[test]
fn crash_at_any_point_neither_loses_messages_nor_restores_acknowledged_messages() {
    match env_u64("CORRIERE_CASES") {
        Some(cases) => crash_at_each_point(cases, Coverage::is_complete),
        None => crash_at_each_point(300, |_| true),
    }
}

#[test]
#[ignore = "repeats a smaller test at scale; run `cargo xtask release-check slow`"]
fn crashes_at_each_point_cover_every_event() {
    crash_at_each_point(900, Coverage::is_complete);
}

/// Runs at least `cases` crashes, and continues until their coverage `is_enough`.
fn crash_at_each_point(cases: u64, is_enough: fn(&Coverage) -> bool) {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(DEFAULT_SEED);
    let mut remaining = cases;
    let mut coverage = Coverage::default();
    let mut incomplete = 0;
    // One history need not contain every event, so the test continues until the histories together
    // do.
    for history in 0.. {
        let seed = Random::with_stream(seed, history).next();
        let operations = count_operations(seed, SHORT_HISTORY_LEN);
        for operation in 1..=operations {
            for crash_mode in [
                CrashMode::Process,
                CrashMode::OnlySynced,
                CrashMode::PowerCut { seed: operation },
            ] {
                let crashes = vec![Crash {
                    operation,
                    crash_mode,
                    seed: seed ^ operation,
                }];
                coverage.add(
                    &Case {
                        seed,
                        length: SHORT_HISTORY_LEN,
                        crashes,
                    }
                    .assert_no_violation()
                    .0,
                );
                remaining = remaining.saturating_sub(1);
            }
            if remaining == 0 && is_enough(&coverage) {
                println!("{coverage:?}");
                return;
            }
        }
        incomplete += u64::from(remaining == 0);
        assert!(incomplete <= EXTRA_HISTORIES, "{coverage:?}");
    }
}

#[test]
fn broker_recovers_from_repeated_crashes_during_a_long_workload() {
    run_long_histories(env_u64("CORRIERE_CASES").unwrap_or(LONG_HISTORIES));
}

/// These histories have enough crashes for the coverage check to apply.
#[test]
#[ignore = "repeats a smaller test at scale; run `cargo xtask release-check slow`"]
fn long_workloads_with_repeated_crashes_cover_every_event() {
    run_long_histories(200);
}

fn run_long_histories(cases: u64) {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(DEFAULT_SEED);
    let mut coverage = Coverage::default();
    for case in 0..cases {
        let mut random = Random::with_stream(seed ^ 0x0001_0000, case);
        let seed = random.next();
        let length = usize::try_from(random.between(40, LONG_HISTORY_LEN as u64)).unwrap();
        let operations = random.between(1, 500);
        let crash_mode = random_crash_mode(&mut random);
        let crashes = crashes(operations, 400, crash_mode, &mut random);
        coverage.add(
            &Case {
                seed,
                length,
                crashes,
            }
            .assert_no_violation()
            .0,
        );
    }
    coverage.assert_complete();
}

/// Returns a history with a local and an XA transaction that are each larger than memory.
fn large_transactions() -> Vec<Action> {
    let (local, xa) = (Pick(0), Pick(1));
    let definition = Some((Target::Topic, false, None));
    let mut actions = vec![
        Action::Connect,
        Action::OpenSession {
            connection: Pick(0),
            mode: TransactionMode::Local,
        },
        Action::OpenSession {
            connection: Pick(0),
            mode: TransactionMode::Xa,
        },
        Action::SubscribeDurable {
            session: local,
            name: 0,
            definition,
            prefetch: 1,
            maximum_redeliveries: 6,
        },
        Action::Write,
    ];
    for (session, end) in [
        (local, Action::Commit { session: local }),
        (xa, Action::Prepare { session: xa }),
    ] {
        for target in [Target::Topic, Target::All].repeat(4) {
            let send = Action::Send {
                session,
                target,
                priority: 4,
                persistent: true,
                size: 4_000,
                ttl_ms: None,
            };
            actions.extend([send, Action::Write]);
        }
        actions.extend([end, Action::Write]);
    }

    actions.extend([
        Action::ResolvePrepared {
            prepared: Pick(0),
            connection: Pick(0),
            commit: true,
        },
        Action::Write,
    ]);
    actions
}

#[test]
fn transactions_larger_than_memory_are_atomic_across_a_crash_at_any_point() {
    let actions = large_transactions();
    let run_with = |crashes: &[Crash]| {
        run(
            new_disk(DEFAULT_SEED),
            &actions,
            crashes,
            StepLimits::default(),
        )
        .unwrap_or_else(|failure| {
            panic!(
                "{crashes:?}\n\ntrace:\n{}\n\n{}",
                failure.log.join("\n"),
                failure.text
            )
        })
    };
    let (coverage, operations) = run_with(&[]);
    assert_eq!(coverage.paged_transactions, 2);

    for operation in 1..=operations {
        for crash_mode in [CrashMode::Process, CrashMode::PowerCut { seed: operation }] {
            run_with(&[Crash {
                operation,
                crash_mode,
                seed: operation,
            }]);
        }
    }
}
