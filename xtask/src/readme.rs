//! Turns the README's first program into a project, as a reader would.

use anyhow::{Context, Result};
use xshell::Shell;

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
    shell.write_file("src/main.rs", first_block(readme, "rust,no_run\n")?)?;
    Ok(shell.write_file("config.toml", first_block(readme, "toml\n")?)?)
}

fn first_block<'a>(readme: &'a str, info_line: &str) -> Result<&'a str> {
    let block = readme
        .split("```")
        .find_map(|block| block.strip_prefix(info_line));
    block.with_context(|| format!("README.md has no `{}` block", info_line.trim()))
}
