//! `cargo xtask soak`: long runs of the randomized and chaos tests, and the mixed soak.

use std::hash::{BuildHasher, RandomState};
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Args;

use crate::interop::{self, CHAOS_SECONDS_VAR};
use crate::workspace::{Workspace, run_tests};
use crate::{dist, slow};

pub(crate) const CASES_VAR: &str = "CORRIERE_CASES";
pub(crate) const SEED_VAR: &str = "CORRIERE_SEED";
const SERVER_VAR: &str = "CORRIERE_SOAK_SERVER";
const OUTPUT_VAR: &str = "CORRIERE_SOAK_OUTPUT";
/// Number of chaos scenarios. Each runs for the time set in [`CHAOS_SECONDS_VAR`].
const CHAOS_SCENARIOS: u64 = 2;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// How long to run the randomized tests, in minutes. At least one round always runs.
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// How long to run the chaos test, in minutes. Use 0 to skip the test.
    #[arg(long, default_value_t = 60)]
    chaos_minutes: u64,
    /// Random seed for the first round of randomized tests. If omitted, a seed is generated.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of random cases that each randomized test runs per round.
    #[arg(long, default_value_t = 200)]
    cases: u64,
    /// Number of faults to inject into the simulated cluster, and into the real one. Use 0 to skip
    /// these tests, and that of the Helm chart.
    #[arg(long, default_value_t = 200)]
    cluster_faults: u64,
    /// How long to run the mixed soak against the release server, in minutes. Use 0 to skip it. The
    /// variable `CORRIERE_SOAK_SERVER` names a server that is already built, and
    /// `CORRIERE_SOAK_OUTPUT` the directory for the charts.
    #[arg(long, default_value_t = 60)]
    mixed_minutes: u64,
    /// Number of servers in the mixed soak. Use 1 for a broker without replication.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    mixed_members: u64,
    /// Messages per second that the mixed soak must reach on average. Use 0 for a light load.
    #[arg(long, default_value_t = 2_000)]
    mixed_rate: u64,
    /// Run only the mixed soak.
    #[arg(long)]
    only_mixed: bool,
    /// Run only the test of the Helm chart.
    #[arg(long, conflicts_with = "only_mixed")]
    only_chart: bool,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let Options {
        minutes,
        chaos_minutes,
        seed,
        cases,
        cluster_faults,
        only_mixed,
        only_chart,
        ..
    } = *options;
    if only_chart {
        return dist::test_chart(workspace);
    }
    let first_seed = seed.unwrap_or_else(|| RandomState::new().hash_one(0));
    if only_mixed {
        return run_mixed(workspace, options, first_seed);
    }
    let randomized = workspace.test_group("randomized")?;
    let timing = workspace.test_group("timing")?.concat();
    let chaos = workspace.test_group("chaos")?;
    if cluster_faults > 0 || minutes > 0 {
        // These parts are longer runs of the tests in `interop`, with the same peers and clients.
        interop::install_packages(&workspace.shell)?;
    }
    workspace.cargo_test().args(["--tests", "--no-run"]).run()?;

    let start = Instant::now();
    for round in (0..).take_while(|round| *round == 0 || start.elapsed().as_secs() / 60 < minutes) {
        let seed = round_seed(first_seed, round);
        eprintln!("\n==> round {}, seed {seed}", round + 1);
        let tests = |cases: u64| {
            let env = [
                (CASES_VAR, cases),
                (SEED_VAR, seed),
                ("PROPTEST_RNG_SEED", seed),
                ("CORRIERE_KILLS", 50),
                ("CORRIERE_FULL_COUNTS", 1),
            ];
            workspace
                .cargo_test()
                .envs(env.map(|(name, value)| (name, value.to_string())))
        };
        let reproduce = || {
            format!(
                "to reproduce: cargo xtask soak --minutes 0 --chaos-minutes 0 --cluster-faults 0 --mixed-minutes 0 \
                 --seed {seed} --cases {cases}"
            )
        };
        run_tests(tests(cases).arg("--lib")).with_context(reproduce)?;
        for args in &randomized {
            run_tests(tests(cases).args(args)).with_context(reproduce)?;
        }
        // These cases take far longer than a simulated history.
        let timed =
            tests(cases.div_ceil(10))
                .args(&timing)
                .args(["--", "--ignored", "_at_random_times_"]);
        run_tests(timed).with_context(reproduce)?;
    }

    if cluster_faults > 0 {
        eprintln!("\n==> replicated cluster, {cluster_faults} faults, seed {first_seed}");
        let env = [
            (SEED_VAR, first_seed.to_string()),
            ("CORRIERE_FAULTS", cluster_faults.to_string()),
        ];
        let tests = workspace
            .cargo_test()
            .args(["--test=cluster", "--test=cli"])
            .envs(env);
        run_tests(tests.args([
            "--",
            "--ignored",
            "--nocapture",
            "cluster_keeps_its_guarantees",
        ]))?;
        dist::test_chart(workspace)?;
    }

    if minutes > 0 {
        eprintln!("\n==> repeated fault tests");
        run_tests(
            workspace
                .cargo_test()
                .args(["--tests", "--", "--ignored", slow::REPETITIONS]),
        )?;

        eprintln!("\n==> quotas with a backlog of a million messages");
        let test = ["--test=protocols", "backlog_above_a_lowered_quota"];
        run_tests(
            workspace
                .cargo_test()
                .args(test)
                .envs([("CORRIERE_BACKLOG", 1_000_000.to_string())]),
        )?;

        eprintln!(
            "\n==> order service with three sagas and 1,000 orders, and jobs with 30 kills, seed {first_seed}"
        );
        let test = [
            "--test=stress",
            "--",
            "--include-ignored",
            "--nocapture",
            "--test-threads=1",
            "order_service::",
            "--skip",
            interop::CHILD_PROCESSES,
        ];
        let env = [
            (SEED_VAR, first_seed.to_string()),
            ("CORRIERE_ORDERS", 1_000.to_string()),
            ("CORRIERE_KILLS", 30.to_string()),
        ];
        run_tests(workspace.cargo_test().args(test).envs(env))?;
    }

    if chaos_minutes > 0 {
        eprintln!("\n==> chaos test, {chaos_minutes} minutes, seed {first_seed}");
        let seconds = chaos_minutes.saturating_mul(60) / CHAOS_SCENARIOS;
        let env = [
            (SEED_VAR, first_seed.to_string()),
            (CHAOS_SECONDS_VAR, seconds.to_string()),
        ];
        for args in &chaos {
            run_tests(
                workspace
                    .cargo_test()
                    .args(args)
                    .args(["--", "--ignored", "--nocapture"])
                    .envs(env.clone()),
            )?;
        }
    }
    run_mixed(workspace, options, first_seed)
}

fn run_mixed(workspace: &Workspace, options: &Options, seed: u64) -> Result<()> {
    let minutes = options.mixed_minutes;
    if minutes == 0 {
        return Ok(());
    }
    eprintln!("\n==> mixed soak, {minutes} minutes, seed {seed}");
    interop::install_java_client(&workspace.shell)?;
    let target = workspace.metadata.target_directory.as_std_path();

    // The test runs in another directory, so it needs absolute paths.
    let server = match std::env::var_os(SERVER_VAR) {
        Some(path) => std::path::absolute(path)?,
        None => {
            workspace
                .cargo("build --release -p corriere-server")
                .run()?;
            target.join("release/corriere")
        }
    };
    let output = match std::env::var_os(OUTPUT_VAR) {
        Some(path) => std::path::absolute(path)?,
        None => target.join("soak"),
    };
    let test = workspace.cargo_test().args([
        "--test=protocols",
        "--",
        "--ignored",
        "--nocapture",
        "soak::",
    ]);
    let numbers = [
        (SEED_VAR, seed),
        ("CORRIERE_SOAK_SECONDS", minutes.saturating_mul(60)),
        ("CORRIERE_SOAK_MEMBERS", options.mixed_members),
        ("CORRIERE_SOAK_RATE", options.mixed_rate),
    ];
    let test = test.env(SERVER_VAR, server).env(OUTPUT_VAR, output);
    run_tests(test.envs(numbers.map(|(name, value)| (name, value.to_string()))))
}

/// Derives the seed for a round of randomized tests. Round 0 uses `first_seed` unchanged, so any
/// round can be reproduced by passing its seed to `--seed`.
fn round_seed(first_seed: u64, round: u64) -> u64 {
    // Successive round seeds differ by 2^64 divided by the golden ratio, so runs that start from
    // consecutive seeds do not repeat each other's rounds.
    first_seed.wrapping_add(round.wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_round_uses_the_given_seed() {
        assert_eq!(round_seed(77, 0), 77);
    }

    #[test]
    fn consecutive_base_seeds_generate_disjoint_seeds_for_the_soak_rounds() {
        let rounds = |first| {
            (0..50)
                .map(|round| round_seed(first, round))
                .collect::<Vec<_>>()
        };
        assert!(rounds(1).iter().all(|seed| !rounds(2).contains(seed)));
    }
}
