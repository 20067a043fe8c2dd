//! Runs generated listeners through full destinations, pauses, stops and lost connections, and
//! checks what happened against the rules of `docs/acknowledgement.md`.
//!
//! `CORRIERE_SEED` sets the first seed, and `CORRIERE_CASES` the number of scenarios for each
//! transport. A seed determines the scenario but not its timing. The rules hold for every timing.

mod driver;
mod handler;
mod history;
mod progress;
mod rules;
mod scenario;

use corriere::prelude::*;
use corriere_tests::random::env_u64;
use corriere_tests::short_or_full;

use self::scenario::Scenario;

const FULL_CASES: u64 = 30;
const SHORT_CASES: u64 = 6;

async fn check_scenarios(new_app: fn() -> TestApp) {
    let first_seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    for case in 0..env_u64("CORRIERE_CASES").unwrap_or(short_or_full(SHORT_CASES, FULL_CASES)) {
        let seed = first_seed.wrapping_add(case);
        println!("CORRIERE_SEED={seed} CORRIERE_CASES=1");
        check(new_app(), seed, &Scenario::generate(seed)).await;
        if seed.is_multiple_of(3) {
            check(new_app(), seed, &Scenario::generate_back_pressure(seed)).await;
        }
    }
}

async fn check(app: TestApp, seed: u64, scenario: &Scenario) {
    let history = Box::pin(driver::run(app, scenario)).await;
    if let Err(violation) = rules::check(scenario, &history) {
        panic!("seed {seed}: {violation}\n{scenario}\n{history}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_listeners_follow_the_settlement_rules_in_process() {
    check_scenarios(TestApp::new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_listeners_follow_the_settlement_rules_over_tcp() {
    check_scenarios(|| TestApp::new().over_tcp()).await;
}
