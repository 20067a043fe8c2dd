//! `cargo xtask book`: builds the user guide with `mdbook`, and checks the links with `lychee`.
//!
//! The guide links to reference pages and examples outside its directory, but `mdbook` reads only
//! one directory. The book is therefore built from a copy with the layout of the repository, so
//! that the same relative links work in a repository browser and in the book.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use crate::programs::{NODE_DIRECTORY, find_or_install, install_node_packages};
use crate::workspace::Workspace;

/// The files and directories that the book can link to.
const SOURCES: &[&str] = &[
    "CHANGELOG.md",
    "SECURITY.md",
    "benches/README.md",
    "docs",
    "examples",
];
/// The pages whose links are checked as a repository browser shows them.
const MARKDOWN_GLOBS: &[&str] = &[
    "*.md",
    "benches/*.md",
    "src/*.md",
    "tests/*.md",
    "tests/store/*.md",
    "xtask/*.md",
    "broker/**/*.md",
    "container/**/*.md",
    "core/**/*.md",
    "docs/**/*.md",
    "examples/**/*.md",
];
/// Replaces the front page of `mdbook`, a copy of the first chapter whose relative links do not
/// work at the root.
const FRONT_PAGE: &str = r#"<!DOCTYPE html><meta http-equiv="refresh" content="0; url=docs/guide/getting-started.html">"#;
/// The version of the npm package `@mermaid-js/tiny`, which is Mermaid in one file, without its
/// rarer kinds of diagrams.
const MERMAID_VERSION: &str = "11.17.1";

#[derive(Debug, Default, clap::Args)]
pub(crate) struct Options {
    /// Also open the book in Chromium, and fail if a diagram is not drawn. `release-check` does
    /// this too.
    #[arg(long)]
    pub(crate) check_diagrams: bool,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let shell = &workspace.shell;
    let mdbook = find_or_install(workspace, "mdbook", "mdbook=0.5")?;
    let lychee = find_or_install(workspace, "lychee", "lychee=0.23")?;
    let check_links = || {
        cmd!(
            shell,
            "{lychee} --offline --include-fragments --no-progress"
        )
    };

    check_links()
        .args(MARKDOWN_GLOBS)
        .run()
        .context("a Markdown page has a broken link")?;

    let book = workspace
        .metadata
        .target_directory
        .as_std_path()
        .join("book");
    copy_sources(shell, &book)?;
    shell.copy_file(install_mermaid(workspace)?, book.join("src/mermaid.js"))?;
    cmd!(shell, "{mdbook} build {book}")
        .run()
        .context("cannot build the guide")?;
    let html = book.join("html");
    shell.write_file(html.join("index.html"), FRONT_PAGE)?;

    // A web server may not list directories, so a link to one needs an index. The links of the 404
    // page depend on the address at which the book is served.
    check_links()
        .args(["--index-files", "index.html", "--exclude-path", r"404\.html$"])
        .arg(&html)
        .run()
        .context("a link does not work in the book; link to a file, and list Markdown files in docs/README.md")?;

    if options.check_diagrams {
        install_node_packages(shell)?;
        cmd!(shell, "node {NODE_DIRECTORY}/book-diagrams.js {html}")
            .run()
            .context("a diagram is not drawn")?;
    }
    Ok(())
}

/// Unpacks Mermaid into the target directory, unless it is there, and returns the path of its
/// script.
fn install_mermaid(workspace: &Workspace) -> Result<PathBuf> {
    let shell = &workspace.shell;
    let directory = workspace
        .metadata
        .target_directory
        .as_std_path()
        .join("mermaid")
        .join(MERMAID_VERSION);
    let script = directory.join("package/dist/mermaid.tiny.js");
    if script.exists() {
        return Ok(script);
    }

    shell.create_dir(&directory)?;
    let _directory = shell.push_dir(&directory);
    let archive = cmd!(
        shell,
        "npm pack --silent @mermaid-js/tiny@{MERMAID_VERSION}"
    )
    .read()
    .context("cannot download Mermaid, which needs `npm`")?;
    cmd!(shell, "tar --extract --file {archive}").run()?;
    Ok(script)
}

/// Creates the input of `mdbook` in the directory `book`.
fn copy_sources(shell: &Shell, book: &Path) -> Result<()> {
    let root = book.join("src");
    shell.remove_path(book)?;
    for source in SOURCES {
        copy_recursively(shell, &shell.current_dir().join(source), &root.join(source))?;
    }
    shell.copy_file("docs/book.toml", book.join("book.toml"))?;
    shell.copy_file("docs/diagrams.js", book.join("diagrams.js"))?;
    let index = shell.read_file("docs/README.md")?;
    // The contributors' pages link to the sources, which the book lacks.
    let (summary, _) = index
        .split_once("# For contributors")
        .context("docs/README.md has no part for contributors")?;
    shell.write_file(root.join("SUMMARY.md"), with_links_from_root(summary))?;
    Ok(())
}

fn copy_recursively(shell: &Shell, from: &Path, to: &Path) -> Result<()> {
    if !from.is_dir() {
        // Unlike `copy_file`, `write_file` creates the parent directories.
        shell.write_file(to, shell.read_binary_file(from)?)?;
        return Ok(());
    }
    for entry in shell.read_dir(from)? {
        copy_recursively(shell, &entry, &to.join(entry.strip_prefix(from)?))?;
    }
    Ok(())
}

/// Converts links that are relative to `docs` into links that are relative to the repository's
/// root.
fn with_links_from_root(summary: &str) -> String {
    summary.replace("](", "](docs/").replace("docs/../", "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_links_become_relative_to_the_repository_root() {
        assert_eq!(
            with_links_from_root("[a](guide/a.md) [b](b.md) [c](../C.md)"),
            "[a](docs/guide/a.md) [b](docs/b.md) [c](C.md)"
        );
    }
}
