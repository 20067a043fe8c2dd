//! `cargo xtask test`: the checks that need only the Rust toolchain.

use std::time::Instant;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use crate::workspace::{Workspace, run_tests};
use crate::{dependencies, soak, source};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Skip the slow test binaries, the doctests and the documentation build, and run fewer cases in
    /// randomised tests.
    #[arg(long)]
    quick: bool,
    /// Checks to run. Default: all.
    checks: Vec<Check>,
}

/// A check that `cargo xtask test` can run. Variants are listed in execution order, fastest first.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Check {
    /// Check that Cargo.lock is up to date.
    Lockfile,
    /// Check source formatting.
    Fmt,
    /// Check that each crate depends only on crates in lower layers, and that the broker state machine does
    /// no I/O.
    Layering,
    /// Check that there is no unsafe code outside `linkme` registrations.
    Unsafe,
    /// Check that the `corriere` crate does not exceed its maximum number of dependencies.
    CrateBudget,
    /// Check that Clippy reports no warnings for any target or feature set.
    Clippy,
    /// Run the unit tests, integration tests and examples.
    Tests,
    /// Use loom to check the broker's effect queue and the journal's write queue for concurrency bugs.
    Loom,
    /// Run the documentation tests.
    Doctests,
    /// Check that the API documentation builds without warnings.
    Docs,
}

impl Options {
    fn selected(&self) -> Vec<Check> {
        let is_selected = |check: &Check| match self.checks.as_slice() {
            [] => !(self.quick && matches!(check, Check::Loom | Check::Doctests | Check::Docs)),
            requested => requested.contains(check),
        };
        Check::value_variants().iter().copied().filter(is_selected).collect()
    }
}

/// Runs the selected checks, stopping at the first failure. Then prints the result and duration of each check
/// that ran.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let mut summary = Vec::new();
    let result = options.selected().into_iter().try_for_each(|check| {
        let value = check.to_possible_value().unwrap_or_default();
        let name = value.get_name();
        eprintln!("\n==> {name}");
        let start = Instant::now();
        let result = run_check(workspace, check, options.quick);
        let status = if result.is_ok() { "ok" } else { "FAILED" };
        summary.push(format!("{name:<14}{status:<8}{:>7.1} s", start.elapsed().as_secs_f64()));
        result.with_context(|| format!("check `{name}` failed"))
    });
    eprintln!("\n{}", summary.join("\n"));
    result
}

fn run_check(workspace: &Workspace, check: Check, quick: bool) -> Result<()> {
    match check {
        Check::Lockfile => workspace.cargo("tree --workspace --depth 0").ignore_stdout().run()?,
        Check::Fmt => workspace.cargo("fmt --all --check").run()?,
        Check::Layering => {
            dependencies::check_layers(workspace)?;
            source::check_sans_io(workspace)?;
        }
        Check::Unsafe => source::check_unsafe(workspace)?,
        Check::CrateBudget => dependencies::check_budget(workspace)?,
        Check::Clippy => {
            workspace
                .cargo(
                    "clippy --workspace --all-targets --features corriere-examples/protocols -- -D warnings",
                )
                .run()?;
            for features in [
                "",
                "--features embedded",
                "--features openwire",
                "--features embedded,oidc",
                "--features embedded,ldap",
            ] {
                let args = format!("clippy -p corriere --no-default-features {features} -- -D warnings");
                workspace.cargo(&args).run()?;
            }
        }
        Check::Tests if quick => {
            let slow = workspace.test_group_flags("slow")?;
            let fast = workspace.test_flags().filter(|flag| !slow.contains(flag));
            run_tests(
                workspace.cargo_test().args(["--lib", "--bins"]).args(fast).env(soak::CASES_VAR, "16"),
            )?;
        }
        Check::Tests => run_tests(workspace.cargo_test().arg("--tests"))?,
        Check::Loom => {
            workspace.cargo("test --manifest-path tests/loom/Cargo.toml --target-dir target/loom").run()?;
        }
        Check::Doctests => workspace.cargo_test().arg("--doc").run()?,
        Check::Docs => {
            workspace.cargo("doc --workspace --no-deps").env("RUSTDOCFLAGS", "-D warnings").run()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Check::{Clippy, Docs, Fmt, Tests};
    use super::*;

    fn selected(quick: bool, checks: &[Check]) -> Vec<Check> {
        Options { quick, checks: checks.to_vec() }.selected()
    }

    #[test]
    fn selected_checks_are_deduplicated_and_run_in_declaration_order() {
        assert_eq!(selected(false, &[]), Check::value_variants());
        assert_eq!(selected(false, &[Tests, Fmt, Tests]), [Fmt, Tests]);
    }

    #[test]
    fn quick_mode_skips_the_docs_check_unless_it_is_requested() {
        assert!(selected(true, &[]).contains(&Clippy));
        assert!(!selected(true, &[]).contains(&Docs));
        assert_eq!(selected(true, &[Docs]), [Docs]);
    }
}
