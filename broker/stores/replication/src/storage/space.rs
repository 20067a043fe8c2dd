//! The free space of a disk.

use std::path::Path;

/// Returns the bytes that this process may still write below `directory`, if they are known. This
/// function blocks.
#[cfg(unix)]
pub(crate) fn free_bytes(directory: &Path) -> Option<u64> {
    let space = nix::sys::statvfs::statvfs(directory).ok()?;
    // The widths of these types depend on the platform.
    u64::try_from(u128::from(space.blocks_available()) * u128::from(space.fragment_size())).ok()
}

#[cfg(not(unix))]
pub(crate) fn free_bytes(_: &Path) -> Option<u64> {
    None
}
