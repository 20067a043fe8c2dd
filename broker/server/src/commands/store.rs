//! `corriere store`: offline inspection and repair of a broker's message store.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use corriere_broker_journal::inspect::{self, Finding, RepairReport};
use corriere_broker_store::fs::{Disk, FileSystem};
use serde_json::json;

use super::Incomplete;
use crate::terminal::{Terminal, progress};

pub(crate) const AFTER_HELP: &str = "\
A broker's store directory is <data directory>/<broker name>, by default data/local. Stop the broker first.
No command modifies the store that it reads.";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Check every batch, record and live message for corruption.
    Verify {
        /// Store directory.
        dir: PathBuf,
    },
    /// Print the live messages as JSON, one per line.
    Dump {
        /// Store directory.
        dir: PathBuf,
    },
    /// List the journal segments and the reason each is retained.
    Segments {
        /// Store directory.
        dir: PathBuf,
    },
    /// Copy all recoverable data into a new store.
    Repair {
        /// Store directory to read, or a backup file that `corriere restore` refuses.
        source: PathBuf,
        /// New or empty directory for the repaired store.
        dest: PathBuf,
    },
}

impl Command {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let files: Arc<dyn FileSystem> = Arc::new(Disk);
        match self {
            Self::Verify { dir } => {
                let spinner = progress("Verifying", None);
                let report = inspect::verify(&files, &dir)?;
                drop(spinner);
                let (segments, records, messages) =
                    (report.segments, report.records, report.messages);
                let (corrupt, torn) =
                    (describe(&report.findings), describe(report.torn.as_slice()));
                let result = if corrupt.is_empty() {
                    "no errors".to_owned()
                } else {
                    format!("{} error(s)", corrupt.len())
                };
                let details = lines("corrupt", &corrupt) + &lines("torn write", &torn);
                terminal.print(
                    &json!({ "segments": segments, "messages": messages, "corrupt": corrupt, "torn": torn }),
                    format!(
                        "{details}{segments} segments, {records} records, {messages} live messages: {result}"
                    ),
                )?;
                ensure!(
                    corrupt.is_empty(),
                    Incomplete("the store is corrupt".to_owned())
                );
            }
            Self::Dump { dir } => {
                let mut out = BufWriter::new(io::stdout().lock());
                let report = inspect::dump(&files, &dir, &mut out)?;
                out.flush()?;
                let (unreadable, total) = (report.unreadable, report.messages);
                ensure!(
                    unreadable == 0,
                    Incomplete(format!(
                        "{unreadable} of {total} messages could not be read"
                    ))
                );
            }
            Self::Segments { dir } => {
                ensure!(
                    !terminal.json,
                    "`corriere store segments` does not support --json"
                );
                inspect::explain(&files, &dir, &mut io::stdout().lock())?;
            }
            Self::Repair { source, dest } => {
                let spinner = progress("Repairing", None);
                let (report, damage) = if source.is_file() {
                    repair_backup(&files, &source, &dest)?
                } else {
                    (inspect::repair(&files, &source, &dest)?, None)
                };
                drop(spinner);
                let (mut lost, notes) = (describe(&report.lost), describe(&report.notes));
                lost.extend(damage.map(|error| format!("{}: {error}", source.display())));
                let details = lines("lost", &lost) + &lines("note", &notes);
                terminal.print(
                    &json!({ "messages": report.messages, "lost": lost, "notes": notes }),
                    format!(
                        "{details}{} live messages recovered to {}",
                        report.messages,
                        dest.display()
                    ),
                )?;
                ensure!(
                    lost.is_empty(),
                    Incomplete("some data could not be recovered".to_owned())
                );
            }
        }
        Ok(())
    }
}

/// Unpacks a backup next to `dest`, and repairs that copy. Also returns what is wrong with the file
/// as a whole.
fn repair_backup(
    files: &Arc<dyn FileSystem>,
    backup: &Path,
    dest: &Path,
) -> Result<(RepairReport, Option<io::Error>)> {
    let failure = || {
        format!(
            "cannot unpack {} next to {}",
            backup.display(),
            dest.display()
        )
    };
    let absolute = std::path::absolute(dest)?;
    let unpacked =
        tempfile::tempdir_in(absolute.parent().unwrap_or(&absolute)).with_context(failure)?;
    let input = BufReader::new(File::open(backup).with_context(failure)?);
    let damage =
        corriere_broker_journal::unpack(&**files, input, unpacked.path()).with_context(failure)?;
    Ok((inspect::repair(files, unpacked.path(), dest)?, damage))
}

fn describe(findings: &[Finding]) -> Vec<String> {
    findings.iter().map(ToString::to_string).collect()
}

fn lines(label: &str, findings: &[String]) -> String {
    findings.iter().fold(String::new(), |text, finding| {
        text + label + ": " + finding + "\n"
    })
}
