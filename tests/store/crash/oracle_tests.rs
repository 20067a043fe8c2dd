//! Tests the oracles themselves: a correct store must pass, and every injected store bug must be
//! detected.

use crate::crash::buggy_store::{BuggyStore, STORE_BUGS, StoreBug};
use crate::crash::coverage::Coverage;
use crate::crash::history::history;
use crate::crash::runner::{crashes, random_crash_mode, run_with_oracles};
use corriere_broker::machine::StepLimits;
use corriere_tests::random::{Random, env_u64};

/// Runs random histories against a store that has `bug`, and returns the first violation as an
/// error. If `clients_only` is set, the comparison with the store model is skipped.
fn run_with_bug(bug: StoreBug, histories: u64, clients_only: bool) -> Result<Coverage, String> {
    let mut coverage = Coverage::default();
    for number in 0..histories {
        let mut random = Random::with_stream(7, number);
        let actions = history(random.next(), 150);
        let (operation, crash_mode) = (random.between(1, 120), random_crash_mode(&mut random));
        let crashes = crashes(operation, 100, crash_mode, &mut random);
        let result = run_with_oracles(
            Box::new(BuggyStore::new(bug)),
            &actions,
            &crashes,
            StepLimits::default(),
            clients_only,
        );
        let (case_coverage, _) = result.map_err(|failure| {
            format!(
                "history {number}: {}\n{}",
                failure.log.join("\n"),
                failure.text
            )
        })?;
        coverage.add(&case_coverage);
    }
    Ok(coverage)
}

fn cases() -> u64 {
    env_u64("CORRIERE_CASES").unwrap_or(150)
}

#[test]
fn oracles_report_no_violation_for_a_correct_store() {
    match run_with_bug(StoreBug::None, cases(), false) {
        Ok(coverage) => coverage.assert_complete(),
        Err(failure) => panic!("{failure}"),
    }
}

#[test]
fn store_model_detects_every_injected_bug() {
    assert_all_detected(false);
}

#[test]
fn client_oracle_detects_every_injected_bug() {
    assert_all_detected(true);
}

fn assert_all_detected(clients_only: bool) {
    for bug in STORE_BUGS {
        let failure = run_with_bug(*bug, 150, clients_only);
        let failure = failure.expect_err(&format!("{bug:?} was not detected"));
        println!("{bug:?}: {}", failure.lines().last().unwrap_or_default());
    }
}
