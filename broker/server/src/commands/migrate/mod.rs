//! The `corriere migrate` command, which translates an `activemq.xml`. Its `--drain` option is in
//! [`drain`].
//!
//! The modules named after parts of that file read what they can translate. `unread` then judges
//! everything else, so nothing is ignored by accident.

mod broker;
mod connectors;
mod output;
mod permissions;
mod policies;
mod properties;
mod routing;
mod translator;
mod unread;
mod users;
mod xml;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use corriere_core::encoding;
use serde_json::json;
use tempfile::NamedTempFile;

use self::output::printable;
use self::translator::{Access, Finding, Severity, Translator};
use super::{Incomplete, drain};
use crate::terminal::Terminal;

const USERS_FILE: &str = "users.toml";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// ActiveMQ's configuration file. The translation goes to standard output, and the report to
    /// standard error.
    #[arg(
        value_name = "activemq.xml",
        required_unless_present = "drain",
        conflicts_with = "drain"
    )]
    file: Option<PathBuf>,
    /// Value of a `${NAME}` placeholder; may be repeated. Overrides the properties files and the
    /// environment.
    #[arg(short = 'D', value_name = "NAME=VALUE", conflicts_with = "drain")]
    define: Vec<String>,
    /// Directory for the users file, passwords and certificates that the configuration refers to.
    #[arg(
        long,
        value_name = "DIR",
        default_value = ".",
        conflicts_with = "drain"
    )]
    directory: PathBuf,
    /// Who may use the broker, if the file has no users.
    #[arg(long, value_enum, conflicts_with = "drain")]
    access: Option<Access>,
    #[command(flatten)]
    backlog: drain::Options,
}

impl Options {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        match &self.file {
            Some(file) => translate(file, &self, terminal),
            None => self.backlog.run(terminal),
        }
    }
}

fn translate(file: &Path, options: &Options, terminal: Terminal) -> Result<()> {
    let mut translator = Translator {
        source_directory: std::path::absolute(file)?
            .parent()
            .context("expected a file")?
            .to_owned(),
        directory: std::path::absolute(&options.directory)?,
        access: options.access,
        ..Translator::default()
    };
    for definition in &options.define {
        let (name, value) = definition
            .split_once('=')
            .context("expected `-D NAME=VALUE`")?;
        translator
            .overrides
            .insert(name.to_owned(), value.to_owned());
    }
    let bytes = properties::read(file)?;
    let name = printable(&file.to_string_lossy());
    let failed = || format!("cannot translate {name}");
    let text = encoding::decode_xml(&bytes, None).with_context(failed)?;
    translator
        .translate(&xml::parse(&text).with_context(failed)?)
        .with_context(failed)?;
    // Validation reads these files.
    let files = write_private_files(&translator, terminal)?;

    let Translator {
        mut settings,
        mut findings,
        ..
    } = translator;
    for (index, reason) in output::reject_invalid(&mut settings)? {
        let setting = &settings[index];
        findings.push(Finding {
            line: setting.line,
            severity: Severity::Change,
            subject: printable(&format!("<{}>", setting.element)),
            advice: printable(&format!("is commented out until you fix this: {reason}")),
        });
    }
    findings.sort_by_key(|finding| (finding.severity == Severity::Note, finding.line));
    let changes = findings
        .iter()
        .filter(|finding| finding.severity == Severity::Change)
        .count();
    let mut comments = format!("# Translated from {name} by `corriere migrate`.\n");
    let mut report = Vec::new();
    for Finding {
        line,
        severity,
        subject,
        advice,
    } in &findings
    {
        let severity = if *severity == Severity::Change {
            "change"
        } else {
            "note"
        };
        comments += &format!("# Line {line}, {severity}: {subject}: {advice}\n");
        report.push(format!("{name}:{line}: {severity}: {subject}: {advice}"));
    }
    report.extend(files.iter().map(|path| format!("Wrote {path}.")));
    if changes == 0 {
        report.push(
            "Nothing is left to decide. Read the notes, and run the configuration.".to_owned(),
        );
    }
    let configuration = comments + &output::render(&settings);
    terminal.print(
        &json!({ "configuration": configuration, "findings": findings, "files": files }),
        &configuration,
    )?;
    if !terminal.json {
        for line in report {
            writeln!(io::stderr(), "{line}")?;
        }
    }
    ensure!(
        changes == 0,
        Incomplete(format!(
            "decide on {changes} change(s) before you run the configuration"
        ))
    );
    Ok(())
}

/// Writes the users and the secrets so that only their owner can read them, and returns the paths.
fn write_private_files(translator: &Translator, terminal: Terminal) -> Result<Vec<String>> {
    let users_file = translator.directory.join(USERS_FILE);
    let mut paths: Vec<&PathBuf> = translator.secrets.iter().map(|(path, _)| path).collect();
    if translator.users.is_some() {
        paths.push(&users_file);
    }

    if !paths.is_empty() {
        let directory = &translator.directory;
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }

    let existing: Vec<_> = paths
        .iter()
        .filter(|path| fs::symlink_metadata(path).is_ok())
        .collect();
    for path in &existing {
        terminal.confirm(&format!("replace {}", path.display()))?;
    }

    // A file that is replaced in place would keep its permissions.
    for path in existing {
        fs::remove_file(path).with_context(|| format!("cannot replace {}", path.display()))?;
    }
    for (path, secret) in &translator.secrets {
        let failed = || format!("cannot write {}", path.display());
        let mut file = NamedTempFile::new_in(&translator.directory).with_context(failed)?;
        file.write_all(secret.as_bytes()).with_context(failed)?;
        file.persist_noclobber(path).with_context(failed)?;
    }

    if let Some(users) = &translator.users {
        users.save(&users_file)?;
    }
    Ok(paths
        .iter()
        .map(|path| path.display().to_string())
        .collect())
}
