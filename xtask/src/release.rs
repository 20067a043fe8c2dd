//! `cargo xtask release-check`: what must pass before a release, and takes too long for CI.

use std::hash::{BuildHasher, RandomState};

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::checks::{run_each, run_full_counts, select};
use crate::slow::{REPETITIONS, SLOW_TESTS};
use crate::soak::SEED_VAR;
use crate::workspace::{Workspace, check_filters, run_tests};
use crate::{book, dist, interop, package, platforms};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Parts to run. Default: all.
    parts: Vec<Part>,
    /// The first seed of the service suite. If omitted, a seed is generated.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds that the service suite runs on each deployment.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
}

/// A part of the gate. Variants are listed in execution order.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Part {
    /// Build the guide, and check its links and diagrams.
    Book,
    /// Explore the interleavings of the broker's hand-written synchronization.
    Loom,
    /// Publish the last commit to a stand-in registry, and install the server and build a new
    /// project from there.
    Package,
    /// Run Clippy on `corriere` without features, and with each feature alone. Test the framework
    /// with `serde_json`'s `arbitrary_precision`.
    Features,
    /// Run Clippy for Windows, macOS and ARM Linux.
    Platforms,
    /// Build the README's program and an example's fault tests for Windows, and run them under
    /// Wine.
    Wine,
    /// Send in the transactions of `diesel`, `sea-orm` and `tokio-postgres`.
    Drivers,
    /// Repeat `cargo test` with the full count of each costly test.
    FullCounts,
    /// Run the tests that are slow or need slow peers.
    Slow,
    /// Repeat the providers' tests on the oldest and the newest PostgreSQL, on RabbitMQ 4 and on
    /// Artemis.
    Versions,
    /// Repeat MariaDB's tests on MySQL 8.4, and run the tests that only MySQL can fail.
    Mysql,
    /// Run random scenarios of the service suite on every deployment.
    Service,
    /// Install the server's Debian package under systemd.
    Debian,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    run_each(select(&options.parts), |part| match part {
        Part::Book => {
            interop::install_browser(&workspace.shell)?;
            book::run(
                workspace,
                &book::Options {
                    check_diagrams: true,
                },
            )
        }
        Part::Loom => test_separate_workspace(workspace, "loom"),
        Part::Package => package::run(workspace),
        Part::Features => check_each_feature(workspace),
        Part::Platforms => platforms::check(workspace),
        Part::Wine => platforms::run_under_wine(workspace),
        Part::Drivers => {
            interop::install_slow_peers(workspace)?;
            test_separate_workspace(workspace, "drivers")
        }
        Part::FullCounts => run_full_counts(workspace),
        Part::Slow => run_slow_tests(workspace),
        Part::Versions => {
            interop::install_peers(workspace)?;
            interop::run_on_other_postgres_versions(workspace)?;
            interop::run_on_rabbitmq4(workspace)?;
            interop::run_on_artemis(workspace)
        }
        Part::Mysql => interop::run_on_mysql(workspace),
        Part::Service => run_service_suite(workspace, options),
        Part::Debian => {
            interop::install_packages(&workspace.shell)?;
            dist::test(workspace)
        }
    })
}

fn run_slow_tests(workspace: &Workspace) -> Result<()> {
    interop::install_slow_peers(workspace)?;
    interop::install_apicurio(workspace)?;
    check_filters(workspace.cargo_test().arg("--tests"), SLOW_TESTS)?;

    let tests = workspace
        .cargo_test()
        .args(["--tests", "--", "--ignored", "--skip", REPETITIONS]);
    run_tests(interop::skip_missing_orders(workspace, tests).args(SLOW_TESTS))
}

fn test_separate_workspace(workspace: &Workspace, name: &str) -> Result<()> {
    let test = format!("test --manifest-path tests/{name}/Cargo.toml --target-dir target/{name}");
    run_tests(workspace.cargo(&test))
}

fn check_each_feature(workspace: &Workspace) -> Result<()> {
    let facade = workspace.facade()?;
    for feature in [""]
        .into_iter()
        .chain(facade.features.keys().map(String::as_str))
    {
        let clippy =
            format!("clippy -p corriere --no-default-features --features={feature} -- -D warnings");
        workspace.cargo(&clippy).run()?;
    }
    workspace
        .cargo("clippy -p corriere-server --no-default-features -- -D warnings")
        .run()?;

    // An application that enables this feature changes how all of Corriere reads JSON numbers.
    run_tests(
        workspace.cargo(
            "test -p corriere-tests --test framework --features serde_json/arbitrary_precision",
        ),
    )
}

fn run_service_suite(workspace: &Workspace, options: &Options) -> Result<()> {
    let (seeds, first_seed) = (
        options.seeds,
        options
            .seed
            .unwrap_or_else(|| RandomState::new().hash_one(0)),
    );
    eprintln!("{seeds} seeds from {first_seed}");
    interop::install_packages(&workspace.shell)?;
    interop::install_nats(workspace)?;
    interop::install_kafka(workspace)?;
    interop::install_pgbouncer(workspace)?;
    let tests = workspace
        .cargo_test()
        .args([
            "--test=stress",
            "--",
            "--ignored",
            "--nocapture",
            "--test-threads=1",
        ])
        .arg(interop::LONG_SERVICE_TESTS)
        .env(
            interop::RABBITMQ4_VARIABLE,
            interop::find_or_install_rabbitmq4(workspace)?,
        )
        .env(
            interop::ARTEMIS_VARIABLE,
            interop::install_artemis(workspace)?,
        )
        .envs([
            (SEED_VAR, first_seed.to_string()),
            ("CORRIERE_SEEDS", seeds.to_string()),
        ]);
    run_tests(tests)
}
