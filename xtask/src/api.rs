//! Checks the facade's rendered API documentation, which shows exactly what users can reach, with
//! macros expanded. The checks read the HTML, because rustdoc's JSON needs a nightly compiler.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, ensure};

use crate::workspace::{Workspace, report_violations};

const SNAPSHOT: &str = "tests/framework/docs/public_signatures.txt";

/// Auto traits and markers that are unstable or that the API does not promise. `Send`, `Sync` and
/// `Unpin` are recorded.
const IGNORED_TRAITS: &[&str] = &[
    "Freeze",
    "RefUnwindSafe",
    "StructuralPartialEq",
    "UnsafeUnpin",
    "UnwindSafe",
];

/// The HTML of each page by the path of its item, such as `corriere::core::Message`.
type Pages = BTreeMap<String, String>;

/// Checks the output of `cargo doc --workspace`.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut pages = Pages::new();
    let directory = workspace.metadata.target_directory.join("doc/corriere");
    read_pages(directory.as_std_path(), "corriere", &mut pages)?;
    check_snapshot(workspace, &pages)?;
    check_examples(&pages)
}

fn read_pages(directory: &Path, module: &str, pages: &mut Pages) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let file_name = path.file_name().unwrap_or_default().to_string_lossy();
        let parts: Vec<_> = file_name.split('.').collect();
        match parts[..] {
            // The prelude only repeats the types of the other modules.
            ["prelude"] => {}
            [name] => read_pages(&path, &format!("{module}::{name}"), pages)?,
            ["index", "html"] => {
                pages.insert(module.to_owned(), std::fs::read_to_string(&path)?);
            }
            [_, name, "html"] => {
                pages.insert(format!("{module}::{name}"), std::fs::read_to_string(&path)?);
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_examples(pages: &Pages) -> Result<()> {
    let mut violations = Vec::new();
    let mut examples = 0;
    for (item, html) in pages {
        // The methods of a `Deref` target, such as a slice, come with that type's own examples.
        let own: String = html
            .split("<h2 id=\"")
            .filter(|part| !part.starts_with("deref-methods"))
            .collect();
        for example in elements(&own, "<pre class=\"rust rust-example-rendered", "</pre>") {
            examples += 1;
            let code = text(example);
            for line in code.lines().filter(|line| line.contains("corriere_")) {
                violations.push(format!("{item}: `{}`", line.trim()));
            }
            // `async_trait` is re-exported with its own documentation.
            if !code.contains("corriere") && !item.ends_with("::async_trait") {
                violations.push(format!("{item}: an example hides its imports"));
            }
        }
    }

    ensure!(
        examples > 0,
        "found no examples; adapt {} to this version of rustdoc",
        file!()
    );
    report_violations(
        "examples must import from `corriere`, not from its internal crates",
        &violations,
    )
}

fn check_snapshot(workspace: &Workspace, pages: &Pages) -> Result<()> {
    let mut actual = String::new();
    for (item, html) in pages {
        for signature in signatures(html) {
            actual.push_str(&format!(
                "{}: {signature}\n",
                item.trim_start_matches("corriere::")
            ));
        }
    }

    if workspace
        .shell
        .var("CONFIG_DOCS")
        .is_ok_and(|value| value == "overwrite")
    {
        workspace.shell.write_file(SNAPSHOT, &actual)?;
    }

    let expected = workspace.shell.read_file(SNAPSHOT)?;
    let expected: BTreeSet<_> = expected.lines().collect();
    let actual: BTreeSet<_> = actual.lines().collect();
    let mut changes: Vec<_> = expected
        .difference(&actual)
        .map(|line| format!("removed {line}"))
        .collect();
    changes.extend(
        actual
            .difference(&expected)
            .map(|line| format!("added {line}")),
    );
    report_violations(
        "the public API has changed; if that is intended, run `CONFIG_DOCS=overwrite cargo xtask lint docs`",
        &changes,
    )
}

/// Returns an item's declaration with its fields, variants or trait methods, then its own methods
/// and its traits.
fn signatures(html: &str) -> Vec<String> {
    let mut lines: Vec<_> = elements(html, "<pre class=\"rust item-decl", "</pre>")
        .map(one_line)
        .collect();
    let mut members = BTreeSet::new();
    let mut plain_traits = BTreeSet::new();
    for section in html.split("class=\"section-header\">").skip(1) {
        let title = section.split('<').next().unwrap_or_default();
        let headers = elements(section, "<h3 class=\"code-header", "</h3>").map(one_line);
        let items = elements(section, "<h4 class=\"code-header", "</h4>").map(one_line);
        match title {
            "Implementations" => {
                members.extend(headers.filter(|header| header.contains('<')));
                members.extend(items);
            }
            "Implementations on Foreign Types" => members.extend(headers),
            "Trait Implementations" | "Auto Trait Implementations" => {
                members.extend(items.filter(|item| item.starts_with("type ")));
                for header in headers.filter(|header| !is_ignored(header)) {
                    let words: Vec<_> = header.split(' ').collect();
                    if let ["impl", name, "for", _] = words[..]
                        && !name.contains('<')
                    {
                        plain_traits.insert(name.to_owned());
                    } else {
                        members.insert(header);
                    }
                }
            }
            _ => {}
        }
    }

    if !plain_traits.is_empty() {
        lines.push(format!("impl {}", Vec::from_iter(plain_traits).join(" + ")));
    }
    lines.extend(members);
    lines
}

fn is_ignored(header: &str) -> bool {
    IGNORED_TRAITS
        .iter()
        .any(|name| header.contains(&format!("{name} for ")))
}

/// Returns the content of each element whose opening tag begins with `start`.
fn elements<'a>(html: &'a str, start: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    html.split(start).skip(1).filter_map(move |rest| {
        let (_, content) = rest.split_once('>')?;
        Some(content.split_once(end)?.0)
    })
}

/// Removes the tags, and rustdoc's controls such as "Show 14 fields".
fn text(html: &str) -> String {
    let mut pieces = html.split('<');
    let mut text = pieces.next().unwrap_or_default().to_owned();
    let mut is_control = false;
    for (tag, content) in pieces.filter_map(|piece| piece.split_once('>')) {
        match tag.split(' ').next() {
            Some("summary") => is_control = true,
            Some("/summary") => is_control = false,
            Some("div" | "/div") => text.push(' '),
            _ => {}
        }
        if !is_control && !tag.contains("class=\"tooltip\"") {
            text.push_str(content);
        }
    }

    for (entity, character) in [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#39;", "'"),
        ("&amp;", "&"),
    ] {
        text = text.replace(entity, character);
    }
    text
}

/// Returns the text of a declaration without its comments, however rustdoc has wrapped it.
fn one_line(html: &str) -> String {
    let text = text(html);
    let code = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let words: Vec<_> = code.flat_map(str::split_whitespace).collect();
    words.join(" ").replace("( ", "(").replace(", )", ")")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_have_fields_methods_and_traits_but_no_blanket_implementations() {
        let html = r#"<pre class="rust item-decl">pub struct A {<summary>Show 1 field</summary> pub b: u8 }</pre>
            <h2 class="section-header">Implementations</h2>
            <h4 class="code-header">pub fn <a>c</a>(
                &amp;self,
            ) -&gt; u8</h4>
            <h2 class="section-header">Auto Trait Implementations</h2>
            <h3 class="code-header">impl Freeze for A</h3><h3 class="code-header">impl Send for A</h3>
            <h2 class="section-header">Blanket Implementations</h2><h3 class="code-header">impl Any for T</h3>"#;
        assert_eq!(
            signatures(html),
            [
                "pub struct A { pub b: u8 }",
                "impl Send",
                "pub fn c(&self) -> u8"
            ]
        );
    }

    #[test]
    fn example_must_show_imports_from_the_facade() {
        for (code, is_valid) in [
            ("use corriere::A;", true),
            ("use corriere_core::A;", false),
            ("A::new();", false),
        ] {
            let html =
                format!("<pre class=\"rust rust-example-rendered\"><code>{code}</code></pre>");
            assert_eq!(
                check_examples(&[("A".to_owned(), html)].into()).is_ok(),
                is_valid,
                "{code}"
            );
        }
    }
}
