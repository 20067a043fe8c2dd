//! The `FileSystem` implementation backed by the operating system.

use std::fs::{self, DirBuilder, File, FileType, Metadata, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{DataFile, FileEntry, FileSystem, Lock, LockError, NonFileEntry, OpenMode};

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// A [`FileSystem`] backed by the operating system. Only their owner can access the files and directories that it
/// creates.
#[derive(Clone, Copy, Debug, Default)]
pub struct Disk;

#[derive(Debug)]
struct DiskFile {
    file: File,
    last_seen: Mutex<Option<Sighting>>,
}

/// Where [`DataFile::is_at`] last found a file.
///
/// The journal checks its active segment at every commit. After a `stat` of that file, Linux gives the next write a
/// new timestamp, which can add an inode write to the fsync. A file cannot leave a directory without changing the
/// directory's timestamp, so the directory is checked instead.
#[derive(Debug)]
struct Sighting {
    path: PathBuf,
    /// The device, the inode number and the change time of the directory.
    directory: (u64, u64, i64, i64),
    first_seen: Instant,
    /// Whether the file was still there after the file system's clock had advanced, so that any later change
    /// gives the directory another timestamp.
    is_settled: bool,
}

impl DiskFile {
    fn new(file: File) -> Arc<Self> {
        Arc::new(Self { file, last_seen: Mutex::new(None) })
    }

    fn find(&self, path: &Path) -> io::Result<bool> {
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = fs::metadata(parent.unwrap_or(Path::new(".")))?;
        let directory = (parent.dev(), parent.ino(), parent.ctime(), parent.ctime_nsec());
        let mut last_seen = self.last_seen.lock();
        let known = last_seen.take().filter(|it| it.directory == directory && it.path == path);
        let mut sighting = known.unwrap_or_else(|| Sighting {
            path: path.to_owned(),
            directory,
            first_seen: Instant::now(),
            is_settled: false,
        });
        if !sighting.is_settled {
            // Some file systems keep only whole seconds.
            let clock_tick = Duration::from_millis(if parent.ctime_nsec() == 0 { 2_000 } else { 20 });
            sighting.is_settled = sighting.first_seen.elapsed() >= clock_tick;
            let (existing, this) = (fs::metadata(path)?, self.file.metadata()?);
            if (existing.dev(), existing.ino()) != (this.dev(), this.ino()) {
                return Ok(false);
            }
        }
        *last_seen = Some(sighting);
        Ok(true)
    }
}

#[derive(Debug)]
struct DiskLock(Arc<DiskFile>);

impl FileSystem for Disk {
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let missing =
            path.ancestors().take_while(|ancestor| !ancestor.as_os_str().is_empty() && !ancestor.is_dir());
        let created: Vec<&Path> = missing.collect();
        DirBuilder::new()
            .recursive(true)
            .mode(DIRECTORY_MODE)
            .create(path)
            .map_err(|error| non_directory_error(path).unwrap_or(error))?;
        for directory in created {
            let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty());
            self.sync_directory(parent.unwrap_or(Path::new(".")))?;
        }
        Ok(())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<FileEntry>> {
        let mut files = Vec::new();
        for (name, metadata) in entries(directory)? {
            if metadata.is_file() {
                files.push(FileEntry { name, length: metadata.len() });
            }
        }
        Ok(files)
    }

    fn list_non_files(&self, directory: &Path) -> io::Result<Vec<NonFileEntry>> {
        let others = entries(directory)?.into_iter().filter(|(_, metadata)| !metadata.is_file());
        Ok(others
            .map(|(name, metadata)| NonFileEntry { name, kind: describe_file_type(metadata.file_type()) })
            .collect())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DataFile>> {
        check_is_file(path)?;
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::ReadOnly).mode(FILE_MODE);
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
        File::open(directory)?.sync_all()
    }

    fn lock(&self, path: &Path, holder: &str) -> Result<Box<dyn Lock>, LockError> {
        check_is_file(path)?;
        // Do not truncate before locking: the contents identify the current holder.
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(path)?;
        let mut file = try_lock(file)?;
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
        Ok(Box::new(DiskLock(DiskFile::new(try_lock(File::open(path)?)?))))
    }

    fn lock_directory(&self, directory: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        // The trailing `.` makes the call fail for a pipe, which would block it.
        match DiskFile::new(File::open(directory.join("."))?).try_lock() {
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

fn try_lock(mut file: File) -> Result<File, LockError> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            file.read_to_string(&mut holder)?;
            Err(LockError::Held { holder })
        }
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

/// Returns all entries of a directory, sorted by name. Does not follow links.
fn entries(directory: &Path) -> io::Result<Vec<(String, Metadata)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        entries.push((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?));
    }
    entries.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
    Ok(entries)
}

/// Returns an error if a component of `path` is not a directory. The error names the component.
fn non_directory_error(path: &Path) -> Option<io::Error> {
    let existing =
        path.ancestors().find_map(|ancestor| Some((ancestor, fs::symlink_metadata(ancestor).ok()?)))?;
    let (ancestor, metadata) = existing;
    let message = format!("{} is {}", ancestor.display(), describe_file_type(metadata.file_type()));
    (!ancestor.is_dir()).then(|| io::Error::new(io::ErrorKind::NotADirectory, message))
}

/// Returns an error if `path` exists but is not a regular file, because opening a special file such as a pipe
/// could block forever.
fn check_is_file(path: &Path) -> io::Result<()> {
    let Ok(metadata) = fs::metadata(path) else { return Ok(()) };
    let kind = match metadata.file_type() {
        file if file.is_file() => return Ok(()),
        directory if directory.is_dir() => io::ErrorKind::IsADirectory,
        _ => io::ErrorKind::Other,
    };
    Err(io::Error::new(kind, format!("path is {}", describe_file_type(metadata.file_type()))))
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

#[cfg(unix)]
impl DataFile for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(&self.file, buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.file, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        match self.find(path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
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
