//! Checks for other platforms, from a Linux machine.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use xshell::{Cmd, cmd};

use crate::programs::install_from_conda_forge;
use crate::workspace::Workspace;
use crate::{interop, readme};

/// The targets that are type-checked, which needs their standard library, but no linker or C
/// compiler.
const CHECKED_TARGETS: [&str; 3] = [
    "aarch64-apple-darwin",
    "aarch64-unknown-linux-gnu",
    "x86_64-pc-windows-msvc",
];
/// The Windows target for which Debian has a linker.
const WINE_TARGET: &str = "x86_64-pc-windows-gnu";

/// Runs Clippy on the default features, `activemq` and the test kit for each of
/// [`CHECKED_TARGETS`].
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    for target in CHECKED_TARGETS {
        let clippy = format!(
            "clippy -p corriere --features testing,activemq --target {target} -- -D warnings"
        );
        with_standard_library(workspace, target, workspace.cargo(&clippy))?.run()?;
    }
    Ok(())
}

/// Writes the README's program into a new project, and lets `tests/wine/run.sh` build and run it.
pub(crate) fn run_under_wine(workspace: &Workspace) -> Result<()> {
    let shell = &workspace.shell;
    interop::install_wine(shell)?;
    let directory = workspace.metadata.target_directory.join("wine");
    let project = shell.clone();
    project.change_dir(shell.create_dir(directory.join(readme::PROJECT))?);
    let dependency = format!("{{ path = {:?} }}", workspace.metadata.workspace_root);
    readme::write_project(&project, &shell.read_file("README.md")?, &dependency)?;
    let script = cmd!(shell, "bash tests/wine/run.sh {directory}");
    with_standard_library(workspace, WINE_TARGET, script)?
        .run()
        .context("a program failed under Wine")
}

/// Installs the standard library of `target` if it is missing, and lets the builds of `command`
/// find it.
fn with_standard_library<'a>(
    workspace: &Workspace,
    target: &str,
    command: Cmd<'a>,
) -> Result<Cmd<'a>> {
    let sysroot = install_standard_library(workspace, target)
        .with_context(|| format!("cannot install Rust's standard library for {target}"))?;
    Ok(match sysroot {
        // Unlike `RUSTFLAGS`, this variable allows spaces in the path.
        Some(sysroot) => command.env(
            "CARGO_ENCODED_RUSTFLAGS",
            format!("--sysroot={}", sysroot.display()),
        ),
        None => command,
    })
}

/// Installs the library with rustup, or else from conda-forge. Returns its sysroot if that is not
/// the compiler's own.
fn install_standard_library(workspace: &Workspace, target: &str) -> Result<Option<PathBuf>> {
    let shell = &workspace.shell;
    let directory = cmd!(shell, "rustc --print target-libdir --target {target}").read()?;
    if Path::new(&directory).is_dir() || cmd!(shell, "rustup target add {target}").run().is_ok() {
        return Ok(None);
    }
    let rustc = cmd!(shell, "rustc --version").read()?;
    let version = rustc
        .split_whitespace()
        .nth(1)
        .context("`rustc --version` printed no version")?;
    let package = format!("rust-std-{target}");
    install_from_conda_forge(
        workspace,
        &format!("{package}-{version}"),
        &format!("{package}={version}"),
    )
    .map(Some)
}
