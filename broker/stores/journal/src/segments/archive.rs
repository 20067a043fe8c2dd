//! Moves obsolete segments to the archive directory, which may be on another file system.

use std::io;
use std::path::Path;

use corriere_broker_store::fs::{FileSystem, OpenMode};

/// Moves the segment file `from` to `archive/name`, creating the `archive` directory if necessary.
/// The move is crash-safe: at least one of the two paths always holds the complete file.
///
/// # Errors
/// Returns the underlying I/O error. The call can be retried.
pub(super) fn archive(
    files: &dyn FileSystem,
    from: &Path,
    archive: &Path,
    name: &str,
) -> io::Result<()> {
    files.create_directory(archive)?;
    let to = archive.join(name);
    match files.rename(from, &to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            // Copy under a temporary name, so that a partial copy is never mistaken for a segment.
            let part = archive.join(format!("{name}.part"));
            let moved = copy(files, from, &part).and_then(|()| files.rename(&part, &to));
            if let Err(error) = moved {
                // Best effort: the next attempt overwrites the partial copy anyway.
                let _ = files.remove(&part);
                return Err(error);
            }
            files.sync_directory(archive)?;
            files.remove(from)
        }
        // An earlier call moved the file but failed to sync the directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => files.sync_directory(archive),
        renamed => renamed.and_then(|()| files.sync_directory(archive)),
    }
}

/// Copies a file and syncs the copy.
fn copy(files: &dyn FileSystem, from: &Path, to: &Path) -> io::Result<()> {
    const CHUNK_BYTES: u64 = 1024 * 1024;
    let (from, to) = (
        files.open(from, OpenMode::Existing)?,
        files.open(to, OpenMode::OpenOrCreate)?,
    );
    to.set_len(0)?;
    let length = from.len()?;
    let mut chunk = vec![0; usize::try_from(length.min(CHUNK_BYTES)).unwrap_or(usize::MAX)];
    let mut offset = 0;
    while offset < length {
        let bytes = &mut chunk[..(length - offset).min(CHUNK_BYTES) as usize];
        from.read_exact_at(bytes, offset)?;
        to.write_all_at(bytes, offset)?;
        offset += bytes.len() as u64;
    }
    to.sync_data()
}
