//! The file operations that differ between Unix and Windows. Both modules have the same items.
//!
//! The standard library covers the other differences. It syncs with `F_FULLFSYNC` on macOS, renames
//! and deletes open files on NTFS, and gives a full disk the same [`std::io::ErrorKind`]
//! everywhere.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(target_os = "linux")]
pub(super) use linux::*;
#[cfg(unix)]
pub(super) use unix::*;
#[cfg(windows)]
pub(super) use windows::*;
