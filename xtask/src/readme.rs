//! Turns the README's first program into a project, as a reader would.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

/// The name of the project's package and of its program.
pub(crate) const PROJECT: &str = "shop";

/// Writes the project into the current directory of `shell`. `dependency` is the value of
/// `corriere` in its manifest.
pub(crate) fn write_project(shell: &Shell, readme: &str, dependency: &str) -> Result<()> {
    let manifest = format!(
        r#"[package]
name = "{PROJECT}"
edition = "2024"

[workspace]

[dependencies]
corriere = {dependency}
serde = {{ version = "1", features = ["derive"] }}

[profile.dev]
debug = false
"#
    );
    shell.write_file("Cargo.toml", manifest)?;
    let program = readme
        .split("```")
        .find_map(|block| block.strip_prefix("rust,no_run\n"))
        .context("README.md has no `rust,no_run` block")?;
    Ok(shell.write_file("src/main.rs", program)?)
}

/// Builds the project in the current directory of `shell`, and runs it until it confirms its order.
pub(crate) fn run_project(shell: &Shell) -> Result<()> {
    cmd!(shell, "cargo build").run()?;
    let mut program = Command::from(cmd!(shell, "timeout 60 cargo run --quiet"))
        .stdout(Stdio::piped())
        .spawn()?;
    let output = BufReader::new(program.stdout.take().context("no standard output")?);
    let mut lines = output.lines().map_while(Result::ok);
    let is_confirmed = lines.any(|line| line == "order 4711 is confirmed");
    ensure!(
        is_confirmed,
        "the README's program did not confirm its order"
    );

    // `timeout` passes SIGTERM on, whereas SIGKILL would leave the program running.
    let id = program.id().to_string();
    cmd!(shell, "sh -c 'kill $0' {id}").run()?;
    let status = program.wait()?;
    ensure!(status.success(), "the README's program ended with {status}");
    Ok(())
}
