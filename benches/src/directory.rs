//! Temporary directories on the disk under test.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

/// Creates a temporary directory under `parent`. Fails if `parent` is on tmpfs, because fsync is a
/// no-op there.
pub(crate) fn create_temp(parent: &Path) -> Result<TempDir> {
    let error = || format!("cannot create a directory in {}", parent.display());
    fs::create_dir_all(parent).with_context(error)?;
    let parent = parent.canonicalize().with_context(error)?;
    if file_system(&parent).as_deref() == Some("tmpfs") {
        bail!(
            "{} is on tmpfs; set --directory to a path on a real disk",
            parent.display()
        );
    }
    tempfile::Builder::new()
        .prefix("corriere-bench-")
        .tempdir_in(&parent)
        .with_context(error)
}

/// Returns the type of the file system that contains the absolute path `directory`, or `None`
/// without `/proc`.
pub(crate) fn file_system(directory: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    file_system_type(&mounts, directory).map(str::to_owned)
}

/// Returns the type of the file system that contains `directory`. `mounts` is a mount table in the
/// format of `/proc/mounts`.
fn file_system_type<'a>(mounts: &'a str, directory: &Path) -> Option<&'a str> {
    let mounted = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((fields.next()?, fields.next()?))
    });
    let enclosing = mounted.filter(|(mount_point, _)| directory.starts_with(mount_point));
    // If several file systems share a mount point, `max_by_key` returns the last one, which shadows
    // the others.
    enclosing
        .max_by_key(|(mount_point, _)| mount_point.len())
        .map(|(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_system_type_comes_from_innermost_mount() {
        let mounts = "/dev/vda / ext4 rw 0 0\ntmpfs /dev/shm tmpfs rw 0 0\n/dev/vdb /dev/shm/disk xfs rw 0 0\n";
        assert_eq!(
            file_system_type(mounts, Path::new("/dev/shm/x")),
            Some("tmpfs")
        );
        assert_eq!(
            file_system_type(mounts, Path::new("/dev/shmx")),
            Some("ext4")
        );
        assert_eq!(
            file_system_type(mounts, Path::new("/dev/shm/disk/x")),
            Some("xfs")
        );
    }
}
