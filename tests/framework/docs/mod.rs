//! Checks the README and the user guide. Their Rust snippets are compiled by `tests/src/docs.rs`.

mod evolution;
mod first_steps;
mod outage_example;
mod public_api;
mod tenants_example;
mod testing_example;

use std::fs;
use std::path::{Path, PathBuf};

use corriere::config::Document;
use corriere_config::internal::DocumentInternals;

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .join(relative)
}

fn read(relative: &str) -> String {
    fs::read_to_string(path(relative)).unwrap()
}

/// Returns the paths of the chapters, relative to `docs`.
fn chapters() -> impl Iterator<Item = String> {
    ["guide", "reference", "broker"]
        .into_iter()
        .flat_map(|part| {
            let entries = fs::read_dir(path("docs").join(part)).unwrap();
            entries.map(move |entry| format!("{part}/{}", entry.unwrap().file_name().display()))
        })
}

/// Returns the fenced code blocks of a page that are tagged with `language`.
fn snippets(page: &str, language: &str) -> Vec<String> {
    let text = read(page);
    let blocks = text
        .split("```")
        .skip(1)
        .step_by(2)
        .filter_map(|block| block.split_once('\n'));
    blocks
        .filter(|(tag, _)| *tag == language)
        .map(|(_, code)| code.to_owned())
        .collect()
}

#[test]
fn every_chapter_is_listed_in_the_summary_and_compiled_as_a_doctest() {
    let summary = read("docs/README.md");
    let doctests = read("tests/src/docs.rs");
    for chapter in chapters() {
        assert!(
            summary.contains(&format!("({chapter})")),
            "add {chapter} to docs/README.md"
        );
        assert!(
            doctests.contains(&format!("docs/{chapter}")),
            "add {chapter} to tests/src/docs.rs"
        );
    }
}

#[test]
fn every_test_in_the_table_of_activemq_features_exists() {
    let page = read("docs/broker/activemq-compatibility.md");
    let (_, page) = page.split_once("\n## ActiveMQ's features\n").unwrap();
    let is_heading = |line: &str| line.starts_with("| ActiveMQ |") || line.starts_with("| --- |");
    let rows: Vec<_> = page
        .lines()
        .filter(|line| line.starts_with('|') && !is_heading(line))
        .collect();
    assert!(!rows.is_empty(), "no table found");

    for row in rows {
        let cells: Vec<_> = row
            .split('|')
            .map(|cell| cell.trim().trim_matches('`'))
            .collect();
        let ["", _, _, test, file, ""] = cells[..] else {
            panic!("expected four cells: {row}")
        };
        assert!(path(file).is_file(), "{file} does not exist");
        // A test is a function, an entry of a macro, or a case of the Java suite.
        let definitions = [
            format!("fn {test}("),
            format!(" {test}: "),
            format!("suite.add(\"{test}\""),
        ];
        let source = read(file);
        assert!(
            definitions.iter().any(|it| source.contains(it)),
            "{file} has no test `{test}`"
        );
    }
}

#[test]
fn toml_snippets_are_valid_configuration() {
    let guide = chapters().map(|chapter| format!("docs/{chapter}"));
    let mut checked = 0;
    for page in guide.chain(["README.md", "docs/configuration.md"].map(String::from)) {
        for snippet in snippets(&page, "toml") {
            let document = Document::from_text(&page, &snippet)
                .unwrap()
                .with_environment([("BROKER_PASSWORD", "secret")]);
            if !snippet.starts_with("# Cargo.toml") {
                document
                    .read(&["on_order"])
                    .unwrap_or_else(|error| panic!("{error}"));
                checked += 1;
            }
        }
    }
    assert!(checked > 0, "no TOML snippets found");
}

/// The example in the guide's testing chapter is a `#[test]` function, which rustdoc does not run.
/// This module therefore runs a copy, `testing_example.rs`, and this test keeps the copy in sync
/// with the guide.
#[test]
fn code_blocks_in_the_testing_guide_are_identical_to_the_example_files() {
    assert_eq!(
        snippets("docs/guide/testing.md", "rust"),
        [
            include_str!("testing_example.rs"),
            include_str!("outage_example.rs")
        ]
    );
}

#[test]
fn recipe_for_tenants_is_identical_to_the_tested_copy() {
    let snippets = snippets("docs/reference/ordering.md", "rust");
    assert!(
        snippets
            .iter()
            .any(|snippet| snippet == include_str!("tenants_example.rs"))
    );
}

/// Like the testing chapter, the tutorial has tests that rustdoc does not run.
/// `tests/providers/tutorial` runs a copy of its program, with these tests in place of `main`.
#[test]
fn program_of_the_tutorial_is_identical_to_the_tested_copy() {
    let page = "docs/guide/tutorial.md";
    let program = snippets(page, "rust,no_run").pop().unwrap();
    let (service, _main) = program.split_once("#[corriere::main]").unwrap();
    let tests = snippets(page, "rust").concat();
    assert_eq!(
        format!("{service}{tests}"),
        read("tests/providers/tutorial/service.rs")
    );
}
