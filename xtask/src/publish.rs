//! `cargo xtask publish`: uploads the crates to a registry.
//!
//! `cargo publish --workspace` stops at the registry's rate limit, and then refuses to continue,
//! because some of the crates exist. This task uploads one crate at a time instead. It keeps no
//! state: the registry says what is missing.

use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use cargo_metadata::{Dependency, DependencyKind, Package};
use xshell::cmd;

use crate::workspace::Workspace;

/// How long crates.io makes a new crate wait after the first five. It applies if a refusal names no
/// time.
const NEW_CRATE_INTERVAL: Duration = Duration::from_mins(10);
/// How often the registry may refuse one crate because of its rate limit.
const MAX_REFUSALS: u32 = 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The name of the registry in Cargo's configuration.
    #[arg(long, default_value = "crates-io")]
    registry: String,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let registry = options.registry.as_str();
    // The registry knows only versions. The tag keeps a resumed run from adding the crates of
    // another commit.
    let tag = format!("v{}", workspace.facade()?.version);
    let tags = cmd!(workspace.shell, "git tag --points-at HEAD").read()?;
    ensure!(
        tags.lines().any(|line| line == tag),
        "the current commit does not have the tag `{tag}`"
    );

    // All names are checked first, because the uploads take hours and cannot be undone.
    let mut missing = Vec::new();
    for package in in_dependency_order(workspace.published_packages())? {
        if !is_uploaded(workspace, package, registry)? {
            missing.push(package);
        }
    }

    for (index, package) in missing.iter().enumerate() {
        eprintln!(
            "\n==> {} ({} of {})",
            package.name,
            index + 1,
            missing.len()
        );
        upload(workspace, package, registry).with_context(|| {
            format!(
                "cannot publish `{}`; run this task again to continue",
                package.name
            )
        })?;
    }
    eprintln!("All crates are published.");
    Ok(())
}

/// Sorts `packages` so that each comes after those that the registry requires for it.
fn in_dependency_order(mut packages: Vec<&Package>) -> Result<Vec<&Package>> {
    let mut ordered = Vec::new();
    while !packages.is_empty() {
        let is_waiting = |dependency: &Dependency| {
            is_in_package(dependency)
                && packages
                    .iter()
                    .any(|package| *package.name == dependency.name)
        };
        let Some(next) = packages
            .iter()
            .position(|package| !package.dependencies.iter().any(is_waiting))
        else {
            let names = Vec::from_iter(packages.iter().map(|package| package.name.as_str()));
            bail!(
                "there is a dependency cycle among {names:?}; remove the version from a dev-dependency"
            );
        };
        ordered.push(packages.remove(next));
    }
    Ok(ordered)
}

/// Returns whether Cargo keeps `dependency` in the packaged manifest. It removes dev-dependencies
/// without a version.
fn is_in_package(dependency: &Dependency) -> bool {
    dependency.kind != DependencyKind::Development || !dependency.req.comparators.is_empty()
}

/// Returns whether the registry has this version of `package`. Fails if another project has the
/// name.
fn is_uploaded(workspace: &Workspace, package: &Package, registry: &str) -> Result<bool> {
    let name = &package.name;
    let repository = package.repository.as_deref().with_context(|| {
        format!("`{name}` has no `repository`; run `cargo xtask prepare-release`, and commit its changes")
    })?;
    let Some(newest) = describe(workspace, name, registry)? else {
        return Ok(false);
    };
    ensure!(
        newest
            .lines()
            .any(|line| line.strip_prefix("repository: ") == Some(repository)),
        "the name `{name}` is taken by a crate whose repository is not {repository}:\n{newest}"
    );
    Ok(describe(workspace, &format!("{name}@{}", package.version), registry)?.is_some())
}

/// Returns what `cargo info` prints about the crate `spec`, or `None` if the registry has no such
/// crate.
fn describe(workspace: &Workspace, spec: &str, registry: &str) -> Result<Option<String>> {
    let info = workspace
        .cargo("info --color never --registry")
        .args([registry, spec]);
    let output = info.quiet().ignore_status().output()?;
    if output.status.success() {
        return Ok(Some(String::from_utf8(output.stdout)?));
    }
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        error.contains("could not find `"),
        "cannot look up `{spec}`:\n{error}"
    );
    Ok(None)
}

/// Uploads `package`, and waits for the registry's rate limit if necessary. Cargo waits until the
/// index lists it.
fn upload(workspace: &Workspace, package: &Package, registry: &str) -> Result<()> {
    // `release-check package` builds the packages. Cargo's own verification would repeat that at
    // each attempt.
    let publish = workspace.cargo("publish --no-verify --color never");
    let publish = publish
        .args(["--registry", registry, "--package", &package.name])
        .ignore_status();
    for refusals in 0..MAX_REFUSALS {
        let output = publish.output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        eprint!("{log}");
        if output.status.success() {
            return Ok(());
        }
        let Some(wait) = rate_limit_wait(&log, SystemTime::now()) else {
            bail!("`cargo publish` failed with {}", output.status);
        };
        // The margin grows, in case this machine's clock is ahead of the registry's.
        let wait = wait + Duration::from_secs(1 << refusals);
        eprintln!(
            "Waiting {} s for the registry's rate limit.",
            wait.as_secs()
        );
        thread::sleep(wait);
    }
    bail!("the registry's rate limit refused it {MAX_REFUSALS} times")
}

/// Returns how long the registry asks to wait, or `None` if Cargo's output `log` does not report a
/// rate limit.
fn rate_limit_wait(log: &str, now: SystemTime) -> Option<Duration> {
    let (_, refusal) = log.split_once("status 429")?;
    let Some(time) = retry_time(refusal) else {
        return Some(NEW_CRATE_INTERVAL);
    };
    Some(time.duration_since(now).unwrap_or_default())
}

fn retry_time(refusal: &str) -> Option<SystemTime> {
    let (_, rest) = refusal.split_once("try again after ")?;
    httpdate::parse_http_date(rest.split_inclusive(" GMT").next()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crates_can_be_ordered_and_the_server_follows_the_facade() {
        let workspace = Workspace::load().unwrap();
        let ordered = in_dependency_order(workspace.published_packages()).unwrap();
        let position = |name: &str| {
            ordered
                .iter()
                .position(|package| *package.name == name)
                .unwrap()
        };
        assert!(position("corriere-core") < position("corriere"));
        assert!(position("corriere") < position("corriere-server"));
    }

    #[test]
    fn rate_limit_is_waited_out_and_other_errors_are_not() {
        let now = httpdate::parse_http_date("Thu, 12 Dec 2024 14:20:00 GMT").unwrap();
        let wait = |error| {
            rate_limit_wait(
                &format!("the remote server responded with an error {error}"),
                now,
            )
        };
        // The first text is that of crates.io.
        let refusal = "(status 429 Too Many Requests): You have published too many new crates in a short period of \
                       time. Please try again after Thu, 12 Dec 2024 14:24:53 GMT or email help@crates.io";
        assert_eq!(wait(refusal), Some(Duration::from_secs(293)));
        assert_eq!(
            wait("(status 429 Too Many Requests): Slow down"),
            Some(NEW_CRATE_INTERVAL)
        );
        assert_eq!(wait("(status 403 Forbidden): authentication failed"), None);
    }
}
