//! The two tiers of tests. Each test binary belongs to exactly one, so CI compiles and runs it once.

use std::collections::BTreeSet;

use anyhow::Result;
use cargo_metadata::{Package, Target};
use xshell::Cmd;

use crate::workspace::{Workspace, report_violations};

/// The packages of the basic tier. A package whose unit tests depend on its optional features does not belong here.
/// Nor does the broker, whose few unit tests compile it a second time. Its rules are tested in `tests/broker`.
const BASIC_PACKAGES: &[&str] = &[
    "corriere-core",
    "corriere-store",
    "corriere-journal",
    "corriere-config",
    "corriere-examples",
    INTEGRATION_TESTS,
];

/// The only package with tests in both tiers. Its test binaries with required features are in the extended tier.
const INTEGRATION_TESTS: &str = "corriere-tests";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Tier {
    /// The framework, the broker, the journal and the examples, without the features that are slow to compile.
    Basic,
    /// All other tests, with all features.
    Extended,
}

impl Tier {
    pub(crate) const ALL: [Self; 2] = [Self::Basic, Self::Extended];

    /// Builds the `cargo test` command for the unit and integration tests of this tier.
    pub(crate) fn cargo_test(self, workspace: &Workspace) -> Cmd<'_> {
        workspace.cargo("test --no-fail-fast").args(self.package_flags()).args(self.target_flags(workspace))
    }

    fn of(package: &Package, target: &Target) -> Self {
        if BASIC_PACKAGES.contains(&package.name.as_str()) && target.required_features.is_empty() {
            Self::Basic
        } else {
            Self::Extended
        }
    }

    fn package_flags(self) -> Vec<String> {
        let mut flags = Vec::new();
        match self {
            Self::Basic => {
                flags.push("--no-default-features".to_owned());
                flags.push("--features=corriere-examples/testing".to_owned());
                flags.extend(BASIC_PACKAGES.iter().map(|name| format!("--package={name}")));
            }
            Self::Extended => {
                flags.push("--workspace".to_owned());
                let excluded = BASIC_PACKAGES.iter().filter(|name| **name != INTEGRATION_TESTS);
                flags.extend(excluded.map(|name| format!("--exclude={name}")));
            }
        }
        flags
    }

    fn target_flags(self, workspace: &Workspace) -> BTreeSet<String> {
        let mut flags = BTreeSet::new();
        for package in &workspace.metadata.packages {
            for target in &package.targets {
                if target.test && Self::of(package, target) == self {
                    flags.insert(target_flag(target));
                }
            }
        }
        flags
    }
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

/// Checks that each third-party crate has the same features in both tiers as in the whole workspace.
pub(crate) fn check_shared_build(workspace: &Workspace) -> Result<()> {
    let tree = || workspace.cargo("tree --prefix none").args(["--format", "{p}: {f}"]);
    let whole = tree().arg("--workspace").read()?;
    let mut violations = Vec::new();
    for tier in Tier::ALL {
        violations.extend(differing_features(&tree().args(tier.package_flags()).read()?, &whole));
    }
    report_violations("enable these features in tests/workspace-hack/Cargo.toml", &violations)
}

/// Returns the lines of `whole` for the third-party crates that have other features in `tier`.
fn differing_features(tier: &str, whole: &str) -> Vec<String> {
    fn parse(tree: &str) -> BTreeSet<(&str, &str)> {
        let third_party = tree.lines().filter(|line| !line.starts_with("corriere"));
        third_party.filter_map(|line| line.trim_end_matches(" (*)").split_once(": ")).collect()
    }
    let whole = parse(whole);
    let differing: Vec<_> = parse(tier).difference(&whole).map(|(name, _)| *name).collect();
    let wanted = whole.iter().filter(|(name, _)| differing.contains(name));
    wanted.map(|(name, features)| format!("{name}: {features}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_test_target_is_selected_by_exactly_one_tier() {
        let workspace = Workspace::load().unwrap();
        let (basic, extended) = (Tier::Basic.package_flags(), Tier::Extended.package_flags());
        for package in &workspace.metadata.packages {
            for target in package.targets.iter().filter(|target| target.test) {
                let selects = |tier: Tier| tier.target_flags(&workspace).contains(&target_flag(target));
                let is_basic = basic.contains(&format!("--package={}", package.name)) && selects(Tier::Basic);
                let is_extended =
                    !extended.contains(&format!("--exclude={}", package.name)) && selects(Tier::Extended);
                assert_ne!(is_basic, is_extended, "`{}` of `{}`", target.name, package.name);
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
