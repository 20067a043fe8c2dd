//! Runs generated services in simulated time, and checks their order, progress and health.
//!
//! The runtime's clock is paused, and the broker's manual clock follows it. The handler and the
//! driver tell a [`model::Model`] what happens. The model knows only the guide, and never reads a
//! container's state. Whenever the service is at rest, [`rules`] compares each instance with it.
//!
//! A seed determines the scenario, but not the order of tasks that wake in the same millisecond.

mod driver;
mod handler;
mod model;
mod network;
mod rules;
mod scenario;

use corriere_tests::random::env_u64;
use corriere_tests::short_or_full;

use self::scenario::Scenario;

/// This many histories take about ten seconds.
const FULL_CASES: u64 = 50;
const SHORT_CASES: u64 = 12;

#[test]
fn generated_listeners_work_or_say_why_they_do_not() {
    let first_seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    for case in 0..env_u64("CORRIERE_CASES").unwrap_or(short_or_full(SHORT_CASES, FULL_CASES)) {
        let seed = first_seed.wrapping_add(case);
        println!("CORRIERE_SEED={seed} CORRIERE_CASES=1");

        let scenario = Scenario::generate(seed);
        if let Err(failure) = driver::run(&scenario) {
            panic!("seed {seed}: {}", shorten(scenario, failure));
        }
    }
}

/// Removes each step without which the scenario still fails, and describes the last failure.
fn shorten(mut scenario: Scenario, mut failure: String) -> String {
    for position in (0..scenario.steps.len()).rev() {
        let step = scenario.steps.remove(position);
        match driver::run(&scenario) {
            Err(shorter) if rule_of(&shorter) == rule_of(&failure) => failure = shorter,
            _ => scenario.steps.insert(position, step),
        }
    }
    failure
}

/// Returns the first line of `failure` without its ids, which change when a step is removed.
fn rule_of(failure: &str) -> String {
    failure
        .chars()
        .take_while(|it| *it != '\n')
        .filter(|it| !it.is_ascii_digit())
        .collect()
}
