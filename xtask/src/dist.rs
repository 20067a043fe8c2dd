//! `cargo xtask dist`: packages the server. Also tests the packages and the other deployment files.

use std::path::PathBuf;

use anyhow::{Context, Result};
use xshell::cmd;

use crate::programs::{find_or_install, install_from_conda_forge};
use crate::workspace::Workspace;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Package this `corriere` binary instead of building one with the `dist` profile.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Directory for the packages. Default: `target/packages`.
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Compress as little as possible.
    #[arg(long)]
    fast: bool,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let (shell, target) = (
        &workspace.shell,
        workspace.metadata.target_directory.as_std_path(),
    );
    // The shell runs in the workspace root, but the arguments are relative to the current
    // directory.
    let binary = match &options.binary {
        Some(path) => std::path::absolute(path)?,
        None => {
            workspace
                .cargo("build --profile dist -p corriere-server")
                .run()?;
            target.join("dist/corriere")
        }
    };
    let output = match &options.output {
        Some(path) => std::path::absolute(path)?,
        None => target.join("packages"),
    };
    let mut script = cmd!(
        shell,
        "bash broker/server/deploy/package.sh {binary} {output}"
    );
    if options.fast {
        script = script.arg("--fast");
    }
    script.run().context("cannot package the server")
}

/// Lints the Compose file and the workflows, and tests packages of the server that `cargo test` has
/// built.
pub(crate) fn test(workspace: &Workspace) -> Result<()> {
    let (shell, target) = (
        &workspace.shell,
        workspace.metadata.target_directory.as_std_path(),
    );
    let compose = find_or_install(workspace, "docker-compose", "docker-compose")?;
    cmd!(
        shell,
        "{compose} --file broker/server/deploy/compose/compose.yaml config --quiet"
    )
    .run()?;
    let actionlint = find_or_install(workspace, "actionlint", "actionlint=1.7")?;
    cmd!(shell, "{actionlint}").run()?;

    let packages = target.join("test-packages");
    shell.remove_path(&packages)?;
    let binary = Some(target.join("debug/corriere"));
    run(
        workspace,
        &Options {
            binary,
            output: Some(packages.clone()),
            fast: true,
        },
    )?;
    let is_root = cmd!(shell, "id -u").read()? == "0";
    let bash = if is_root {
        cmd!(shell, "bash")
    } else {
        cmd!(shell, "sudo bash")
    };
    bash.arg("tests/package/sandbox.sh")
        .arg(&packages)
        .run()
        .context("the package test failed")
}

/// Installs the Helm chart on a Kubernetes API server, and runs its pods in network namespaces.
pub(crate) fn test_chart(workspace: &Workspace) -> Result<()> {
    let (shell, target) = (
        &workspace.shell,
        workspace.metadata.target_directory.as_std_path(),
    );
    let mut path = std::env::var("PATH")?;
    for (name, package) in [
        ("etcd", "etcd"),
        ("helm", "kubernetes-helm=4"),
        ("kubectl", "kubernetes-client=1.34"),
        ("kube-apiserver", "kubernetes-server=1.34"),
    ] {
        path = format!(
            "{}/bin:{path}",
            install_from_conda_forge(workspace, name, package)?.display()
        );
    }

    // This builds the server with the same features as the other tests, and so reuses their build.
    workspace
        .cargo_test()
        .args(["--test=cli", "--no-run"])
        .run()?;
    let is_root = cmd!(shell, "id -u").read()? == "0";
    let env = if is_root {
        cmd!(shell, "env")
    } else {
        cmd!(shell, "sudo env")
    };
    let isolated = env.arg(format!("PATH={path}")).args([
        "unshare",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
    ]);
    let script = isolated
        .args(["python3", "tests/chart/check.py"])
        .arg(target.join("debug/corriere"));
    script.run().context("the test of the Helm chart failed")
}
