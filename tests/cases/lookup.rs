//! Locates a test function in the source files, given its `binary::module::test` path.

use std::path::{Path, PathBuf};

/// Checks that the path `test` names a test function whose doc comment mentions the case `id`. Returns an
/// error message if the check fails.
pub(crate) fn check_test(test: &str, id: &str) -> Option<String> {
    let Some((module, name)) = test.rsplit_once("::") else {
        return Some("expected `binary::module::test`".to_owned());
    };
    let Some(source) = sources(module).into_iter().find_map(|path| std::fs::read_to_string(path).ok()) else {
        return Some("no such module".to_owned());
    };
    let lines: Vec<_> = source.lines().collect();
    let Some(at) = lines.iter().position(|line| is_function(line, name)) else {
        return Some("no such function in the module".to_owned());
    };
    let above: Vec<_> = lines.iter().take(at).rev().take_while(|line| is_doc_or_attribute(line)).collect();
    let is_test = above.iter().any(|line| line.contains("test]") || line.contains("test(flavor"));
    let is_in_macro =
        source.split_once("over_each_peer! {").and_then(|(_, rest)| rest.split_once('}')).is_some_and(
            |(names, _)| names.split(',').any(|listed| listed.split_whitespace().next() == Some(name)),
        );
    if !is_test && !is_in_macro {
        return Some("the function is not a test".to_owned());
    }
    let is_named = above.iter().any(|line| line.trim_start().starts_with("///") && mentions(line, id));
    (!is_named).then(|| format!("the doc comment does not mention {id}"))
}

/// Returns the source files that may define `module`, either in this crate or in the broker's tests.
fn sources(module: &str) -> Vec<PathBuf> {
    let file = module.replace("::", "/");
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    [".", "conformance", "examples", "framework", "protocols", "store", "stress", "../broker/tests"]
        .map(|group| here.join(group).join(&file).with_extension("rs"))
        .into()
}

fn is_function(line: &str, name: &str) -> bool {
    let line = line.trim_start();
    let line = line.strip_prefix("async ").unwrap_or(line);
    line.strip_prefix("fn ")
        .and_then(|rest| rest.strip_prefix(name))
        .is_some_and(|rest| rest.starts_with('('))
}

fn is_doc_or_attribute(line: &str) -> bool {
    let line = line.trim_start();
    line.starts_with("///") || line.starts_with("#[")
}

/// Returns whether `line` contains `id` as a whole word. For example, `C-1` does not match `C-12`.
fn mentions(line: &str, id: &str) -> bool {
    line.match_indices(id).any(|(at, _)| {
        let next = line.get(at + id.len()..).and_then(|rest| rest.chars().next());
        !next.is_some_and(|character| character.is_ascii_digit())
    })
}

#[test]
fn invalid_test_references_are_detected() {
    let valid = "client::acknowledgement::acknowledging_a_message_twice_has_no_further_effect";
    assert_eq!(check_test(valid, "C-07"), None);
    assert_eq!(check_test(valid, "C-0").as_deref(), Some("the doc comment does not mention C-0"));
    assert!(check_test("client::acknowledgement::redeliver", "C-07").unwrap().contains("not a test"));
    assert!(check_test("client::acknowledgement::nothing", "C-07").unwrap().contains("no such function"));
    assert!(check_test("client::nowhere::nothing", "C-07").unwrap().contains("no such module"));
    assert!(check_test("nothing", "C-07").unwrap().contains("expected"));
}
