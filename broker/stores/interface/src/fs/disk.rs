//! The `FileSystem` implementation backed by the operating system.

use std::fs::{self, File, FileType, Metadata, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use super::latency::FSYNC_LATENCY;
use super::platform::{self, PathCheck};
use super::{DataFile, FileEntry, FileSystem, Lock, LockError, NonFileEntry, OpenMode};

/// A [`FileSystem`] backed by the operating system. On Unix, only their owner can access the files
/// and directories that it creates. On Windows, they inherit the permissions of their parent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Disk;

#[derive(Debug)]
struct DiskFile {
    file: File,
    path_check: PathCheck,
}

impl DiskFile {
    fn new(file: File) -> Arc<Self> {
        Arc::new(Self {
            file,
            path_check: PathCheck::default(),
        })
    }
}

#[derive(Debug)]
struct DiskLock(Arc<DiskFile>);

impl FileSystem for Disk {
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let missing = path
            .ancestors()
            .take_while(|ancestor| !ancestor.as_os_str().is_empty() && !ancestor.is_dir());
        let created: Vec<&Path> = missing.collect();
        platform::create_directories(path)
            .map_err(|error| non_directory_error(path).unwrap_or(error))?;
        for directory in created {
            let parent = directory
                .parent()
                .filter(|parent| !parent.as_os_str().is_empty());
            self.sync_directory(parent.unwrap_or(Path::new(".")))?;
        }
        Ok(())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<FileEntry>> {
        let mut files = Vec::new();
        for (name, metadata) in entries(directory)? {
            if metadata.is_file() {
                files.push(FileEntry {
                    name,
                    length: metadata.len(),
                });
            }
        }
        Ok(files)
    }

    fn list_non_files(&self, directory: &Path) -> io::Result<Vec<NonFileEntry>> {
        let others = entries(directory)?
            .into_iter()
            .filter(|(_, metadata)| !metadata.is_file());
        Ok(others
            .map(|(name, metadata)| NonFileEntry {
                name,
                kind: describe_file_type(metadata.file_type()),
            })
            .collect())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DataFile>> {
        check_is_file(path)?;
        let mut options = platform::open_options();
        options.read(true).write(mode != OpenMode::ReadOnly);
        match mode {
            OpenMode::Existing | OpenMode::ReadOnly => {}
            OpenMode::CreateNew => drop(options.create_new(true)),
            OpenMode::OpenOrCreate => drop(options.create(true).truncate(false)),
        }
        Ok(DiskFile::new(options.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        platform::sync_directory(directory)
    }

    fn lock(&self, path: &Path, holder: &str) -> Result<Box<dyn Lock>, LockError> {
        check_is_file(path)?;
        // Do not truncate before locking: the contents identify the current holder.
        let mut file = open_locked(
            path,
            platform::open_options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false),
        )?;
        file.set_len(0)?;
        match file.write_all(holder.as_bytes()) {
            // The text only improves an error message, so a full disk must not prevent a restart.
            Err(error) if super::is_full(&error) => {}
            written => written?,
        }
        Ok(Box::new(DiskLock(DiskFile::new(file))))
    }

    fn lock_read_only(&self, path: &Path) -> Result<Box<dyn Lock>, LockError> {
        check_is_file(path)?;
        Ok(Box::new(DiskLock(DiskFile::new(open_locked(
            path,
            OpenOptions::new().read(true),
        )?))))
    }

    fn lock_directory(&self, directory: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        let Some(directory) = platform::open_lockable_directory(directory)? else {
            return Ok(None);
        };
        match DiskFile::new(directory).try_lock() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            // File systems report the missing support with many different errors.
            result => Ok(result.ok()),
        }
    }
}

impl Lock for DiskLock {}

impl Drop for DiskLock {
    fn drop(&mut self) {
        // The file may stay open, in this process or in a child that has not called `exec` yet.
        _ = self.0.file.unlock();
    }
}

fn open_locked(path: &Path, options: &mut OpenOptions) -> Result<File, LockError> {
    match platform::open_locked(path, options) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            // A mandatory lock, as on SMB, hides the text. A standby must still learn that the lock
            // is held.
            let holder = fs::read_to_string(path).unwrap_or_else(|_| "another process".to_owned());
            Err(LockError::Held { holder })
        }
        result => Ok(result?),
    }
}

/// Returns all entries of a directory, sorted by name. Does not follow links.
fn entries(directory: &Path) -> io::Result<Vec<(String, Metadata)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // On NTFS, the entry's own metadata has an outdated length while the file is open.
        let metadata = fs::symlink_metadata(entry.path())?;
        entries.push((entry.file_name().to_string_lossy().into_owned(), metadata));
    }
    entries.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
    Ok(entries)
}

/// Returns an error if a component of `path` is not a directory. The error names the component.
fn non_directory_error(path: &Path) -> Option<io::Error> {
    let existing = path
        .ancestors()
        .find_map(|ancestor| Some((ancestor, fs::symlink_metadata(ancestor).ok()?)))?;
    let (ancestor, metadata) = existing;
    let message = format!(
        "{} is {}",
        ancestor.display(),
        describe_file_type(metadata.file_type())
    );
    (!ancestor.is_dir()).then(|| io::Error::new(io::ErrorKind::NotADirectory, message))
}

/// Returns an error if `path` exists but is not a regular file, because opening a special file such
/// as a pipe could block forever.
fn check_is_file(path: &Path) -> io::Result<()> {
    let Ok(metadata) = fs::metadata(path) else {
        return Ok(());
    };
    let kind = match metadata.file_type() {
        file if file.is_file() => return Ok(()),
        directory if directory.is_dir() => io::ErrorKind::IsADirectory,
        _ => io::ErrorKind::Other,
    };
    Err(io::Error::new(
        kind,
        format!("path is {}", describe_file_type(metadata.file_type())),
    ))
}

fn describe_file_type(kind: FileType) -> &'static str {
    if kind.is_file() {
        "a file"
    } else if kind.is_dir() {
        "a directory"
    } else if kind.is_symlink() {
        "a symbolic link"
    } else {
        "a pipe, a socket or a device"
    }
}

impl DataFile for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        platform::read_exact_at(&self.file, buffer, offset)
    }

    #[cfg(target_os = "linux")]
    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        platform::read_uncached_at(&self.file, buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        platform::write_all_at(&self.file, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        let started = Instant::now();
        let result = self.file.sync_data();
        FSYNC_LATENCY.record(started.elapsed());
        result
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        match self.path_check.is_at(&self.file, path) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                Ok(false)
            }
            result => result,
        }
    }

    fn try_lock(self: Arc<Self>) -> io::Result<Box<dyn Lock>> {
        self.file.try_lock()?;
        Ok(Box::new(DiskLock(self)))
    }
}
