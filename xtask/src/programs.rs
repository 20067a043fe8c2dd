//! Finds and installs external programs.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use xshell::{Cmd, Shell, cmd};

use crate::workspace::Workspace;

/// The directory whose `package.json` pins the Node.js packages that the interop tests need.
pub(crate) const NODE_DIRECTORY: &str = "tests/interop/node";

/// Returns the path of `program`. If it is not on the `PATH`, installs `package` from conda-forge.
pub(crate) fn find_or_install(
    workspace: &Workspace,
    program: &str,
    package: &str,
) -> Result<PathBuf> {
    if succeeds(&workspace.shell.cmd(program).arg("--version")) {
        return Ok(PathBuf::from(program));
    }
    let directory = install_from_conda_forge(workspace, program, package).with_context(|| {
        format!("cannot install {program}; install it yourself and put it on the PATH")
    })?;
    Ok(directory.join("bin").join(program))
}

/// Installs `package` in the subdirectory `name` of the target directory, unless an earlier run has
/// done so.
pub(crate) fn install_from_conda_forge(
    workspace: &Workspace,
    name: &str,
    package: &str,
) -> Result<PathBuf> {
    let (shell, directory) = (
        &workspace.shell,
        workspace.metadata.target_directory.join(name),
    );
    // The scripts of a conda environment contain its path, so a moved or incomplete one is created
    // again.
    let marker = directory.join("installed-at");
    if shell
        .read_file(&marker)
        .is_ok_and(|path| path == directory.as_str())
    {
        return Ok(directory.into());
    }

    ensure!(
        succeeds(&cmd!(shell, "micromamba --version")),
        "installing `{package}` requires micromamba; get it from \
         https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
    );
    shell.remove_path(&directory)?;
    cmd!(
        shell,
        "micromamba create --yes --quiet --prefix {directory} --channel conda-forge {package}"
    )
    .run()?;
    shell.write_file(marker, directory.as_str())?;
    Ok(directory.into())
}

pub(crate) fn install_node_packages(shell: &Shell) -> Result<()> {
    let _directory = shell.push_dir(NODE_DIRECTORY);
    cmd!(
        shell,
        "npm install --ignore-scripts --no-audit --no-fund --no-package-lock"
    )
    .run()
    .with_context(|| format!("cannot install the packages listed in {NODE_DIRECTORY}/package.json"))
}

pub(crate) fn succeeds(command: &Cmd<'_>) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}
