//! Checks that the workspace crates respect their layering (see `docs/architecture.md`) and that the number
//! of dependencies stays within a limit.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use cargo_metadata::{DependencyKind, Package};

use crate::workspace::{Workspace, report_violations};

/// Maximum number of crates in a default build of `corriere`, including build dependencies.
const MAX_CRATES: usize = 100;

const CORE: &str = "corriere-core";
const STORE: &str = "corriere-store";
const JOURNAL: &str = "corriere-journal";
const BROKER: &str = "corriere-broker";
const TEMPLATES: &str = "corriere-templates";
const CONFIG: &str = "corriere-config";
const NET: &str = "corriere-net";
const ADMIN: &str = "corriere-admin";
const OPENWIRE: &str = "corriere-openwire";
const SQL: &str = "corriere-sql";
const REPLICATION: &str = "corriere-replication";
const STOMP: &str = "corriere-stomp";
const AMQP: &str = "corriere-amqp";
const MQTT: &str = "corriere-mqtt";
const HTTP: &str = "corriere-http";
const XMPP: &str = "corriere-xmpp";
const RABBITMQ: &str = "corriere-rabbitmq";
const NATS: &str = "corriere-nats";
const KAFKA: &str = "corriere-kafka";
const KIT: &str = "corriere-provider-kit";
const CONFORMANCE: &str = "corriere-conformance";
const BRIDGE: &str = "corriere-bridge";
const DISCOVERY: &str = "corriere-discovery";
const CONTAINER: &str = "corriere-container";
const MACROS: &str = "corriere-macros";
const FACADE: &str = "corriere";

pub(crate) fn check_layers(workspace: &Workspace) -> Result<()> {
    let mut violations = Vec::new();
    for package in &workspace.metadata.packages {
        violations.extend(layer_violations(package));
        if [CONTAINER, FACADE].contains(&package.name.as_str()) {
            violations.extend(feature_violations(package));
        }
    }
    let tree = workspace
        .cargo("tree -p corriere --no-default-features --features sqlite -e normal --prefix none")
        .read()?;
    for (name, _) in parse_tree(&tree) {
        if [BROKER, JOURNAL].contains(&name) {
            violations.push(format!("`{FACADE}` depends on `{name}` even without the `embedded` feature"));
        }
    }
    report_violations("crates may depend only on lower layers", &violations)
}

/// Returns an error message for each dependency of `package` that violates the workspace's layering rules.
/// Dev-dependencies are exempt.
fn layer_violations(package: &Package) -> Vec<String> {
    let name = package.name.as_str();
    let directory = package.manifest_path.iter().nth_back(2);
    let (allowed, allowed_if_optional): (&[&str], &[&str]) = match name {
        CORE | MACROS | "xtask" | "corriere-ui-tests" | "corriere-workspace-hack" => (&[], &[]),
        STORE | TEMPLATES | NET | KIT | CONFORMANCE => (&[CORE], &[]),
        BROKER | JOURNAL => (&[CORE, STORE], &[]),
        CONFIG => (&[CORE, MACROS, TEMPLATES], &[]),
        SQL => (&[CORE, STORE, TEMPLATES], &[JOURNAL]),
        ADMIN => (&[CORE, STORE, BROKER, NET], &[]),
        REPLICATION => (&[CORE, STORE, JOURNAL, NET], &[]),
        CONTAINER => (
            &[CORE, TEMPLATES, CONFIG],
            &[
                STORE, JOURNAL, BROKER, NET, OPENWIRE, ADMIN, SQL, STOMP, AMQP, MQTT, HTTP, XMPP, RABBITMQ,
                NATS, KAFKA, BRIDGE, DISCOVERY,
            ],
        ),
        FACADE => (
            &[CORE, TEMPLATES, CONFIG, CONTAINER, MACROS],
            &[STORE, JOURNAL, BROKER, NET, ADMIN, SQL, KIT, CONFORMANCE],
        ),
        "corriere-server" => {
            (&[CORE, STORE, JOURNAL, BROKER, NET, OPENWIRE, ADMIN, CONTAINER, FACADE], &[REPLICATION])
        }
        "corriere-examples" | "checkout" | "reminders" | "web_shop" => (&[FACADE], &[]),
        "corriere-benches" => (&[CORE, STORE, JOURNAL, BROKER, SQL, ADMIN, FACADE], &[]),
        "corriere-tests" => return Vec::new(),
        _ if directory == Some("providers") => (&[CORE, NET, KIT], &[]),
        _ if matches!(directory, Some("protocols" | "network")) => (&[CORE, NET], &[]),
        _ => return vec![format!("`{name}` is not assigned to a layer: add it to {}", file!())],
    };
    package
        .dependencies
        .iter()
        .filter(|dependency| dependency.path.is_some() && dependency.kind != DependencyKind::Development)
        .filter_map(|dependency| match dependency.name.as_str() {
            target if allowed.contains(&target) => None,
            target if allowed_if_optional.contains(&target) => (!dependency.optional)
                .then(|| format!("`{name}` must make `{target}` an optional dependency")),
            target => Some(format!("`{name}` must not depend on `{target}`")),
        })
        .collect()
}

/// Checks that `embedded` is a default feature, and that every feature that enables the broker dependency
/// also enables `embedded`.
fn feature_violations(package: &Package) -> Vec<String> {
    let enables = |feature: &str, target: &str| {
        let mut entries = package.features.get(feature).into_iter().flatten();
        entries.any(|entry| entry.trim_start_matches("dep:").split('/').next() == Some(target))
    };
    let mut required = vec![("default", "embedded"), ("embedded", BROKER)];
    let others = package.features.keys().filter(|feature| *feature != "embedded" && enables(feature, BROKER));
    required.extend(others.map(|feature| (feature.as_str(), "embedded")));
    required
        .into_iter()
        .filter(|(feature, target)| !enables(feature, target))
        .map(|(feature, target)| format!("`{}`: feature `{feature}` must enable `{target}`", package.name))
        .collect()
}

pub(crate) fn check_budget(workspace: &Workspace) -> Result<()> {
    enforce_budget(&workspace.cargo("tree -p corriere -e normal,build --prefix none").read()?)
}

fn enforce_budget(tree: &str) -> Result<()> {
    let crates = Vec::from_iter(parse_tree(tree));
    eprintln!("`{FACADE}` builds {} crates (limit: {MAX_CRATES})", crates.len());
    for versions in crates.chunk_by(|a, b| a.0 == b.0).filter(|versions| versions.len() > 1) {
        eprintln!("note: `{}` is built in {} versions", versions[0].0, versions.len());
    }
    ensure!(crates.len() <= MAX_CRATES, "crate budget exceeded:\n{tree}");
    Ok(())
}

/// Extracts the distinct `(name, version)` pairs from the output of `cargo tree --prefix none`.
fn parse_tree(tree: &str) -> BTreeSet<(&str, &str)> {
    tree.lines().map(str::split_whitespace).filter_map(|mut words| words.next().zip(words.next())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str) -> Package {
        let packages = Workspace::load().unwrap().metadata.packages;
        packages.into_iter().find(|package| package.name.as_str() == name).unwrap()
    }

    #[test]
    fn crate_may_depend_on_a_higher_layer_only_as_a_dev_dependency() {
        let upward = package(FACADE).dependencies.into_iter().find(|entry| entry.name == CONTAINER).unwrap();
        for name in [BROKER, MACROS, OPENWIRE] {
            let mut package = package(name);
            package.dependencies.insert(0, upward.clone());
            assert_eq!(layer_violations(&package), [format!("`{name}` must not depend on `{CONTAINER}`")]);
            package.dependencies[0].kind = DependencyKind::Development;
            assert!(layer_violations(&package).is_empty());
        }
    }

    #[test]
    fn container_crate_dependencies_on_the_broker_and_transports_must_be_optional() {
        let mut package = package(CONTAINER);
        assert!(layer_violations(&package).is_empty());
        package.dependencies.iter_mut().for_each(|dependency| dependency.optional = false);
        assert_eq!(layer_violations(&package).len(), 17);
    }

    #[test]
    fn layering_check_fails_for_a_crate_that_is_not_assigned_to_a_layer() {
        let mut package = package(CORE);
        package.name = "corriere-new".parse().unwrap();
        assert_eq!(layer_violations(&package).len(), 1);
    }

    #[test]
    fn broker_dependency_must_be_behind_the_default_embedded_feature() {
        let mut package = package(CONTAINER);
        assert!(feature_violations(&package).is_empty());
        package.features = [("extra".to_owned(), vec![format!("{BROKER}/full")])].into();
        assert_eq!(feature_violations(&package).len(), 3);
    }

    #[test]
    fn dependency_count_includes_each_crate_version_only_once() {
        let tree = "syn v3.0.1\n\n[build-dependencies]\nsyn v3.0.1 (*)\nsyn v2.0.1\n";
        assert_eq!(parse_tree(tree), [("syn", "v2.0.1"), ("syn", "v3.0.1")].into());
    }

    #[test]
    fn check_fails_if_the_number_of_dependencies_exceeds_the_limit() {
        let tree: String = (0..MAX_CRATES).map(|index| format!("crate{index} v1.0.0\n")).collect();
        enforce_budget(&tree).unwrap();
        assert!(enforce_budget(&(tree + "extra v1.0.0")).unwrap_err().to_string().contains("extra v1.0.0"));
    }
}
