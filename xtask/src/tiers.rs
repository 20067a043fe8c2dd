//! The two tiers of tests. Each test binary belongs to exactly one, so CI compiles it once.
//! `test-extended` also repeats the basic tier with its full counts.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use cargo_metadata::{Package, Target};
use xshell::Cmd;

use crate::workspace::{Workspace, report_violations};

/// The only package with tests in both tiers. Its test binaries with required features are in the
/// extended tier.
const INTEGRATION_TESTS: &str = "corriere-tests";

/// The packages and features of `cargo xtask test-framework`, which runs a part of each tier.
pub(crate) const FRAMEWORK_PACKAGES: &[&str] = &[
    "--package=corriere-config",
    "--package=corriere-container",
    "--package=corriere-macros",
    "--package=corriere-sql",
    "--package=corriere-templates",
    "--package=corriere-tests",
    "--features=corriere-tests/extended",
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Tier {
    /// What a plain `cargo test` runs: the workspace's `default-members`, without the features that
    /// are slow to compile.
    Basic,
    /// All other tests, with all features.
    Extended,
}

impl Tier {
    pub(crate) const ALL: [Self; 2] = [Self::Basic, Self::Extended];

    /// Builds the `cargo test` command for the unit and integration tests of this tier.
    pub(crate) fn cargo_test(self, workspace: &Workspace) -> Cmd<'_> {
        workspace
            .cargo("test --no-fail-fast")
            .args(self.package_flags(workspace))
            .args(self.target_flags(workspace))
    }

    fn of(workspace: &Workspace, package: &Package, target: &Target) -> Self {
        if is_default_member(workspace, package) && target.required_features.is_empty() {
            Self::Basic
        } else {
            Self::Extended
        }
    }

    fn package_flags(self, workspace: &Workspace) -> Vec<String> {
        if self == Self::Basic {
            return Vec::new();
        }
        let mut flags = vec!["--workspace".to_owned(), "--all-features".to_owned()];
        for package in &workspace.metadata.packages {
            if is_default_member(workspace, package) && package.name.as_str() != INTEGRATION_TESTS {
                flags.push(format!("--exclude={}", package.name));
            }
        }
        flags
    }

    fn target_flags(self, workspace: &Workspace) -> BTreeSet<String> {
        let mut flags = BTreeSet::new();
        for package in &workspace.metadata.packages {
            for target in &package.targets {
                if target.test && Self::of(workspace, package, target) == self {
                    flags.insert(target_flag(target));
                }
            }
        }
        flags
    }
}

fn is_default_member(workspace: &Workspace, package: &Package) -> bool {
    workspace
        .metadata
        .workspace_default_members
        .contains(&package.id)
}

fn target_flag(target: &Target) -> String {
    let name = &target.name;
    if target.is_test() {
        format!("--test={name}")
    } else if target.is_bin() {
        format!("--bin={name}")
    } else if target.is_example() {
        format!("--example={name}")
    } else {
        "--lib".to_owned()
    }
}

/// Checks that each third-party crate has the same features in both tiers and in `test-framework`
/// as in the whole workspace. Also checks that `test-framework` does not compile librdkafka.
pub(crate) fn check_shared_build(workspace: &Workspace) -> Result<()> {
    let tree = || {
        workspace
            .cargo("tree --prefix none")
            .args(["--format", "{p}: {f}"])
    };
    let whole = tree().args(["--workspace", "--all-features"]).read()?;
    let framework = tree().args(FRAMEWORK_PACKAGES).read()?;
    ensure!(
        !framework.contains("rdkafka"),
        "`test-framework` must not depend on rdkafka"
    );

    let mut violations = differing_features(&framework, &whole);
    for tier in Tier::ALL {
        violations.extend(differing_features(
            &tree().args(tier.package_flags(workspace)).read()?,
            &whole,
        ));
    }
    report_violations(
        "enable these features in tests/workspace-hack/Cargo.toml",
        &violations,
    )
}

/// Returns the lines of `whole` for the third-party crates that have other features in `tier`.
fn differing_features(tier: &str, whole: &str) -> Vec<String> {
    fn parse(tree: &str) -> BTreeSet<(&str, &str)> {
        let third_party = tree.lines().filter(|line| !line.starts_with("corriere"));
        third_party
            .filter_map(|line| line.trim_end_matches(" (*)").split_once(": "))
            .collect()
    }
    let whole = parse(whole);
    let differing: Vec<_> = parse(tier)
        .difference(&whole)
        .map(|(name, _)| *name)
        .collect();
    let wanted = whole.iter().filter(|(name, _)| differing.contains(name));
    wanted
        .map(|(name, features)| format!("{name}: {features}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_test_target_is_selected_by_exactly_one_tier() {
        let workspace = Workspace::load().unwrap();
        let extended = Tier::Extended.package_flags(&workspace);
        for package in &workspace.metadata.packages {
            for target in package.targets.iter().filter(|target| target.test) {
                let selects =
                    |tier: Tier| tier.target_flags(&workspace).contains(&target_flag(target));
                let is_basic = is_default_member(&workspace, package) && selects(Tier::Basic);
                let is_extended = !extended.contains(&format!("--exclude={}", package.name))
                    && selects(Tier::Extended);
                assert_ne!(
                    is_basic, is_extended,
                    "`{}` of `{}`",
                    target.name, package.name
                );
            }
        }
    }

    #[test]
    fn dependency_with_other_features_than_in_the_workspace_is_reported() {
        let tier = "corriere v1: a\nbytes v1: std (*)\ntokio v1: rt\n";
        let whole = "corriere v1: a,b\nbytes v1: std\ntokio v1: fs,rt\nsqlx v1: any\n";
        assert_eq!(differing_features(tier, whole), ["tokio v1: fs,rt"]);
    }
}
