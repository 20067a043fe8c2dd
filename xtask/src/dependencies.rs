//! Checks that the workspace crates respect their layering (see `docs/architecture.md`) and that
//! the number of dependencies stays within a limit.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use cargo_metadata::{Dependency, DependencyKind, Package};

use crate::workspace::{Workspace, report_violations};

/// Maximum number of crates in a default build of `corriere`, including build dependencies.
const MAX_CRATES: usize = 100;

const FACADE: &str = "corriere";

/// The directory of the broker's half.
const BROKER: &str = "broker";

/// What each crate may depend on, by directory. The first matching row applies. `*` stands for any
/// directory within.
const LAYERS: &[(&str, &[&str])] = &[
    ("core", &[]),
    ("macros", &[]),
    ("templates", &["core"]),
    ("container/config", &["core", "macros", "templates"]),
    ("core/*", &["core"]),
    ("container", &["core", "container/config", "templates"]),
    (
        "container/sql",
        &[
            "core",
            "container/config",
            "core/database",
            "templates",
            "container",
            "providers/kit",
            "providers/postgres",
        ],
    ),
    (
        "container/testing",
        &[
            "core",
            "core/json",
            "templates",
            "container",
            "container/*",
            "broker",
            "broker/*",
        ],
    ),
    (
        "container/console",
        &[
            "core",
            "core/*",
            "templates",
            "container",
            "container/config",
            "container/sql",
        ],
    ),
    (
        "container/*",
        &[
            "core",
            "core/*",
            "templates",
            "container",
            "container/config",
            "container/console",
        ],
    ),
    (
        "providers/postgres",
        &["core", "core/database", "providers/kit"],
    ),
    (
        "providers/*",
        &["core", "core/socket", "core/tls", "providers/kit"],
    ),
    ("broker", &["core", "broker/stores/interface"]),
    ("broker/stores/interface", &["core"]),
    (
        "broker/stores/replication",
        &[
            "core",
            "broker/stores/interface",
            "broker/stores/journal",
            "broker/protocols/net",
        ],
    ),
    (
        "broker/stores/*",
        &[
            "core",
            "core/database",
            "broker/stores/interface",
            "broker/stores/journal",
        ],
    ),
    ("broker/protocols/net", &["core", "core/socket", "core/tls"]),
    // The acceptor shares its codec with the client.
    (
        "broker/protocols/openwire",
        &[
            "core",
            "core/socket",
            "providers/activemq",
            "broker/protocols/net",
        ],
    ),
    ("broker/protocols/*", &["core", "broker/protocols/net"]),
    ("broker/network/*", &["core"]),
    (
        "broker/admin",
        &[
            "core",
            "core/json",
            "core/web",
            "broker",
            "broker/stores/interface",
            "broker/protocols/net",
        ],
    ),
    (
        "broker/host",
        &[
            "core",
            "container/config",
            "templates",
            "container",
            "container/sql",
            "providers/activemq",
            "broker",
            "broker/*",
        ],
    ),
    ("broker/server", &["*"]),
    ("", &["*"]),
    ("examples", &[""]),
    ("examples/*", &[""]),
    ("benches", &["*"]),
    ("tests", &["*"]),
    ("tests/*", &[]),
    ("xtask", &[]),
];

/// The features with which a service uses another broker or a database. They must not add a crate
/// of our broker.
const BROKERLESS_FEATURES: &str = "kafka,nats,rabbitmq,activemq-tls,postgres,mysql,sqlite,prometheus,opentelemetry,schema-registry,console";

/// Pairs of sets of features, of which the second must only add crates to the first.
const ADDITIONS: &[(&str, &str)] = &[
    ("", "embedded"),
    ("embedded", "testing"),
    ("activemq", "activemq,testing"),
    ("kafka", "kafka,testing"),
];

pub(crate) fn check_layers(workspace: &Workspace) -> Result<()> {
    let root = workspace.metadata.workspace_root.as_std_path();
    let mut violations = Vec::new();
    for package in &workspace.metadata.packages {
        violations.extend(layer_violations(root, package));
    }
    report_violations("crates may depend only on lower layers", &violations)?;

    let tree = |features: &str| {
        let command =
            workspace.cargo("tree -p corriere --no-default-features -e normal,build --prefix none");
        command
            .args(["--features", features, "--format", "{p}: {f}"])
            .quiet()
            .read()
    };
    let broker = format!("({}", root.join(BROKER).display());
    let linked = tree(BROKERLESS_FEATURES)?;
    let linked: BTreeSet<_> = linked
        .lines()
        .filter(|line| line.contains(&broker))
        .map(str::to_owned)
        .collect();
    report_violations(
        "a service on another broker must not compile ours",
        &Vec::from_iter(linked),
    )?;

    let mut violations = Vec::new();
    for (before, after) in ADDITIONS {
        for name in rebuilt_crates(&tree(before)?, &tree(after)?) {
            violations.push(format!(
                "`{after}` changes the features that `{before}` gives {name}"
            ));
        }
    }
    // A database changes the features of some third-party crates, but must change none of ours.
    for name in rebuilt_crates(&tree("")?, &tree("postgres,mysql,sqlite")?) {
        if name.starts_with(FACADE) {
            violations.push(format!(
                "the database features change the features of {name}"
            ));
        }
    }
    report_violations(
        "the broker, the test kit and the databases must only add crates",
        &violations,
    )
}

/// Returns an error message for each dependency of `package` that violates [`LAYERS`].
/// Dev-dependencies are exempt.
fn layer_violations(root: &Path, package: &Package) -> Vec<String> {
    let name = &package.name;
    let directory = package.manifest_path.as_std_path().parent().unwrap_or(root);
    let matches = |pattern: &str, directory: &Path| match pattern.strip_suffix('*') {
        Some(parent) => directory.starts_with(root.join(parent)),
        None => directory == root.join(pattern),
    };
    let Some((_, allowed)) = LAYERS
        .iter()
        .find(|(pattern, _)| matches(pattern, directory))
    else {
        return vec![format!(
            "`{name}` is not assigned to a layer: add it to {}",
            file!()
        )];
    };

    let mut violations = Vec::new();
    for dependency in package
        .dependencies
        .iter()
        .filter(|it| it.kind != DependencyKind::Development)
    {
        let is_allowed = match &dependency.path {
            Some(path) => allowed
                .iter()
                .any(|pattern| matches(pattern, path.as_std_path())),
            None => directory != root.join("container") || !opens_sockets(dependency),
        };
        if !is_allowed {
            violations.push(format!("`{name}` must not depend on `{}`", dependency.name));
        }
    }
    violations
}

fn opens_sockets(dependency: &Dependency) -> bool {
    ["axum", "hyper", "socket2", "ureq"].contains(&dependency.name.as_str())
        || dependency.features.iter().any(|feature| feature == "net")
}

/// Returns the crates of the tree `before` that have other features in `after`, except for the
/// facade.
fn rebuilt_crates<'a>(before: &'a str, after: &str) -> BTreeSet<&'a str> {
    let after: BTreeSet<_> = after
        .lines()
        .map(|line| line.trim_end_matches(" (*)"))
        .collect();
    let changed = before
        .lines()
        .map(|line| line.trim_end_matches(" (*)"))
        .filter(|line| !after.contains(line));
    changed
        .filter_map(|line| line.split(' ').next())
        .filter(|name| *name != FACADE)
        .collect()
}

pub(crate) fn check_budget(workspace: &Workspace) -> Result<()> {
    enforce_budget(
        &workspace
            .cargo("tree -p corriere -e normal,build --prefix none")
            .read()?,
    )
}

fn enforce_budget(tree: &str) -> Result<()> {
    let crates = Vec::from_iter(parse_tree(tree));
    eprintln!(
        "`{FACADE}` builds {} crates (limit: {MAX_CRATES})",
        crates.len()
    );
    for versions in crates
        .chunk_by(|a, b| a.0 == b.0)
        .filter(|versions| versions.len() > 1)
    {
        eprintln!(
            "note: `{}` is built in {} versions",
            versions[0].0,
            versions.len()
        );
    }
    ensure!(crates.len() <= MAX_CRATES, "crate budget exceeded:\n{tree}");
    Ok(())
}

/// Extracts the distinct `(name, version)` pairs from the output of `cargo tree --prefix none`.
fn parse_tree(tree: &str) -> BTreeSet<(&str, &str)> {
    tree.lines()
        .map(str::split_whitespace)
        .filter_map(|mut words| words.next().zip(words.next()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str) -> Package {
        let packages = Workspace::load().unwrap().metadata.packages;
        packages
            .into_iter()
            .find(|package| package.name.as_str() == name)
            .unwrap()
    }

    fn violations(package: &Package) -> Vec<String> {
        layer_violations(
            Workspace::load()
                .unwrap()
                .metadata
                .workspace_root
                .as_std_path(),
            package,
        )
    }

    fn dependency(of: &str, name: &str) -> Dependency {
        package(of)
            .dependencies
            .into_iter()
            .find(|entry| entry.name == name)
            .unwrap()
    }

    #[test]
    fn crate_may_depend_on_a_higher_layer_only_as_a_dev_dependency() {
        for name in [
            "corriere-broker",
            "corriere-macros",
            "corriere-broker-openwire",
        ] {
            let mut package = package(name);
            package
                .dependencies
                .insert(0, dependency(FACADE, "corriere-container"));
            assert_eq!(
                violations(&package),
                [format!("`{name}` must not depend on `corriere-container`")]
            );
            package.dependencies[0].kind = DependencyKind::Development;
            assert!(violations(&package).is_empty());
        }
    }

    #[test]
    fn framework_may_not_depend_on_the_broker_even_optionally() {
        for name in [
            "corriere-container",
            "corriere-sql",
            "corriere-nats",
            "corriere-activemq",
        ] {
            let mut package = package(name);
            package
                .dependencies
                .push(dependency(FACADE, "corriere-broker-store"));
            assert_eq!(
                violations(&package),
                [format!(
                    "`{name}` must not depend on `corriere-broker-store`"
                )]
            );
        }
    }

    #[test]
    fn container_may_not_depend_on_a_provider_or_sql_or_open_a_socket() {
        let mut package = package("corriere-container");
        package.dependencies.extend([
            dependency(FACADE, "corriere-kafka"),
            dependency(FACADE, "corriere-sql"),
            dependency("corriere-broker-admin", "axum"),
            dependency("corriere-broker-net", "tokio"),
        ]);
        assert_eq!(violations(&package).len(), 4);
    }

    #[test]
    fn layering_check_fails_for_a_crate_that_is_not_assigned_to_a_layer() {
        let mut package = package(FACADE);
        package.manifest_path = package.manifest_path.with_file_name("new/Cargo.toml");
        assert_eq!(violations(&package).len(), 1);
    }

    #[test]
    fn crate_whose_features_change_counts_as_rebuilt() {
        let before = "corriere v1: embedded\nbytes v1: std\ntokio v1: rt (*)\n";
        let after =
            "corriere v1: embedded,testing\nbytes v1: std (*)\ntokio v1: fs,rt\ntempfile v3: \n";
        assert_eq!(rebuilt_crates(before, after), ["tokio"].into());
    }

    #[test]
    fn dependency_count_includes_each_crate_version_only_once() {
        let tree = "syn v3.0.1\n\n[build-dependencies]\nsyn v3.0.1 (*)\nsyn v2.0.1\n";
        assert_eq!(
            parse_tree(tree),
            [("syn", "v2.0.1"), ("syn", "v3.0.1")].into()
        );
    }

    #[test]
    fn check_fails_if_the_number_of_dependencies_exceeds_the_limit() {
        let tree: String = (0..MAX_CRATES)
            .map(|index| format!("crate{index} v1.0.0\n"))
            .collect();
        enforce_budget(&tree).unwrap();
        assert!(
            enforce_budget(&(tree + "extra v1.0.0"))
                .unwrap_err()
                .to_string()
                .contains("extra v1.0.0")
        );
    }
}
