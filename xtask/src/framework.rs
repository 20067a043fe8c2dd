//! `cargo xtask test-framework`: the framework's tests that need no server but PostgreSQL.
//!
//! CI does not call this command, because its other commands run the same tests.

use anyhow::Result;
use clap::Args;

use crate::interop;
use crate::slow::SLOW_TESTS;
use crate::tiers::FRAMEWORK_PACKAGES;
use crate::workspace::{Workspace, run_tests};

const TARGETS: &str = "--lib --test=application --test=framework --test=optional";

/// Parts of the names of the tests in [`TARGETS`] that the command leaves out.
const LEFT_OUT: &[&str] = &[
    // These need other programs.
    "mariadb",
    "mysql_8",
    "schema_registry::peers::",
    // The guide's snippets and the test kit's faults use the Kafka provider.
    "docs::",
    "faults::",
    // The admin API and the application's admin operations belong to the broker.
    "admin::",
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Run only the tests whose names contain this text, such as `sagas::on_postgres`.
    filter: Option<String>,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    interop::install_for_framework(&workspace.shell)?;

    let mut tests = workspace
        .cargo(&format!("test --no-fail-fast {TARGETS}"))
        .args(FRAMEWORK_PACKAGES)
        .args(["--", "--include-ignored"])
        .args(&options.filter);
    for name in LEFT_OUT.iter().chain(SLOW_TESTS) {
        tests = tests.args(["--skip", name]);
    }
    run_tests(tests)
}
