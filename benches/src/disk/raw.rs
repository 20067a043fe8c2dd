//! Measures raw disk performance by timing 4 KiB writes, each followed by fdatasync.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::driver::wait_until;

const BLOCK_BYTES: u64 = 4096;
const FILE_BYTES: u64 = 32 << 20;

/// Creates and fsyncs a zero-filled file, so that later fsyncs have no metadata to write.
pub(super) fn preallocated(path: &Path, length: u64) -> io::Result<File> {
    let mut file = OpenOptions::new()
        .create(true)
        .read(true)
        .write(true)
        .truncate(true)
        .open(path)?;
    let zeros = vec![0; 1 << 20];
    for _ in 0..length.div_ceil(1 << 20) {
        file.write_all(&zeros)?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Writes and fsyncs `rate` times per second and returns the latencies in nanoseconds.
///
/// A late write is timed from its scheduled start, which avoids coordinated omission.
pub(crate) fn paced(directory: &Path, rate: f64, duration: Duration) -> io::Result<Vec<u64>> {
    let file = preallocated(&directory.join("raw"), FILE_BYTES)?;
    let mut latencies = Vec::new();
    let start = Instant::now();
    while start.elapsed() < duration {
        let number = latencies.len() as u64;
        let due = start + Duration::from_secs_f64(number as f64 / rate);
        let since = wait_until(due);
        file.write_all_at(
            &[7; BLOCK_BYTES as usize],
            number * BLOCK_BYTES % FILE_BYTES,
        )?;
        file.sync_data()?;
        latencies.push(since.elapsed().as_nanos() as u64);
    }
    Ok(latencies)
}
