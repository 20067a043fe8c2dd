//! The layout and locking of a broker's data directory. The directory can be copied or moved,
//! because its location is not recorded in any of its files.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{env, fs, io, process};

use corriere_broker_store::fs::{
    DataFile, FileEntry, FileSystem, Lock, LockError, NonFileEntry, OpenMode, is_full,
    is_out_of_handles,
};

use super::error::OpenError;
use super::format::batch::MAX_SEGMENT_BYTES;
use super::format::{STORE_VERSION, unsupported};

/// The path of the checkpoint file, relative to the store's directory.
pub const CHECKPOINT_PATH: &str = "kr-store/state";
/// The subdirectory that holds the segments and the large message files.
pub const JOURNAL_DIRECTORY: &str = "journal";

/// The start of the name of the empty file that records a directory's [`STORE_VERSION`]. Unlike
/// contents, a name cannot be torn and needs no space.
const FORMAT_PREFIX: &str = "format-";

/// A broker's data directory.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    root: PathBuf,
}

impl Directory {
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
        }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the directory that holds segments and large message files.
    pub(crate) fn journal(&self) -> PathBuf {
        self.root.join("journal")
    }

    pub(crate) fn checkpoint(&self) -> PathBuf {
        self.root.join("kr-store").join("state")
    }

    pub(crate) fn attempts(&self) -> PathBuf {
        self.root.join("attempts")
    }

    /// Returns the path of the repair-in-progress marker file.
    pub(crate) fn repair_marker(&self) -> PathBuf {
        self.root.join("unfinished-repair")
    }

    /// Fails if another version has written to this directory. Call this before anything is
    /// written, even the lock.
    pub(crate) fn check_format(&self, files: &dyn FileSystem) -> Result<(), OpenError> {
        // A directory that cannot be listed is new, or cannot be locked either, which gives a
        // better error.
        for FileEntry { name, .. } in files.list(&self.root).unwrap_or_default() {
            let Some(Ok(version)) = name.strip_prefix(FORMAT_PREFIX).map(str::parse::<u64>) else {
                continue;
            };
            if version != u64::from(STORE_VERSION) {
                return Err(OpenError::UnsupportedFormat {
                    file: self.root.clone(),
                    reason: unsupported("store", version, STORE_VERSION.into()),
                });
            }
        }
        Ok(())
    }

    /// Records the directory's version. The checkpoint has a version too, so the file need not be
    /// durable, and its creation can wait for the next startup.
    pub(crate) fn record_format(&self, files: &dyn FileSystem) -> Result<(), OpenError> {
        let path = self.root.join(format!("{FORMAT_PREFIX}{STORE_VERSION}"));
        match files.open(&path, OpenMode::OpenOrCreate) {
            Err(error) if !is_full(&error) && !is_out_of_handles(&error) => {
                Err(OpenError::Io { path, error })
            }
            _ => Ok(()),
        }
    }

    /// Fails if this directory is the incomplete output of an interrupted repair.
    pub(crate) fn check_no_unfinished_repair(
        &self,
        files: &dyn FileSystem,
    ) -> Result<(), OpenError> {
        let path = self.repair_marker();
        let source = match read_text(files, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            // The repair was interrupted before it recorded its source.
            Ok(source) if source.is_empty() => "the original directory".to_owned(),
            source => source.map_err(OpenError::io(&path))?,
        };
        Err(OpenError::UnfinishedRepair {
            directory: self.root.clone(),
            source_directory: source,
        })
    }

    /// Creates the data directory and its subdirectories if necessary, then locks the data
    /// directory. See [`DirLock`](super::dir_lock::DirLock) for the locks.
    pub(crate) fn lock(&self, files: &dyn FileSystem) -> Result<Box<dyn Lock>, OpenError> {
        files
            .create_directory(&self.root)
            .map_err(OpenError::io(&self.root))?;
        let root = self.lock_root(files)?;
        for directory in [self.root.join("kr-store"), self.journal()] {
            files
                .create_directory(&directory)
                .map_err(OpenError::io(&directory))?;
        }
        let file = files
            .lock(&self.lock_file(), &holder())
            .map_err(|error| self.lock_error(error))?;
        Ok(Box::new(Vec::from_iter([file].into_iter().chain(root))))
    }

    /// Locks the directory for inspection. Creates no files other than the lock file.
    pub(crate) fn lock_read_only(
        &self,
        files: &dyn FileSystem,
    ) -> Result<Box<dyn Lock>, OpenError> {
        let (root, path) = (self.lock_root(files)?, self.lock_file());
        let result = match files.lock(&path, &holder()) {
            Err(LockError::Io(error)) if is_read_only_error(&error) => files.lock_read_only(&path),
            result => result,
        };
        let file = match result {
            // A read-only copy need not have a lock file.
            Err(LockError::Io(error)) if error.kind() == io::ErrorKind::NotFound => None,
            result => Some(result.map_err(|error| self.lock_error(error))?),
        };

        // A broker on another machine may have lost its lock file. The tool does not keep this
        // lock, because it reads the checkpoint through other handles.
        match files
            .open(&self.checkpoint(), OpenMode::Existing)
            .and_then(DataFile::try_lock)
        {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(OpenError::locked(&self.root))
            }
            _ => Ok(Box::new(Vec::from_iter(file.into_iter().chain(root)))),
        }
    }

    fn lock_root(&self, files: &dyn FileSystem) -> Result<Option<Box<dyn Lock>>, OpenError> {
        match files.lock_directory(&self.root) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                // Only read the lock file: locking it could make a broker fail that is just
                // starting.
                let holder = read_text(files, &self.lock_file()).unwrap_or_default();
                if holder.is_empty() {
                    return Err(OpenError::locked(&self.root));
                }
                Err(OpenError::Locked {
                    directory: self.root.clone(),
                    holder,
                })
            }
            result => result.map_err(OpenError::io(&self.root)),
        }
    }

    fn lock_file(&self) -> PathBuf {
        self.root.join("lock")
    }

    fn lock_error(&self, error: LockError) -> OpenError {
        match error {
            LockError::Held { holder } => OpenError::Locked {
                directory: self.root.clone(),
                holder,
            },
            LockError::Io(error) => OpenError::Io {
                path: self.lock_file(),
                error,
            },
        }
    }

    /// Validates the journal directory. Fails if an entry is named like a journal file but is not a
    /// regular file, or if a segment exceeds the maximum size.
    pub(crate) fn check_entries(&self, files: &dyn FileSystem) -> Result<(), OpenError> {
        let journal = self.journal();
        let unexpected = |name: &str, reason: String| {
            Err(OpenError::UnexpectedEntry {
                path: journal.join(name),
                reason,
            })
        };
        for NonFileEntry { name, kind } in files
            .list_non_files(&journal)
            .map_err(OpenError::io(&journal))?
        {
            if is_spare(&name) || is_data_file(&name) {
                return unexpected(&name, format!("expected a file, found {kind}"));
            }
        }

        for FileEntry { name, length } in files.list(&journal).map_err(OpenError::io(&journal))? {
            if name.ends_with(".journal") && length > MAX_SEGMENT_BYTES {
                let max = MAX_SEGMENT_BYTES;
                return unexpected(
                    &name,
                    format!("file is {length} bytes long, but the maximum segment size is {max}"),
                );
            }
        }
        Ok(())
    }

    /// Returns the path of an arbitrary data file (a segment or a large-message file), or `None` if
    /// the journal directory has no data files.
    pub(crate) fn any_data_file(
        &self,
        files: &dyn FileSystem,
    ) -> Result<Option<PathBuf>, OpenError> {
        let data_file = self
            .names(files)?
            .find(|name| !is_spare(name) && is_data_file(name));
        Ok(data_file.map(|name| self.journal().join(name)))
    }

    /// Deletes all spare segments. A recycled spare still contains old batches, which a newly
    /// created journal could mistake for its own records.
    pub(crate) fn remove_spares(&self, files: &dyn FileSystem) -> Result<(), OpenError> {
        while self.drop_spare(files)? {}
        let journal = self.journal();
        files
            .sync_directory(&journal)
            .map_err(OpenError::io(&journal))
    }

    /// Removes one preallocated spare segment to free disk space. Returns `false` if there is none.
    pub(crate) fn drop_spare(&self, files: &dyn FileSystem) -> Result<bool, OpenError> {
        let Some(spare) = self.names(files)?.find(|name| is_spare(name)) else {
            return Ok(false);
        };
        let path = self.journal().join(spare);
        files
            .remove(&path)
            .map(|()| true)
            .map_err(OpenError::io(&path))
    }

    fn names(
        &self,
        files: &dyn FileSystem,
    ) -> Result<impl Iterator<Item = String> + use<>, OpenError> {
        let journal = self.journal();
        let entries = files.list(&journal).map_err(OpenError::io(&journal))?;
        Ok(entries.into_iter().map(|file| file.name))
    }
}

/// Reads the start of a text file.
fn read_text(files: &dyn FileSystem, path: &Path) -> io::Result<String> {
    let file = files.open(path, OpenMode::ReadOnly)?;
    let mut text = vec![0; usize::try_from(file.len()?.min(4_096)).unwrap_or_default()];
    file.read_exact_at(&mut text, 0)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn is_spare(name: &str) -> bool {
    name.starts_with("spare-")
}

fn is_data_file(name: &str) -> bool {
    name.ends_with(".journal") || name.ends_with(".large")
}

fn is_read_only_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
    )
}

/// Returns the text to write to the lock file: the process ID, program name, host name and current
/// time.
fn holder() -> String {
    let program = env::current_exe().ok();
    let program = program
        .as_deref()
        .and_then(Path::file_name)
        .map(|name| name.to_string_lossy().into_owned());
    let program = program.map_or_default(|program| format!(" ({program})"));
    let host = fs::read_to_string("/proc/sys/kernel/hostname").ok();
    let host = host
        .as_deref()
        .map(str::trim)
        .filter(|host| !host.is_empty());
    let host = host.map_or_default(|host| format!(" on {host}"));
    let seconds = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    format!(
        "process {}{program}{host} since {}",
        process::id(),
        format_utc(seconds)
    )
}

/// Formats Unix seconds as `2026-11-29 23:51:34 UTC`.
fn format_utc(seconds: u64) -> String {
    let (days, rest) = (seconds / 86_400, seconds % 86_400);
    // Count 400-year cycles from year 0, starting each year in March so that the leap day comes
    // last.
    let days = days + 719_468;
    let (cycle, day) = (days / 146_097, days % 146_097);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = year + cycle * 400 + u64::from(month <= 2);
    let (hour, minute, second) = (rest / 3_600, rest / 60 % 60, rest % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_utc_produces_the_correct_date_and_time() {
        assert_eq!(format_utc(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(format_utc(951_782_400), "2000-02-29 00:00:00 UTC");
        assert_eq!(format_utc(1_709_251_199), "2024-02-29 23:59:59 UTC");
        assert_eq!(format_utc(1_796_082_694), "2026-11-30 23:51:34 UTC");
    }

    #[test]
    fn lock_holder_description_includes_process_id_and_time() {
        let holder = holder();
        assert!(
            holder.starts_with(&format!("process {} (", process::id())),
            "{holder}"
        );
        assert!(holder.contains(" since 20"), "{holder}");
    }
}
