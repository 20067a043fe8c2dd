//! `cargo xtask test-extended` and `lint`: the checks that need only compilers.

use std::time::Instant;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use crate::tiers::{self, Tier};
use crate::workspace::{Workspace, run_tests};
use crate::{api, cycles, dependencies, source, width};

#[derive(Debug, Args)]
pub(crate) struct ExtendedOptions {
    /// Stages to run. Default: all.
    stages: Vec<Stage>,
}

/// A stage of `cargo xtask test-extended`. Variants are listed in execution order.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Stage {
    /// Repeat `cargo test` with the full count of each costly test.
    FullCounts,
    /// Run the unit and integration tests of the extended tier.
    Tests,
    /// Run the documentation tests.
    Doctests,
}

#[derive(Debug, Args)]
pub(crate) struct LintOptions {
    /// Checks to run. Default: all.
    checks: Vec<Lint>,
}

/// A check of `cargo xtask lint`. Variants are listed in execution order, fastest first.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Lint {
    /// Check that Cargo.lock is up to date.
    Lockfile,
    /// Check source formatting.
    Fmt,
    /// Check that comments and Markdown prose are wrapped at 100 columns.
    Width,
    /// Check that each crate depends only on crates in lower layers, that the framework builds
    /// without the broker, and that the broker state machine does no I/O.
    Layering,
    /// Check that sibling modules do not import each other in a cycle.
    Cycles,
    /// Check that there is no unsafe code outside `linkme` registrations.
    Unsafe,
    /// Check that the `corriere` crate does not exceed its maximum number of dependencies.
    CrateBudget,
    /// Check that both tiers of tests and `test-framework` share the build of their dependencies.
    SharedBuild,
    /// Check that Clippy reports no warnings for any target.
    Clippy,
    /// Check that the API documentation builds without warnings, that its examples import only the
    /// facade, and that its signatures match their snapshot.
    Docs,
}

pub(crate) fn test_extended(workspace: &Workspace, options: &ExtendedOptions) -> Result<()> {
    run_each(select(&options.stages), |stage| run_stage(workspace, stage))
}

pub(crate) fn lint(workspace: &Workspace, options: &LintOptions) -> Result<()> {
    run_each(select(&options.checks), |check| run_lint(workspace, check))
}

/// Returns the requested checks in execution order, or all checks if none is requested.
pub(crate) fn select<C: ValueEnum + Copy + PartialEq>(requested: &[C]) -> Vec<C> {
    C::value_variants()
        .iter()
        .copied()
        .filter(|check| requested.is_empty() || requested.contains(check))
        .collect()
}

/// Runs the checks, stopping at the first failure. Then prints the result and duration of each
/// check that ran.
pub(crate) fn run_each<C: ValueEnum>(checks: Vec<C>, run: impl Fn(C) -> Result<()>) -> Result<()> {
    let mut summary = Vec::new();
    let result = checks.into_iter().try_for_each(|check| {
        let value = check.to_possible_value().unwrap_or_default();
        let name = value.get_name();
        eprintln!("\n==> {name}");
        let start = Instant::now();
        let result = run(check);
        let status = if result.is_ok() { "ok" } else { "FAILED" };
        summary.push(format!(
            "{name:<14}{status:<8}{:>7.1} s",
            start.elapsed().as_secs_f64()
        ));
        result.with_context(|| format!("check `{name}` failed"))
    });
    eprintln!("\n{}", summary.join("\n"));
    result
}

fn run_stage(workspace: &Workspace, stage: Stage) -> Result<()> {
    match stage {
        Stage::FullCounts => run_full_counts(workspace)?,
        Stage::Tests => run_tests(Tier::Extended.cargo_test(workspace))?,
        Stage::Doctests => run_tests(workspace.cargo_test().arg("--doc"))?,
    }
    Ok(())
}

/// Repeats `cargo test` with the full count of each costly test.
pub(crate) fn run_full_counts(workspace: &Workspace) -> Result<()> {
    let tests = Tier::Basic.cargo_test(workspace);
    run_tests(tests.env("CORRIERE_FULL_COUNTS", "1"))
}

fn run_lint(workspace: &Workspace, check: Lint) -> Result<()> {
    match check {
        Lint::Lockfile => workspace
            .cargo("tree --workspace --depth 0")
            .ignore_stdout()
            .run()?,
        Lint::Fmt => workspace.cargo("fmt --all --check").run()?,
        Lint::Width => width::check(workspace)?,
        Lint::Layering => {
            dependencies::check_layers(workspace)?;
            source::check_sans_io(workspace)?;
        }
        Lint::Cycles => cycles::check(workspace)?,
        Lint::Unsafe => source::check_unsafe(workspace)?,
        Lint::CrateBudget => dependencies::check_budget(workspace)?,
        Lint::SharedBuild => tiers::check_shared_build(workspace)?,
        Lint::Clippy => {
            workspace
                .cargo("clippy --workspace --all-targets --all-features -- -D warnings")
                .run()?;
        }
        Lint::Docs => {
            workspace
                .cargo("doc --workspace --all-features --no-deps")
                .env("RUSTDOCFLAGS", "-D warnings")
                .run()?;
            api::check(workspace)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Lint::{Clippy, Fmt};
    use super::*;

    #[test]
    fn selected_checks_are_deduplicated_and_run_in_declaration_order() {
        assert_eq!(select::<Lint>(&[]), Lint::value_variants());
        assert_eq!(select(&[Clippy, Fmt, Clippy]), [Fmt, Clippy]);
    }
}
