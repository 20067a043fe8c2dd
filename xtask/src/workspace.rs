//! Helpers for reading workspace metadata and running Cargo.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use cargo_metadata::{Metadata, MetadataCommand, Package, Target};
use xshell::{Cmd, Shell};

pub(crate) struct Workspace {
    /// A shell whose working directory is the workspace root.
    pub(crate) shell: Shell,
    /// The output of `cargo metadata` for the workspace members, excluding their dependencies.
    pub(crate) metadata: Metadata,
}

impl Workspace {
    pub(crate) fn load() -> Result<Self> {
        let metadata = MetadataCommand::new().no_deps().exec()?;
        let shell = Shell::new()?;
        shell.change_dir(&metadata.workspace_root);
        Ok(Self { shell, metadata })
    }

    /// Returns the package `corriere`.
    pub(crate) fn facade(&self) -> Result<&Package> {
        self.metadata
            .root_package()
            .context("the workspace has no root package")
    }

    /// Returns the packages that go to crates.io.
    pub(crate) fn published_packages(&self) -> Vec<&Package> {
        self.metadata
            .packages
            .iter()
            .filter(|package| package.publish.is_none())
            .collect()
    }

    /// Builds a `cargo --locked` command from whitespace-separated arguments.
    pub(crate) fn cargo(&self, args: &str) -> Cmd<'_> {
        let cargo = self.shell.var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = self
            .shell
            .cmd(cargo)
            .arg("--locked")
            .args(args.split_whitespace());
        // Cargo set these variables for xtask itself. Some build scripts watch them, so passing
        // them on would invalidate the builds that were started directly.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| {
                name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
            }) {
                command = command.env_remove(name);
            }
        }
        command.set_quiet(false);
        command
    }

    /// Builds a `cargo test` command for the whole workspace.
    ///
    /// To run fewer tests, add target flags such as `--test`. Avoid `-p`, because selecting
    /// packages changes the enabled features and so forces a rebuild.
    pub(crate) fn cargo_test(&self) -> Cmd<'_> {
        self.cargo("test --workspace --all-features --no-fail-fast")
    }

    /// Returns the `cargo test` arguments for each entry that a `Cargo.toml` lists under
    /// `package.metadata.xtask.<group>`: a `--test=NAME` flag, and a filter if the entry is
    /// `NAME/MODULE`.
    pub(crate) fn test_group(&self, group: &str) -> Result<Vec<Vec<String>>> {
        let mut entries = Vec::new();
        for package in &self.metadata.packages {
            for entry in package.metadata["xtask"][group]
                .as_array()
                .into_iter()
                .flatten()
            {
                let entry = entry.as_str().unwrap_or_default();
                let (name, module) = entry.split_once('/').unwrap_or((entry, ""));
                let Some(target) = test_targets(package).find(|target| target.name == name) else {
                    bail!(
                        "{}: unknown test binary `{name}` in group `{group}`",
                        package.manifest_path
                    );
                };
                let mut args = vec![format!("--test={name}")];
                if !module.is_empty() {
                    // A filter that matches nothing would pass silently.
                    ensure!(
                        target.src_path.with_file_name(module).is_dir(),
                        "{}: unknown test module `{entry}` in group `{group}`",
                        package.manifest_path
                    );
                    args.push(format!("{}::", module.replace('/', "::")));
                }
                entries.push(args);
            }
        }

        ensure!(
            !entries.is_empty(),
            "no manifest defines the test group `{group}`"
        );
        Ok(entries)
    }

    /// Lists the Rust files under `directory`, skipping hidden directories and build output.
    pub(crate) fn rust_files(&self, directory: impl AsRef<Path>) -> Result<Vec<PathBuf>> {
        self.files(directory, ".rs")
    }

    /// Like [`Self::rust_files`], for the files whose names end with `extension`.
    pub(crate) fn files(
        &self,
        directory: impl AsRef<Path>,
        extension: &str,
    ) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for path in self.shell.read_dir(directory)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_dir() && name != "target" && !name.starts_with('.') {
                files.extend(self.files(&path, extension)?);
            } else if name.ends_with(extension) {
                files.push(path);
            }
        }
        Ok(files)
    }
}

/// Runs a `cargo test` command. If it fails, the error repeats the failed tests and their panic
/// messages, which would otherwise be thousands of lines from the end of the log.
///
/// Also fails if no test has run, which Cargo counts as a success.
pub(crate) fn run_tests(command: Cmd<'_>) -> Result<()> {
    let description = command.to_string();
    eprintln!("$ {description}");
    let mut child = Command::from(command).stdout(Stdio::piped()).spawn()?;
    let mut failures = Failures::default();
    let mut has_run_a_test = false;
    for line in BufReader::new(child.stdout.take().context("the output is not piped")?).split(b'\n')
    {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        println!("{line}");
        failures.read(&line);
        if let Some(counts) = line.strip_prefix("test result: ") {
            has_run_a_test |= !counts.contains(" 0 passed");
        }
    }
    let status = child.wait()?;
    ensure!(
        status.success(),
        "`{description}` failed with {status}\n{}",
        failures.lines.join("\n")
    );
    ensure!(has_run_a_test, "no test matches `{description}`");
    Ok(())
}

/// Fails unless each of `filters` matches an ignored test of the `cargo test` command. With several
/// filters, [`run_tests`] cannot notice that one of them is out of date.
pub(crate) fn check_filters(command: Cmd<'_>, filters: &[&str]) -> Result<()> {
    let names = command.args(["--", "--ignored", "--list"]).read()?;
    let unmatched: Vec<_> = filters
        .iter()
        .filter(|filter| !names.contains(**filter))
        .map(ToString::to_string)
        .collect();
    report_violations("these filters match no ignored test", &unmatched)
}

/// The lines of the test harness's output that explain a failure.
#[derive(Default)]
struct Failures {
    lines: Vec<String>,
    /// How many more lines of the current panic message to keep.
    remaining: usize,
}

impl Failures {
    fn read(&mut self, line: &str) {
        if line.starts_with("---- ") {
            self.remaining = 1;
        } else if line.contains(" panicked at ") {
            self.remaining = 5;
        }
        if self.remaining > 0 {
            self.remaining -= 1;
            self.lines.push(line.chars().take(300).collect());
        }
    }
}

fn test_targets(package: &Package) -> impl Iterator<Item = &Target> {
    package.targets.iter().filter(|target| target.is_test())
}

/// Returns an error that lists the `violations` of `rule`, one per line. Returns `Ok` if
/// `violations` is empty.
pub(crate) fn report_violations(rule: &str, violations: &[String]) -> Result<()> {
    ensure!(
        violations.is_empty(),
        "{rule}:\n  - {}",
        violations.join("\n  - ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_binary_in_a_test_group_is_rejected() {
        let mut workspace = Workspace::load().unwrap();
        for group in ["randomized", "timing", "chaos"] {
            workspace.test_group(group).unwrap();
        }
        workspace.metadata.packages[0].metadata["xtask"]["chaos"] = vec!["typo"].into();
        let error = workspace.test_group("chaos").unwrap_err().to_string();
        assert!(error.contains("unknown test binary `typo`"), "{error}");
    }

    #[test]
    fn module_in_a_test_group_becomes_a_filter() {
        assert_eq!(
            Workspace::load().unwrap().test_group("chaos").unwrap(),
            [["--test=stress", "chaos::"]]
        );
    }

    #[test]
    fn error_of_a_test_run_repeats_the_failed_test_and_its_panic() {
        let output =
            "test a ... ok\n---- b stdout ----\nnoise\nthread 'b' panicked at b.rs:1:\nwhy";
        let shell = Shell::new().unwrap();
        let command = shell
            .cmd("sh")
            .args(["-c", "echo \"$OUTPUT\"; exit 1"])
            .env("OUTPUT", output);
        let error = run_tests(command).unwrap_err().to_string();
        assert!(
            error.ends_with("\n---- b stdout ----\nthread 'b' panicked at b.rs:1:\nwhy"),
            "{error}"
        );
    }

    #[test]
    fn run_fails_unless_some_binary_has_run_a_test() {
        let shell = Shell::new().unwrap();
        let run = |counts: [&str; 2]| {
            let summary = "test result: ok. %s passed; 0 failed; 3 ignored\n";
            run_tests(shell.cmd("printf").arg(summary).args(counts))
        };

        run(["10", "0"]).unwrap();
        let error = run(["0", "0"]).unwrap_err().to_string();
        assert!(error.starts_with("no test matches"), "{error}");
    }

    #[test]
    fn filter_without_a_test_is_named() {
        let shell = Shell::new().unwrap();
        let list = shell.cmd("echo").arg("outbox::sends: test");
        let error = check_filters(list, &["outbox::", "renamed"]).unwrap_err();
        assert!(error.to_string().ends_with(":\n  - renamed"), "{error}");
    }

    #[test]
    fn violations_are_reported_one_per_line() {
        let error = report_violations("rule", &["first".into(), "second".into()]).unwrap_err();
        assert_eq!(error.to_string(), "rule:\n  - first\n  - second");
    }
}
