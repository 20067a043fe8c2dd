//! Development tasks, run as `cargo xtask <COMMAND>`.

mod api;
mod book;
mod checks;
mod cycles;
mod deny;
mod dependencies;
mod dist;
mod first_release;
mod framework;
mod interop;
mod modules;
mod package;
mod platforms;
mod programs;
mod publish;
mod readme;
mod release;
mod slow;
mod soak;
mod source;
mod tiers;
mod width;
mod workspace;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::workspace::Workspace;

/// Development tasks for Corriere.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Test the container, and the outbox, sagas and the console on SQLite and PostgreSQL. Needs a
    /// C compiler, PostgreSQL and psycopg2, but does not compile librdkafka.
    TestFramework(framework::Options),
    /// Run what `cargo test` leaves out: the full counts of its costly tests, the tests of the
    /// optional features and the server, the stress tests and the doctests. Also needs C and C++
    /// compilers, `cmake` and OpenSSL.
    TestExtended(checks::ExtendedOptions),
    /// Check formatting, layering, dependencies, Clippy's lints and the API documentation.
    Lint(checks::LintOptions),
    /// Install Java, ActiveMQ, Spring and an SMTP server, then run the tests that need them.
    Interop(interop::Options),
    /// Check the licences, sources and security advisories of the dependencies. `interop` does this
    /// too.
    Deny,
    /// Build the user guide and check the links in the documentation. `interop` does this too.
    Book(book::Options),
    /// Build the server, and package it as an archive and a Debian package.
    Dist(dist::Options),
    /// Run what CI leaves out, and a release must pass. Name parts to run only those.
    ReleaseCheck(release::Options),
    /// Before the first release, fill in the repository's address and a contact.
    PrepareRelease(first_release::Options),
    /// Upload the crates that the registry lacks. After an interruption, run it again.
    Publish(publish::Options),
    /// Run the randomized tests with many seeds, and then a long chaos test.
    Soak(soak::Options),
    /// Install ActiveMQ and the other systems to compare against, then run the benchmarks.
    #[command(disable_help_flag = true)]
    Bench {
        /// Arguments passed to the benchmark runner.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
}

fn main() -> ExitCode {
    if let Err(error) = run(Task::parse()) {
        eprintln!("xtask: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(task: Task) -> Result<()> {
    let workspace = Workspace::load()?;
    if matches!(
        task,
        Task::TestExtended(_)
            | Task::Lint(_)
            | Task::Interop(_)
            | Task::ReleaseCheck(_)
            | Task::Soak(_)
            | Task::Bench { .. }
    ) {
        interop::install_build_tools(&workspace.shell)?;
    }

    match task {
        Task::TestFramework(options) => framework::run(&workspace, &options),
        Task::TestExtended(options) => checks::test_extended(&workspace, &options),
        Task::Lint(options) => checks::lint(&workspace, &options),
        Task::Interop(options) => interop::run(&workspace, &options),
        Task::Deny => deny::run(&workspace),
        Task::Book(options) => book::run(&workspace, &options),
        Task::Dist(options) => dist::run(&workspace, &options),
        Task::ReleaseCheck(options) => release::run(&workspace, &options),
        Task::PrepareRelease(options) => first_release::run(&workspace, &options),
        Task::Publish(options) => publish::run(&workspace, &options),
        Task::Soak(options) => soak::run(&workspace, &options),
        Task::Bench { args } => bench(&workspace, &args),
    }
}

fn bench(workspace: &Workspace, args: &[String]) -> Result<()> {
    // The first two workloads need no peer.
    match args.first().map(String::as_str) {
        Some("converters") => {}
        Some("instructions") => interop::install_valgrind(&workspace.shell)?,
        _ => interop::install_for_benchmarks(workspace)?,
    }
    workspace
        .cargo("build --release -p corriere-benches -p corriere-server")
        .run()?;
    let runner = workspace
        .metadata
        .target_directory
        .join("release/corriere-bench");
    Ok(workspace.shell.cmd(runner).args(args).run()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bench_command_forwards_all_arguments_to_the_benchmark_runner() {
        let task = Task::try_parse_from(["xtask", "bench", "--help", "--only", "p1"]).unwrap();
        assert!(matches!(task, Task::Bench { args } if args == ["--help", "--only", "p1"]));
    }

    #[test]
    fn error_for_a_misspelled_check_name_suggests_the_correct_name() {
        let error = Task::try_parse_from(["xtask", "lint", "clipy"])
            .unwrap_err()
            .to_string();
        assert!(error.contains("'clippy'"), "{error}");
    }
}
