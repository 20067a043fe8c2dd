//! Type checks for other operating systems. They need the target's standard library, but no linker or C compiler.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use xshell::cmd;

use crate::programs::install_from_conda_forge;
use crate::workspace::Workspace;

pub(crate) const WINDOWS: &str = "x86_64-pc-windows-msvc";
pub(crate) const MACOS: &str = "aarch64-apple-darwin";

/// Runs Clippy on the default features, `activemq` and the test kit for `target`.
pub(crate) fn check(workspace: &Workspace, target: &str) -> Result<()> {
    let sysroot = install_standard_library(workspace, target)
        .with_context(|| format!("cannot install Rust's standard library for {target}"))?;
    let mut clippy = workspace
        .cargo(&format!("clippy -p corriere --features testing,activemq --target {target} -- -D warnings"));
    if let Some(sysroot) = sysroot {
        // Unlike `RUSTFLAGS`, this variable allows spaces in the path.
        clippy = clippy.env("CARGO_ENCODED_RUSTFLAGS", format!("--sysroot={}", sysroot.display()));
    }
    Ok(clippy.run()?)
}

/// Installs the library with rustup, or else from conda-forge. Returns its sysroot if that is not the compiler's own.
fn install_standard_library(workspace: &Workspace, target: &str) -> Result<Option<PathBuf>> {
    let shell = &workspace.shell;
    let directory = cmd!(shell, "rustc --print target-libdir --target {target}").read()?;
    if Path::new(&directory).is_dir() || cmd!(shell, "rustup target add {target}").run().is_ok() {
        return Ok(None);
    }
    let rustc = cmd!(shell, "rustc --version").read()?;
    let version = rustc.split_whitespace().nth(1).context("`rustc --version` printed no version")?;
    let package = format!("rust-std-{target}");
    install_from_conda_forge(workspace, &format!("{package}-{version}"), &format!("{package}={version}"))
        .map(Some)
}
