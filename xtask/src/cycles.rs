//! Checks that sibling modules do not import each other in a cycle. `xtask/README.md` explains the
//! rule.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::Result;

use crate::modules::{ModulePath, Modules};
use crate::workspace::{Workspace, report_violations};

/// The crate and the module whose children are all methods of one state machine. They need no
/// imports to call each other, so their calls count too, and the rule applies to the layers that
/// their `mod.rs` declares.
const LAYERED: (&str, &str) = ("corriere-broker", "machine/handlers");

/// The siblings that each module imports, each with a description of the first such import.
type Graph = BTreeMap<ModulePath, BTreeMap<ModulePath, String>>;

pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut violations = Vec::new();
    // Only the tests, examples and tools set `publish`.
    for package in workspace.published_packages() {
        for target in package
            .targets
            .iter()
            .filter(|it| it.is_lib() || it.is_proc_macro() || it.is_bin())
        {
            let root = target.src_path.as_std_path();
            let modules = Modules::load(root)?;
            let mut graph = sibling_imports(&modules);
            if package.name.as_str() == LAYERED.0 {
                let parent: ModulePath = LAYERED.1.split('/').map(str::to_owned).collect();
                graph.retain(|module, _| module[..module.len() - 1] != parent[..]);
                let declarations =
                    std::fs::read_to_string(root.with_file_name(LAYERED.1).join("mod.rs"))?;
                violations.extend(upward_uses(&modules, &parent, &declarations));
            }
            for cycle in cycles(&graph) {
                violations.push(format!("`{}`: {}", package.name, describe(&graph, &cycle)));
            }
        }
    }

    report_violations(
        "sibling modules must not import each other in a cycle",
        &violations,
    )
}

fn sibling_imports(modules: &Modules) -> Graph {
    let mut graph = Graph::new();
    for (from, to, description) in modules.imports() {
        // The paths diverge at two siblings, unless one module contains the other.
        if let Some(depth) = from.iter().zip(&to).position(|(left, right)| left != right) {
            let siblings = graph.entry(from[..=depth].to_vec()).or_default();
            siblings.entry(to[..=depth].to_vec()).or_insert(description);
        }
    }
    graph
}

/// Describes each call or import by which a child of `parent` uses a higher layer. In
/// `declarations`, the source of `parent`, each comment that starts with `// Layer` begins the next
/// higher one.
fn upward_uses(modules: &Modules, parent: &[String], declarations: &str) -> Vec<String> {
    let layer_of = |module: &[String]| {
        let declaration = format!("mod {};", module.strip_prefix(parent)?.first()?);
        declarations
            .split("\n// Layer")
            .position(|layer| layer.contains(&declaration))
    };
    let mut violations = Vec::new();
    for (from, to, description) in modules.imports().into_iter().chain(modules.calls(parent)) {
        if let (Some(own), Some(used)) = (layer_of(from), layer_of(&to))
            && used > own
        {
            violations.push(format!(
                "{description}: layer {own} must not use layer {used}"
            ));
        }
    }
    violations
}

/// Returns the shortest cycles that share no module. One wrong import often closes many longer ones
/// too.
fn cycles(graph: &Graph) -> Vec<Vec<&ModulePath>> {
    let mut candidates: Vec<_> = graph
        .keys()
        .filter_map(|start| shortest_cycle(graph, start))
        .collect();
    candidates.sort_by_key(Vec::len);
    let mut cycles: Vec<Vec<&ModulePath>> = Vec::new();
    for candidate in candidates {
        if !cycles
            .iter()
            .flatten()
            .any(|module| candidate.contains(module))
        {
            cycles.push(candidate);
        }
    }
    cycles
}

/// Returns the shortest route that begins and ends with `start`.
fn shortest_cycle<'a>(graph: &'a Graph, start: &'a ModulePath) -> Option<Vec<&'a ModulePath>> {
    let mut visited = BTreeSet::new();
    let mut routes = VecDeque::from([vec![start]]);
    while let Some(route) = routes.pop_front() {
        let Some(siblings) = graph.get(*route.last()?) else {
            continue;
        };
        for next in siblings.keys() {
            let longer = [route.as_slice(), &[next]].concat();
            if next == start {
                return Some(longer);
            }
            if visited.insert(next) {
                routes.push_back(longer);
            }
        }
    }
    None
}

fn describe(graph: &Graph, cycle: &[&ModulePath]) -> String {
    let names: Vec<_> = cycle.iter().map(|module| module.join("::")).collect();
    let mut lines = vec![names.join(" -> ")];
    lines.extend(cycle.windows(2).map(|pair| graph[pair[0]][pair[1]].clone()));
    lines.join("\n      ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the report on a crate that consists of `files`, with one trimmed line per entry.
    fn report(files: &[(&str, &str)]) -> Vec<String> {
        let shell = xshell::Shell::new().unwrap();
        let directory = shell.create_temp_dir().unwrap();
        for (name, source) in files {
            shell
                .write_file(directory.path().join(name), source)
                .unwrap();
        }
        let graph = sibling_imports(&Modules::load(&directory.path().join("lib.rs")).unwrap());
        let reports: Vec<_> = cycles(&graph)
            .iter()
            .map(|cycle| describe(&graph, cycle))
            .collect();
        let prefix = format!("{}/", directory.path().display());
        reports
            .join("\n")
            .lines()
            .map(|line| line.trim().replace(&prefix, ""))
            .collect()
    }

    /// Returns whether `source`, as the contents of module `b`, imports module `a`.
    fn closes_cycle(source: &str) -> bool {
        let root = "mod a { use crate::b; struct A; struct Globbed; } mod b; struct Root;
                    pub use a::{A as Renamed, *};";
        !report(&[("lib.rs", root), ("b.rs", source)]).is_empty()
    }

    #[test]
    fn only_a_call_to_a_higher_layer_is_reported() {
        let shell = xshell::Shell::new().unwrap();
        let directory = shell.create_temp_dir().unwrap();
        let root = directory.path().join("lib.rs");
        let source = "mod a { fn low() { self.peer(); self.field.high(); self.high(); } }
                      mod b { fn peer() { self.low() } }
                      mod c { fn high() { self.low() } }";
        shell.write_file(&root, source).unwrap();
        let layers = "\n// Layer 1\nmod a;\nmod b;\n// Layer 2\nmod c;";
        let expected = format!("{}:1: `high`: layer 1 must not use layer 2", root.display());
        assert_eq!(
            upward_uses(&Modules::load(&root).unwrap(), &[], layers),
            [expected]
        );
    }

    #[test]
    fn cycle_through_submodules_is_reported_once_with_its_imports() {
        let report = report(&[
            ("lib.rs", "mod a; mod b; mod c { use crate::a::A; }"),
            ("a.rs", "mod inner;"),
            ("a/inner.rs", "\nuse crate::b::B;"),
            ("b/mod.rs", "use super::c::C;"),
        ]);
        let imports = [
            "a/inner.rs:2: `crate::b::B`",
            "b/mod.rs:1: `super::c::C`",
            "lib.rs:1: `crate::a::A`",
        ];
        assert_eq!(report[0], "a -> b -> c -> a");
        assert_eq!(report[1..], imports);
    }

    #[test]
    fn use_trees_inline_paths_and_re_exports_are_followed() {
        for source in [
            "use crate::{Root, a::{self}};",
            "use crate::a::*;",
            "fn f() { m!(super::a::A::new()) }",
            "use crate::Renamed;",
            "use crate::Globbed;",
            "#[cfg(any(test, unix))] use crate::a;",
            "struct S { #[cfg(test)] x: u8, y: crate::a::A }",
        ] {
            assert!(closes_cycle(source), "{source}");
        }
    }

    #[test]
    fn parents_other_crates_comments_and_test_code_are_ignored() {
        for source in [
            "use super::Root;",
            "use other::a::A;",
            "/// [`crate::a::A`]\nfn f() {}",
            "#[cfg(test)] mod tests;",
            "#[cfg(all(test, unix))] fn f<T, U>() { crate::a::f() }",
        ] {
            assert!(!closes_cycle(source), "{source}");
        }
    }
}
