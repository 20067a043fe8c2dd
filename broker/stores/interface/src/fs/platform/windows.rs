//! File operations on Windows.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const ERROR_INVALID_FUNCTION: i32 = 1;
const ERROR_SHARING_VIOLATION: i32 = 32;
const ERROR_NOT_SUPPORTED: i32 = 50;
const FILE_ADD_SUBDIRECTORY: u32 = 0x4;
const FILE_SHARE_READ: u32 = 0x1;
/// The flag without which a directory cannot be opened.
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

pub(crate) fn create_directories(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

pub(crate) fn open_options() -> OpenOptions {
    OpenOptions::new()
}

pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    // A flush needs some right to write. This is the only one that users have in `C:\`, the parent
    // of `C:\data`.
    match open_with_access(directory, FILE_ADD_SUBDIRECTORY)?.sync_all() {
        // Some network shares cannot flush a directory.
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(ERROR_INVALID_FUNCTION | ERROR_NOT_SUPPORTED)
            ) =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Opens a file so that others can only read it. Returns [`io::ErrorKind::WouldBlock`] if that
/// conflicts with another handle. [`File::try_lock`] would keep others from reading who holds the
/// lock.
pub(crate) fn open_locked(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    match options.share_mode(FILE_SHARE_READ).open(path) {
        Err(error) if error.raw_os_error() == Some(ERROR_SHARING_VIOLATION) => {
            Err(io::ErrorKind::WouldBlock.into())
        }
        result => result,
    }
}

/// Returns `None`, because Windows cannot lock a directory. There is no need to: a file from
/// [`open_locked`] cannot be deleted or replaced, and its directory cannot be renamed.
pub(crate) fn open_lockable_directory(directory: &Path) -> io::Result<Option<File>> {
    fs::metadata(directory).map(|_| None)
}

/// Moves the file's cursor, as [`write_all_at`] does. Threads can still share the file, because no
/// call uses the cursor.
pub(crate) fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buffer.len() {
        match file.seek_read(&mut buffer[done..], offset + done as u64)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => done += length,
        }
    }
    Ok(())
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        match file.seek_write(&bytes[done..], offset + done as u64)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            length => done += length,
        }
    }
    Ok(())
}

/// Returns the volume's serial number and the file's index.
pub(crate) fn identity(path: &Path) -> io::Result<(u64, u64)> {
    // A handle without access rights conflicts with no other handle.
    identity_of(&open_with_access(path, 0)?)
}

fn identity_of(file: &File) -> io::Result<(u64, u64)> {
    let information = winapi_util::file::information(file)?;
    Ok((information.volume_serial_number(), information.file_index()))
}

fn open_with_access(path: &Path, rights: u32) -> io::Result<File> {
    OpenOptions::new()
        .access_mode(rights)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS)
        .open(path)
}

/// A repeated check that a path still refers to one open file.
#[derive(Debug, Default)]
pub(crate) struct PathCheck {}

impl PathCheck {
    pub(crate) fn is_at(&self, file: &File, path: &Path) -> io::Result<bool> {
        // The volumes are not compared, because Wine loses the volume of an open file when it is
        // renamed.
        let (_, existing) = identity(path)?;
        let (_, this) = identity_of(file)?;
        Ok(existing == this)
    }
}
