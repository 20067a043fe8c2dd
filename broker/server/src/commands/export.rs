//! `corriere export` and `corriere import`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use corriere_broker_admin::model::{ImportResult, Record};
use corriere_broker_store::fs::{Disk, FileSystem};
use serde_json::json;
use ureq::SendBody;
use ureq::http::Method;

use super::Incomplete;
use super::messages::open_input;
use crate::api::{Endpoint, parse, query};
use crate::input;
use crate::signals::temporary_file;
use crate::terminal::{Terminal, progress};

#[derive(Debug, clap::Args)]
pub(crate) struct Export {
    /// The file to write the export to, or `-` for standard output. An export that lacks damaged
    /// messages goes to `FILE.partial-N` instead.
    file: PathBuf,
    /// Export only this queue. Pass `topic://NAME` to export only the durable subscriptions of a
    /// topic.
    #[arg(long)]
    destination: Option<String>,
    #[command(flatten)]
    endpoint: Endpoint,
}

impl Export {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let name = self.file.display();
        let is_piped = self.file == Path::new("-");
        if !is_piped && let Ok(existing) = self.file.symlink_metadata() {
            ensure!(
                existing.is_file(),
                "cannot export to {name}: it is not a regular file"
            );
            terminal.confirm(&format!("overwrite {name}"))?;
        }

        let path = format!(
            "export?{}",
            query(&[("destination", self.destination.as_deref())])
        );
        let body = self.endpoint.client()?.request(Method::GET, &path, ())?;
        let contents = if is_piped {
            let mut out = io::stdout().lock();
            let contents = check_records(BufReader::new(body.into_reader()), &mut out)?;
            out.flush()?;
            contents
        } else {
            let (contents, saved) = save(body.into_reader(), &self.file, terminal)
                .with_context(|| format!("cannot export to {name}"))?;
            let (messages, unreadable) =
                (contents.messages, contents.unreadable.values().sum::<u64>());
            terminal.print(
                &json!({ "messages": messages, "unreadable": unreadable, "file": saved.display().to_string() }),
                format!("Exported {messages} message(s) to {}.", saved.display()),
            )?;
            contents
        };
        let mut problems = Vec::new();
        for (source, count) in &contents.unreadable {
            problems.push(format!(
                "the export lacks {count} unreadable message(s) of {source}"
            ));
        }

        if !contents.omissions.is_empty() {
            problems.push(format!(
                "the export omits {} with their messages; only `corriere backup` copies them",
                contents.omissions.join(" and ")
            ));
        }
        ensure!(problems.is_empty(), Incomplete(problems.join("; ")));
        Ok(())
    }
}

/// A summary of an export.
struct Contents {
    messages: u64,
    /// Describes each kind of state that the export lacks.
    omissions: Vec<String>,
    /// The number of damaged messages of each queue, subscription or topic.
    unreadable: BTreeMap<String, u64>,
}

/// Writes the export to a temporary file and then renames it, so that neither a failed nor a
/// partial export replaces an earlier one. Also returns the file's name.
fn save(export: impl Read, path: &Path, terminal: Terminal) -> Result<(Contents, PathBuf)> {
    let absolute = std::path::absolute(path)?;
    let directory = absolute.parent().unwrap_or(&absolute);
    let mut temporary = temporary_file(directory, terminal)?;
    io::copy(
        &mut progress("Exporting", None).wrap_read(export),
        &mut temporary,
    )?;
    let contents = verify(temporary.as_file())?;
    temporary.as_file().sync_all()?;
    let path = if contents.unreadable.is_empty() {
        path.to_owned()
    } else {
        partial_name(path)
    };
    temporary.persist(&path)?;
    Disk.sync_directory(directory)?;
    Ok((contents, path))
}

/// Returns the first of `path.partial-1`, `path.partial-2` and so on that does not exist.
fn partial_name(path: &Path) -> PathBuf {
    let mut number = 1;
    loop {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".partial-{number}"));
        if !Path::new(&name).exists() {
            return name.into();
        }
        number += 1;
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Import {
    /// A file written by `corriere export`, or `-` for standard input.
    file: PathBuf,
    #[command(flatten)]
    endpoint: Endpoint,
}

impl Import {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let failure = || format!("cannot import {}", self.file.display());
        let mut file = open_seekable(&self.file)
            .and_then(as_utf8)
            .with_context(failure)?;
        // An import is not atomic, so reject a corrupt file before the broker receives any part of
        // it.
        for (source, count) in verify(&file).with_context(failure)?.unreadable {
            terminal.warn(&format!(
                "the export lacks {count} unreadable message(s) of {source}"
            ));
        }

        file.rewind()?;
        let api = self.endpoint.client()?;
        // A rejected upload would appear as a broken pipe, so check the credentials with a small
        // request.
        api.request(Method::GET, "overview", ())?;
        let upload = SendBody::from_owned_reader(
            progress("Importing", Some(file.metadata()?.len())).wrap_read(file),
        );
        let result: ImportResult = parse(
            api.request(Method::POST, "import", upload)
                .with_context(failure)?,
        )?;
        let ImportResult {
            queues,
            subscriptions,
            messages,
            ..
        } = result;
        terminal.print(
            &result,
            format!(
                "Imported {messages} message(s) into {queues} queue(s) and {subscriptions} subscription(s)."
            ),
        )
    }
}

/// Opens the file at `path`. The standard input or a pipe is first copied to a temporary file.
fn open_seekable(path: &Path) -> Result<File> {
    if path != Path::new("-") && path.metadata()?.is_file() {
        return Ok(File::open(path)?);
    }
    let mut copy = tempfile::tempfile()?;
    io::copy(&mut open_input(None, Some(path))?, &mut copy)?;
    Ok(copy)
}

/// Returns `file`, or a copy in plain UTF-8 if an editor or PowerShell has given it a byte order
/// mark.
fn as_utf8(mut file: File) -> Result<File> {
    file.rewind()?;
    if !matches!(BufReader::new(&file).fill_buf()?, [0xef | 0xfe | 0xff, ..]) {
        return Ok(file);
    }
    file.rewind()?;
    let mut copy = io::BufWriter::new(tempfile::tempfile()?);
    for line in input::lines(file)? {
        writeln!(copy, "{}", line?)?;
    }
    Ok(copy.into_inner()?)
}

/// Checks that `file` contains a complete export.
fn verify(mut file: &File) -> Result<Contents> {
    file.rewind()?;
    let reader =
        BufReader::new(progress("Verifying", Some(file.metadata()?.len())).wrap_read(file));
    check_records(reader, &mut io::sink())
}

/// Copies an export from `reader` to `copy`, and checks that it is complete.
fn check_records(reader: impl BufRead, copy: &mut impl Write) -> Result<Contents> {
    let (mut count, mut omissions, mut unreadable) =
        (0, Vec::new(), BTreeMap::<String, u64>::new());
    for (line, number) in reader.lines().zip(1_u64..) {
        let line = line.context("cannot read the export")?;
        writeln!(copy, "{line}")?;
        match serde_json::from_str(&line)
            .with_context(|| format!("line {number} is not a valid export record"))?
        {
            Record::Message(_) | Record::Retained { .. } | Record::Transfer { .. } => count += 1,
            Record::Omitted {
                prepared_branches,
                mqtt_subscriptions,
            } => {
                if prepared_branches > 0 {
                    omissions.push(format!("{prepared_branches} prepared XA branch(es)"));
                }
                if mqtt_subscriptions > 0 {
                    omissions.push(format!(
                        "{mqtt_subscriptions} MQTT session(s) or shared subscription(s)"
                    ));
                }
            }
            Record::Unreadable {
                source, messages, ..
            } => *unreadable.entry(source).or_default() += messages,
            Record::End { messages } => {
                ensure!(
                    messages == count,
                    "the export should contain {messages} messages but contains {count}"
                );
                return Ok(Contents {
                    messages,
                    omissions,
                    unreadable,
                });
            }
            _ => {}
        }
    }
    bail!("the export is truncated: it has no `end` record")
}
