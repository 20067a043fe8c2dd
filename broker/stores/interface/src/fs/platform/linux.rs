//! Direct I/O, which is used only on Linux.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

/// The offset, the length and the memory of a direct read must be multiples of the device's sector
/// size.
const ALIGNMENT: usize = 4_096;
const CHUNK_BYTES: usize = 1 << 20;

/// Reads from the device, or from the cache if the file system has no direct I/O.
pub(crate) fn read_uncached_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    // The flag must not affect the other users of `file`, so this needs a handle of its own.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let Ok(direct) = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)
    else {
        return file.read_exact_at(buffer, offset);
    };
    match read_aligned(&direct, buffer, offset) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            file.read_exact_at(buffer, offset)
        }
        result => result,
    }
}

fn read_aligned(direct: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    let mut memory = vec![0; buffer.len().min(CHUNK_BYTES) + 3 * ALIGNMENT];
    let start = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
    while !buffer.is_empty() {
        let (skipped, wanted) = (
            (offset % ALIGNMENT as u64) as usize,
            buffer.len().min(CHUNK_BYTES),
        );
        let sectors = &mut memory[start..start + (skipped + wanted).next_multiple_of(ALIGNMENT)];
        let count = direct
            .read_at(sectors, offset - skipped as u64)?
            .saturating_sub(skipped)
            .min(wanted);
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (filled, rest) = std::mem::take(&mut buffer).split_at_mut(count);
        filled.copy_from_slice(&sectors[skipped..skipped + count]);
        (buffer, offset) = (rest, offset + count as u64);
    }
    Ok(())
}
