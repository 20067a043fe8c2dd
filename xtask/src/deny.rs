//! `cargo xtask deny`: checks the dependencies against `deny.toml` with `cargo-deny`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use xshell::cmd;

use crate::programs::{install_from_conda_forge, succeeds};
use crate::workspace::Workspace;

const PACKAGE: &str = "cargo-deny=0.19";
/// The repository from which `cargo-deny` fetches the advisories.
const ADVISORY_DATABASE: &str = "https://github.com/RustSec/advisory-db";

pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    let shell = &workspace.shell;
    let deny = if succeeds(&cmd!(shell, "cargo-deny --version")) {
        PathBuf::from("cargo-deny")
    } else {
        install_from_conda_forge(workspace, "cargo-deny", PACKAGE)
            .context("cannot install cargo-deny; run `cargo install --locked cargo-deny`")?
            .join("bin/cargo-deny")
    };

    // Without `--workspace`, only the root package is checked, which leaves out the server.
    cmd!(
        shell,
        "{deny} --workspace --locked check --hide-inclusion-graph licenses sources"
    )
    .run()
    .context("a dependency has a licence or a source that deny.toml does not allow")?;

    // A firewall that drops packets would make the fetch hang.
    let probe = cmd!(shell, "timeout 10 git ls-remote {ADVISORY_DATABASE} HEAD")
        .env("GIT_TERMINAL_PROMPT", "0");
    if !succeeds(&probe) {
        eprintln!("xtask: security advisories were NOT checked: cannot reach {ADVISORY_DATABASE}");
        return Ok(());
    }
    cmd!(shell, "{deny} --workspace --locked check advisories")
        .run()
        .context("a dependency has a security advisory")
}
