//! Checks the source code for I/O in the state machines and for unsafe code. The checks operate on
//! Rust tokens, so they ignore comments and string literals.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow};
use proc_macro2::{TokenStream, TokenTree};

use crate::workspace::{Workspace, report_violations};

/// Identifiers that indicate I/O, threads or clocks. A state machine must not use them, because it
/// has to be deterministic for tests to replay it.
const IO_IDENTIFIERS: &[&str] = &[
    "tokio",
    "thread",
    "Instant",
    "SystemTime",
    "File",
    "TcpStream",
    "UdpSocket",
];

/// Identifiers through which the settlement machine could wait, read the time or share its state.
const SHARING_IDENTIFIERS: &[&str] = &[
    "async",
    "Clock",
    "Mutex",
    "RwLock",
    "atomic",
    "parking_lot",
    "OwnedSession",
    "Delivery",
];

/// Identifiers found in a source file, as `(line, identifier)` pairs. Line numbers start at 1.
type Identifiers = Vec<(usize, String)>;

pub(crate) fn check_sans_io(workspace: &Workspace) -> Result<()> {
    let violations = scan(&workspace.rust_files("broker/src/machine")?, find_io)?;
    report_violations(
        "the broker state machine must not use I/O, threads or clocks",
        &violations,
    )?;
    let settlement = [workspace
        .metadata
        .workspace_root
        .join("container/src/settlement.rs")
        .into()];
    let violations = [
        scan(&settlement, find_io)?,
        scan(&settlement, find_sharing)?,
    ]
    .concat();
    report_violations(
        "the settlement machine must not use I/O, threads, clocks or locks",
        &violations,
    )
}

pub(crate) fn check_unsafe(workspace: &Workspace) -> Result<()> {
    let mut files = workspace.rust_files(&workspace.metadata.workspace_root)?;
    // Compile-fail fixtures contain invalid code on purpose.
    files.retain(|file| !file.with_extension("stderr").exists());
    let mut violations = scan(&files, find_unsafe)?;
    for package in &workspace.metadata.packages {
        if !inherits_lints(&workspace.shell.read_file(&package.manifest_path)?) {
            violations.push(format!(
                "{}: missing `[lints] workspace = true`",
                package.manifest_path
            ));
        }
    }
    report_violations(
        "unsafe code is allowed only in `linkme` registrations",
        &violations,
    )
}

fn scan(files: &[PathBuf], find: fn(&str) -> Result<Identifiers>) -> Result<Vec<String>> {
    let mut violations = Vec::new();
    for file in files {
        let path = file.display();
        let matches = find(&std::fs::read_to_string(file)?).with_context(|| path.to_string())?;
        violations.extend(
            matches
                .iter()
                .map(|(line, name)| format!("{path}:{line}: `{name}`")),
        );
    }
    Ok(violations)
}

fn find_io(source: &str) -> Result<Identifiers> {
    find_in_product(source, IO_IDENTIFIERS)
}

fn find_sharing(source: &str) -> Result<Identifiers> {
    find_in_product(source, SHARING_IDENTIFIERS)
}

/// Finds uses of `names` in `source`. Everything after the first `#[cfg(test)]` is treated as test
/// code and ignored.
fn find_in_product(source: &str, names: &[&str]) -> Result<Identifiers> {
    let last_line = source
        .lines()
        .take_while(|line| line.trim() != "#[cfg(test)]")
        .count();
    let mut matches = identifiers(source)?;
    matches.retain(|(line, name)| *line <= last_line && names.contains(&name.as_str()));
    Ok(matches)
}

/// Finds uses of `unsafe` and attributes that relax the `unsafe_code` lint. Attributes on `linkme`
/// registrations are exempt.
fn find_unsafe(source: &str) -> Result<Identifiers> {
    let lines: Vec<_> = source.lines().map(str::trim).collect();
    let is_permitted = |index: usize| {
        let is_attribute = |line: &&&str| line.starts_with("#[");
        let above = lines[..=index].iter().rev().take_while(is_attribute);
        let below = lines[index..].iter().take_while(is_attribute);
        ["[deny(", "[forbid("]
            .iter()
            .any(|level| lines[index].contains(level))
            || above
                .chain(below)
                .any(|line| line.contains("distributed_slice"))
    };
    let mut matches = identifiers(source)?;
    matches.retain(|(line, name)| {
        name == "unsafe" || (name == "unsafe_code" && !is_permitted(line - 1))
    });
    Ok(matches)
}

fn inherits_lints(manifest: &str) -> bool {
    manifest
        .replace(char::is_whitespace, "")
        .contains("[lints]workspace=true")
}

fn identifiers(source: &str) -> Result<Identifiers> {
    fn collect(tokens: TokenStream, output: &mut Identifiers) {
        for token in tokens {
            match token {
                TokenTree::Ident(ident) => {
                    output.push((ident.span().start().line, ident.to_string()));
                }
                TokenTree::Group(group) => collect(group.stream(), output),
                TokenTree::Punct(_) | TokenTree::Literal(_) => {}
            }
        }
    }
    let mut output = Vec::new();
    collect(
        source
            .parse()
            .map_err(|error| anyhow!("invalid Rust source: {error}"))?,
        &mut output,
    );
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_io_lint_ignores_comments_and_test_code() {
        let source =
            "// tokio\nuse std::time::Instant;\n#[cfg(test)]\nmod tests { use tokio::test; }\n";
        assert_eq!(find_io(source).unwrap(), [(2, "Instant".to_owned())]);
    }

    #[test]
    fn check_for_unsafe_code_ignores_comments_and_strings() {
        let source =
            "/// unsafe\nfn not_unsafe() {\n    unsafe { g(\"unsafe\") } /* unsafe */\n}\n";
        assert_eq!(find_unsafe(source).unwrap(), [(3, "unsafe".to_owned())]);
    }

    #[test]
    fn unsafe_code_lint_may_be_suppressed_only_for_linkme_registrations() {
        for (source, violations) in [
            ("#![forbid(unsafe_code)]\n#![deny(unsafe_code)]", 0),
            (
                "#[allow(unsafe_code)]\n#[distributed_slice(KEYS)]\nstatic KEY: Key = Key;",
                0,
            ),
            (
                "#[distributed_slice(KEYS)]\nstatic KEY: Key = Key;\n#[allow(unsafe_code)]\nfn f() {}",
                1,
            ),
            (
                "#![allow(unsafe_code)]\n#[distributed_slice(KEYS)]\nstatic KEY: Key = Key;",
                1,
            ),
        ] {
            assert_eq!(find_unsafe(source).unwrap().len(), violations, "{source}");
        }
    }

    #[test]
    fn manifest_must_inherit_workspace_lints() {
        assert!(inherits_lints("[package]\n\n[lints]\nworkspace = true\n"));
        assert!(!inherits_lints("[package]\n"));
        assert!(!inherits_lints("[lints]\n\n[features]\nworkspace = []\n"));
    }
}
