//! File operations on Linux and macOS.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

pub(crate) fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(path)
}

pub(crate) fn open_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(FILE_MODE);
    options
}

pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Opens and locks a file, which others can still read. Returns [`io::ErrorKind::WouldBlock`] if it
/// is locked.
pub(crate) fn open_locked(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options.open(path)?;
    file.try_lock()?;
    Ok(file)
}

pub(crate) fn open_lockable_directory(directory: &Path) -> io::Result<Option<File>> {
    // The trailing `.` makes the call fail for a pipe, which would block it.
    File::open(directory.join(".")).map(Some)
}

pub(crate) fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buffer, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

/// Returns the device and inode numbers. Does not open the file, because closing it would release
/// the POSIX locks that SQLite holds in this process.
pub(crate) fn identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

/// A repeated check that a path still refers to one open file.
#[derive(Debug, Default)]
pub(crate) struct PathCheck {
    last_seen: Mutex<Option<Sighting>>,
}

/// Where [`PathCheck::is_at`] last found a file.
///
/// The journal checks its active segment at every commit. After a `stat` of that file, Linux gives
/// the next write a new timestamp, which can add an inode write to the fsync. A file cannot leave a
/// directory without changing the directory's timestamp, so the directory is checked instead.
#[derive(Debug)]
struct Sighting {
    path: PathBuf,
    /// The device, the inode number and the change time of the directory.
    directory: (u64, u64, i64, i64),
    first_seen: Instant,
    /// Whether the file was still there after the file system's clock had advanced, so that any
    /// later change gives the directory another timestamp.
    is_settled: bool,
}

impl PathCheck {
    pub(crate) fn is_at(&self, file: &File, path: &Path) -> io::Result<bool> {
        let parent = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        let parent = fs::metadata(parent.unwrap_or(Path::new(".")))?;
        let directory = (
            parent.dev(),
            parent.ino(),
            parent.ctime(),
            parent.ctime_nsec(),
        );
        let mut last_seen = self.last_seen.lock();
        let known = last_seen
            .take()
            .filter(|it| it.directory == directory && it.path == path);
        let mut sighting = known.unwrap_or_else(|| Sighting {
            path: path.to_owned(),
            directory,
            first_seen: Instant::now(),
            is_settled: false,
        });
        if !sighting.is_settled {
            // Some file systems keep only whole seconds.
            let clock_tick =
                Duration::from_millis(if parent.ctime_nsec() == 0 { 2_000 } else { 20 });
            sighting.is_settled = sighting.first_seen.elapsed() >= clock_tick;
            let (existing, this) = (identity(path)?, file.metadata()?);
            if existing != (this.dev(), this.ino()) {
                return Ok(false);
            }
        }
        *last_seen = Some(sighting);
        Ok(true)
    }
}
