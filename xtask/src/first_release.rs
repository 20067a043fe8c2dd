//! `cargo xtask prepare-release`: fills in the repository's address and a contact, and changes the
//! documents from "use a checkout" to "use crates.io". Only the first release needs this.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

use crate::workspace::Workspace;

/// The edits, as `(file, old text, new text)`. The new text can contain `{repository}`,
/// `{contact}`, `{version}`, `{exact_version}` and `{date}`.
const EDITS: &[(&str, &str, &str)] = &[
    (
        "Cargo.toml",
        "\nlicense = \"Apache-2.0\"\n",
        "\nlicense = \"Apache-2.0\"\nrepository = \"{repository}\"\n",
    ),
    ("CHANGELOG.md", "(unreleased)", "({date})"),
    (
        "CONTRIBUTING.md",
        "The repository has no public address yet, so send a branch or `git format-patch` to whoever gave you\nyour copy.",
        "Open a pull request at <{repository}>.",
    ),
    (
        "README.md",
        "# REPOSITORY_URL is a placeholder: replace it with the Git URL of this repository.\n\
         corriere = { git = \"REPOSITORY_URL\" }",
        "corriere = \"{version}\"",
    ),
    (
        "README.md",
        "has had no release, no independent audit",
        "has had no independent audit",
    ),
    (
        "SECURITY.md",
        "has not had a release or an independent audit",
        "has not had an independent audit",
    ),
    (
        "SECURITY.md",
        "privately to the maintainers rather",
        "privately to\n<{contact}> rather",
    ),
    (
        "broker/server/deploy/package.sh",
        "maintainers@corriere.invalid",
        "{contact}",
    ),
    (
        "core/src/cargo_feature.rs",
        "git = \\\"REPOSITORY_URL\\\"",
        "version = \\\"{version}\\\"",
    ),
    (
        "docs/guide/getting-started.md",
        "Corriere is not on crates.io yet, so replace the placeholder `REPOSITORY_URL` with its Git URL.\n\n",
        "",
    ),
    (
        "docs/reference/how-corriere-is-tested.md",
        "has not had a release",
        "has had only one release",
    ),
    (
        "docs/guide/limitations.md",
        "has had no release, no independent audit",
        "has had no independent audit",
    ),
    (
        "docs/guide/limitations.md",
        "already hold for `main`",
        "follow Cargo's rules",
    ),
    (
        "docs/broker/server.md",
        "Install it from a checkout of the repository, with",
        "Install it with",
    ),
    (
        "src/lib.rs",
        "the folder `docs` of Corriere's repository",
        "the folder `docs` of [Corriere's repository]({repository})",
    ),
];

/// The edits that apply wherever the guide has the old text.
const GUIDE_EDITS: &[(&str, &str)] = &[
    (
        "corriere-conformance = { git = \"REPOSITORY_URL\" }",
        "corriere-conformance = \"={exact_version}\"",
    ),
    (
        "corriere-provider-kit = { git = \"REPOSITORY_URL\" }",
        "corriere-provider-kit = \"={exact_version}\"",
    ),
    ("{ git = \"REPOSITORY_URL\" }", "\"{version}\""),
    ("git = \"REPOSITORY_URL\",", "version = \"{version}\","),
    ("--path broker/server", "corriere-server"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The public address of the repository, such as `https://github.com/OWNER/corriere`.
    #[arg(long, value_name = "URL")]
    repository: String,
    /// The e-mail address for reports of vulnerabilities, and of the Debian package's maintainer.
    #[arg(long, value_name = "ADDRESS")]
    contact: String,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let Options {
        repository,
        contact,
    } = options;
    ensure!(
        repository.starts_with("https://"),
        "the repository `{repository}` is not an `https://` URL"
    );
    ensure!(
        contact.contains('@') && !contact.contains(char::is_whitespace),
        "the contact `{contact}` is not a plain e-mail address"
    );
    ensure!(
        !is_done(workspace)?,
        "Cargo.toml already has a `repository`, so the release has been prepared"
    );
    for (path, text) in edited_files(workspace, options)? {
        workspace.shell.write_file(path, text)?;
    }
    eprintln!("Review the changes with `git diff`, and commit them.");
    Ok(())
}

/// Returns whether this task has been run on the workspace.
pub(crate) fn is_done(workspace: &Workspace) -> Result<bool> {
    Ok(workspace.facade()?.repository.is_some())
}

/// Returns the new text of each file. Nothing is written, so an edit that does not apply leaves no
/// half-edited tree.
fn edited_files(workspace: &Workspace, options: &Options) -> Result<BTreeMap<PathBuf, String>> {
    let shell = &workspace.shell;
    let version = &workspace.facade()?.version;
    let date = cmd!(shell, "date +%F").read()?;
    let fill_in = |text: &str| {
        text.replace("{repository}", &options.repository)
            .replace("{contact}", &options.contact)
            .replace("{version}", &format!("{}.{}", version.major, version.minor))
            .replace("{exact_version}", &version.to_string())
            .replace("{date}", &date)
    };

    let mut files = BTreeMap::new();
    for (path, old, new) in EDITS {
        let text = load(shell, &mut files, Path::new(path))?;
        ensure!(
            text.contains(old),
            "{path} does not contain {old:?}; update `EDITS` in {}",
            file!()
        );
        *text = text.replace(old, &fill_in(new));
    }
    for package in workspace.published_packages() {
        let text = load(shell, &mut files, package.manifest_path.as_std_path())?;
        *text = text.replace(
            "license.workspace = true\n",
            "license.workspace = true\nrepository.workspace = true\n",
        );
    }
    for path in workspace.files(shell.current_dir().join("docs"), ".md")? {
        let text = load(shell, &mut files, &path)?;
        for (old, new) in GUIDE_EDITS {
            *text = text.replace(old, &fill_in(new));
        }
    }
    Ok(files)
}

/// Returns the text of the file `path` with the edits so far.
fn load<'a>(
    shell: &Shell,
    files: &'a mut BTreeMap<PathBuf, String>,
    path: &Path,
) -> Result<&'a mut String> {
    Ok(match files.entry(shell.current_dir().join(path)) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(entry) => entry.insert(
            shell
                .read_file(path)
                .context("cannot prepare the release")?,
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_apply_and_leave_no_placeholder() {
        let workspace = Workspace::load().unwrap();
        if is_done(&workspace).unwrap() {
            return;
        }
        let options = Options {
            repository: "https://example.com/r".into(),
            contact: "a@example.com".into(),
        };
        let files = edited_files(&workspace, &options).unwrap();
        for (path, text) in &files {
            assert!(
                !text.contains("REPOSITORY_URL"),
                "{} still has the placeholder",
                path.display()
            );
        }

        for package in workspace.published_packages() {
            assert!(
                files[package.manifest_path.as_std_path()]
                    .contains("\nrepository.workspace = true\n")
            );
        }
    }
}
