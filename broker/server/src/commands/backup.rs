//! `corriere backup` and `corriere restore`.

use std::fs::File;
use std::io::{self, BufReader, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use corriere_broker_host::config::EmbeddedBrokerConfig;
use corriere_broker_journal::backup;
use corriere_broker_journal::replica::store_directories;
use corriere_broker_store::fs::{Disk, FileSystem};
use corriere_config::internal::DocumentInternals;
use serde_json::json;
use ureq::http::Method;

use super::broker::{load_configuration, set_data_directory};
use crate::api::{Api, Endpoint};
use crate::signals::temporary_file;
use crate::terminal::{Terminal, progress};

#[derive(Debug, clap::Args)]
pub(crate) struct Backup {
    /// The file to write the backup to, or `-` for standard output.
    file: PathBuf,
    #[command(flatten)]
    endpoint: Endpoint,
}

impl Backup {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        if self.file == Path::new("-") {
            ensure!(
                !io::stdout().is_terminal(),
                "a backup is binary; redirect the output or name a file"
            );
            return download(self.endpoint.client()?, io::stdout().lock());
        }

        let (name, path) = (self.file.display(), std::path::absolute(&self.file)?);
        if let Ok(existing) = path.symlink_metadata() {
            ensure!(
                existing.is_file(),
                "cannot back up to {name}: it is not a regular file"
            );
            terminal.confirm(&format!("overwrite {name}"))?;
        }

        // This may prompt for a password, so it precedes the signal handlers.
        let api = self.endpoint.client()?;
        // A failed backup must not replace an earlier one.
        let (directory, failure) = (path.parent().unwrap_or(&path), || {
            format!("cannot write {name}")
        });
        let mut temporary = temporary_file(directory, terminal).with_context(failure)?;
        download(api, &mut temporary).with_context(|| format!("cannot back up to {name}"))?;
        temporary.as_file().sync_all().with_context(failure)?;
        let bytes = temporary
            .persist(&path)
            .with_context(failure)?
            .metadata()?
            .len();
        Disk.sync_directory(directory).with_context(failure)?;
        terminal.print(
            &json!({ "bytes": bytes }),
            format!("Wrote a backup of {bytes} bytes to {name}."),
        )
    }
}

/// Copies a backup to `output`, and checks that it is complete.
fn download(api: Api, output: impl Write) -> Result<()> {
    let body = api
        .with_silence_limit()
        .request(Method::POST, "backup", Vec::<u8>::new())?;
    let input = progress("Backing up", body.content_length()).wrap_read(body.into_reader());
    let mut tee = Tee {
        input,
        output,
        output_error: None,
    };
    let checked = backup::check(&mut tee);
    if let Some(error) = tee.output_error {
        return Err(error.into());
    }
    checked.context(
        "the backup is incomplete; if the broker gave up, as it does at a damaged message, its log has the reason \
         after `backup abandoned`",
    )?;
    Ok(tee.output.flush()?)
}

/// A reader that also writes what it reads to `output`.
struct Tee<R, W> {
    input: R,
    output: W,
    /// Kept apart, so that a full disk or a closed pipe is not blamed on the broker.
    output_error: Option<io::Error>,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        if let Err(error) = self.output.write_all(&buffer[..count]) {
            self.output_error = Some(error);
            return Err(io::Error::other("cannot write the backup"));
        }
        Ok(count)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// A file written by `corriere backup`, or `-` for standard input. If it is damaged, use
    /// `corriere store repair`.
    file: PathBuf,
    /// The broker's configuration file, which supplies its data directory and its name.
    #[arg(long, short, value_name = "FILE", env = "CORRIERE_CONFIG")]
    config: Option<PathBuf>,
    /// The broker's data directory, as for `corriere broker`. Default: `data` in the current
    /// directory.
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
}

impl Restore {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let (directory, failure) = (self.directory()?, || {
            format!("cannot restore {}", self.file.display())
        });
        let (input, length): (Box<dyn Read>, _) = if self.file == Path::new("-") {
            (Box::new(io::stdin()), None)
        } else {
            let file = File::open(&self.file).with_context(failure)?;
            let length = file.metadata()?.len();
            (Box::new(file), Some(length))
        };
        #[cfg(unix)]
        check_owner(&directory).with_context(failure)?;

        // A store that has lost its checkpoint can still be repaired.
        if store_directories(&directory)
            .iter()
            .any(|it| Disk.list(it).is_ok_and(|files| !files.is_empty()))
        {
            terminal.confirm(&format!("replace all messages in {}", directory.display()))?;
        }

        let files: Arc<dyn FileSystem> = Arc::new(Disk);
        let input = BufReader::new(progress("Restoring", length).wrap_read(input));
        let messages =
            corriere_broker_journal::restore(&files, input, &directory).with_context(failure)?;
        terminal.print(
            &json!({ "messages": messages, "directory": directory }),
            format!(
                "Restored {messages} stored message(s) to {}.",
                directory.display()
            ),
        )
    }

    /// Returns the directory in which `corriere broker` with the same options keeps its store.
    fn directory(&self) -> Result<PathBuf> {
        let mut document = load_configuration(self.config.as_deref())?;
        set_data_directory(&mut document, self.data.as_deref())?;
        let broker = EmbeddedBrokerConfig::of(&document.read(&[])?)
            .context("the configuration has no `[broker]` table")?;
        ensure!(
            broker.store.url.is_none(),
            "`broker.store.url` is set, so the messages are in a database; restore it with the database's own tools"
        );
        let directory = broker
            .data_directory
            .context("`broker.data_directory` is not set")?;
        let directory = std::path::absolute(directory.value)?;
        // `corriere store` takes the store itself, and no broker would read a store inside it.
        ensure!(
            !store_directories(&directory).iter().all(|it| it.is_dir()),
            "{} is a store, not a data directory; pass its parent to --data; nothing was changed",
            directory.display()
        );
        Ok(directory.join(broker.name))
    }
}

/// Fails if root would fill another user's directory with files that this user's broker cannot
/// open.
#[cfg(unix)]
fn check_owner(store: &Path) -> Result<()> {
    use std::os::unix::fs::MetadataExt;

    // The store's own directory is missing after a disk has been replaced.
    let Some(directory) = store.ancestors().take(2).find(|it| it.is_dir()) else {
        return Ok(());
    };
    let (name, owner) = (directory.display(), directory.metadata()?.uid());
    let probe =
        tempfile::tempfile_in(directory).with_context(|| format!("cannot write to {name}"))?;
    ensure!(
        owner == 0 || probe.metadata()?.uid() != 0,
        "{name} belongs to user {owner}, who could not open root's files; run the restore as that user; \
         nothing was changed"
    );
    Ok(())
}
