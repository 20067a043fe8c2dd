//! `cargo xtask release-check package`: rehearses the release of the last commit, and publishes
//! nothing.
//!
//! A clone is published to a stand-in for crates.io on 127.0.0.1. The documented commands then
//! install from there, as a user's would. Cargo gets a home directory of its own, which has the
//! stand-in's address and no token for crates.io.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

use crate::workspace::Workspace;
use crate::{first_release, readme};

/// The name of the stand-in in Cargo's configuration.
const REGISTRY: &str = "stand-in";

pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    let directory = workspace
        .metadata
        .target_directory
        .as_std_path()
        .join("rehearsal");
    let shell = workspace.shell.clone();
    shell.remove_path(&directory)?;
    let registry = StandIn::start(&shell)?;
    shell.write_file(
        directory.join("cargo-home/config.toml"),
        registry.cargo_configuration(),
    )?;
    shell.set_var("CARGO_HOME", directory.join("cargo-home"));
    shell.set_var("CARGO_TARGET_DIR", directory.join("target"));
    shell.set_var("CARGO_PROFILE_DEV_DEBUG", "false");

    let clone = directory.join("clone");
    cmd!(shell, "git clone --quiet . {clone}").run()?;
    shell.change_dir(&clone);
    let xtask = std::env::current_exe()?;
    if !first_release::is_done(workspace)? {
        cmd!(
            shell,
            "{xtask} prepare-release --repository https://example.com/corriere --contact a@example.com"
        )
        .run()?;
        cmd!(
            shell,
            "git -c user.name=xtask -c user.email=a@example.com commit --quiet --all --message release"
        )
        .run()?;
    }
    let tag = format!("v{}", workspace.facade()?.version);
    cmd!(shell, "git tag --force {tag}").run()?;
    publish(&shell, &xtask)?;

    let readme = shell.read_file("README.md")?;
    let server_chapter = shell.read_file("docs/broker/server.md")?;
    shell.change_dir(&directory);
    install_server(&shell, &server_chapter)?;
    check_new_project(workspace, &shell, &readme)?;
    let version = &workspace.facade()?.version;
    for (name, dependency) in [
        ("from-packages", format!(r#""{version}""#)),
        (
            "from-git",
            format!(r#"{{ git = "file://{}" }}"#, clone.display()),
        ),
    ] {
        let _directory = shell.push_dir(shell.create_dir(name)?);
        readme::write_project(&shell, &readme, &dependency)?;
        readme::run_project(&shell)?;
    }
    // The builds take several gigabytes, and a later rehearsal cannot reuse them.
    Ok(workspace.shell.remove_path(&directory)?)
}

/// Publishes the clone in the current directory, and checks how the task meets each refusal of the
/// stand-in.
fn publish(shell: &Shell, xtask: &Path) -> Result<()> {
    let expect = |is_success: bool, expected: &str| {
        let output = cmd!(shell, "{xtask} publish --registry {REGISTRY}")
            .ignore_status()
            .output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() == is_success && log.contains(expected),
            "`cargo xtask publish` should have reported {expected:?}, but ended with {}:\n{log}",
            output.status
        );
        Ok(())
    };
    // The stand-in stores one of the first crates, but answers with an error.
    expect(false, "status 502")?;
    expect(true, "for the registry's rate limit")?;

    let manifest = shell.read_file("Cargo.toml")?;
    shell.write_file(
        "Cargo.toml",
        manifest.replace(
            "\nrepository = \"https://",
            "\nrepository = \"https://other.",
        ),
    )?;
    expect(false, "is taken")
}

/// Runs the guide's command, and then the same with the newest dependencies that the manifests
/// allow.
fn install_server(shell: &Shell, chapter: &str) -> Result<()> {
    let documented = chapter
        .lines()
        .find_map(|line| line.strip_prefix("cargo install "));
    let documented = documented.context("docs/broker/server.md has no `cargo install` command")?;
    for arguments in [documented, &documented.replace("--locked", "")] {
        let arguments = arguments.split_whitespace();
        cmd!(
            shell,
            "cargo install {arguments...} --debug --force --root server"
        )
        .run()?;
        cmd!(shell, "server/bin/corriere --version").run()?;
    }
    Ok(())
}

/// Type-checks the README's program without a lock file. All features are enabled, so the check
/// fails if a package lacks a file that any feature includes.
fn check_new_project(workspace: &Workspace, shell: &Shell, readme: &str) -> Result<()> {
    let facade = workspace.facade()?;
    let features = Vec::from_iter(facade.features.keys());
    let dependency = format!(
        r#"{{ version = "{}", features = {features:?} }}"#,
        facade.version
    );
    let _directory = shell.push_dir(shell.create_dir("new-project")?);
    readme::write_project(shell, readme, &dependency)?;
    // The authors of providers depend on these two, which the facade does not export.
    cmd!(
        shell,
        "cargo add corriere-provider-kit corriere-conformance"
    )
    .run()?;
    Ok(cmd!(shell, "cargo check").run()?)
}

/// The process of `tests/package/registry.py`, which is stopped on drop.
struct StandIn {
    process: Child,
    url: String,
}

impl StandIn {
    fn start(shell: &Shell) -> Result<Self> {
        let mut command = Command::from(cmd!(shell, "python3 tests/package/registry.py"));
        let process = command
            .stdout(Stdio::piped())
            .spawn()
            .context("the stand-in registry needs Python 3")?;
        let mut registry = Self {
            process,
            url: String::new(),
        };
        let output = registry
            .process
            .stdout
            .take()
            .context("the output is not piped")?;
        registry.url = BufReader::new(output)
            .lines()
            .next()
            .context("the stand-in registry did not start")??;
        Ok(registry)
    }

    fn cargo_configuration(&self) -> String {
        let url = &self.url;
        format!(
            r#"[registries.{REGISTRY}]
index = "sparse+{url}/index/"
token = "none"

[source.crates-io]
replace-with = "{REGISTRY}"
"#
        )
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        // Both calls fail only if the process has already ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// docs.rs limits a build's time and memory, and `kafka` would compile librdkafka. That feature
    /// adds no public item.
    #[test]
    fn hosted_documentation_has_every_feature_except_kafka() {
        let workspace = Workspace::load().unwrap();
        let facade = workspace.facade().unwrap();
        let hosted = facade.metadata["docs"]["rs"]["features"]
            .as_array()
            .unwrap();
        let mut hosted = Vec::from_iter(hosted.iter().map(|feature| feature.as_str().unwrap()));
        hosted.extend(["default", "kafka"]);
        hosted.sort_unstable();
        assert_eq!(hosted, Vec::from_iter(facade.features.keys()));
    }
}
