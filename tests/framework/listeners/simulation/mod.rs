//! Runs the container's real settlement machine against a simulated provider, and checks the rules
//! of `docs/acknowledgement.md` on the trace.
//!
//! There are no threads and no clock. A seed determines the scenario and all of its timing, so it
//! reproduces a failure exactly. `CORRIERE_SEED` sets the first seed, and `CORRIERE_CASES` the
//! number of cases in tens.

mod provider;
mod rules;
mod scenario;
mod trace;
mod worker;

use corriere_tests::random::env_u64;

use self::scenario::Scenario;
use self::trace::Trace;

const DEFAULT_CASES: u64 = 500;

fn simulate(seed: u64) -> (Scenario, Trace) {
    let scenario = Scenario::generate(seed);
    let trace = worker::run(&scenario, seed);
    (scenario, trace)
}

#[test]
fn settlement_follows_its_rules_in_every_simulated_run() {
    let first_seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    for case in 0..env_u64("CORRIERE_CASES").map_or(DEFAULT_CASES, |tens| tens * 10) {
        let seed = first_seed.wrapping_add(case);
        let Ok((scenario, trace)) = std::panic::catch_unwind(|| simulate(seed)) else {
            panic!("CORRIERE_SEED={seed}: the simulation panicked");
        };
        if let Err((position, violation)) = rules::check(&scenario, &trace) {
            let shown = &trace[position.saturating_sub(80)..trace.len().min(position + 1)];
            let shown: Vec<_> = shown.iter().map(|event| format!("{event:?}")).collect();
            panic!(
                "{}\n{:?}\nCORRIERE_SEED={seed}: {violation}",
                shown.join("\n"),
                scenario.setup
            );
        }
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in 0..50 {
        let trace = simulate(seed).1;
        assert!(trace == simulate(seed).1, "seed {seed}");
        assert!(trace != simulate(seed + 1).1, "seed {seed}");
    }
}
