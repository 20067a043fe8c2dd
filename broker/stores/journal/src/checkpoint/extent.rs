//! A wrapper that preallocates disk space for the checkpoint file. The file can therefore be longer
//! on disk than the length that the wrapper reports to redb.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use corriere_broker_store::fs::{DataFile, fill_with_zeros};
use parking_lot::Mutex;

/// redb's page size. The file length must be a multiple of the page size.
pub(super) const PAGE_BYTES: u64 = 4_096;

/// The checkpoint file, with a physical length on disk and a logical length reported to redb.
///
/// The space between the two lengths is preallocated, so that the database can grow even if the
/// disk is full. Reopening the database sets the logical length to the physical length.
#[derive(Debug)]
pub(crate) struct Extent {
    file: Arc<dyn DataFile>,
    /// Set if the store is dropped without being closed, which is treated as a crash. Once the flag
    /// is set, all writes to the file fail.
    crashed: Arc<AtomicBool>,
    /// Whether a write or fsync has failed. The failure must be remembered here because the kernel
    /// reports it only once.
    in_doubt: AtomicBool,
    /// The file length on disk. Updates require the `logical_len` lock, but the journal writer
    /// reads the value without locking.
    physical_len: AtomicU64,
    /// The file length reported to redb, which can differ from the length on disk.
    logical_len: Mutex<u64>,
}

impl Extent {
    pub(super) fn new(file: Arc<dyn DataFile>, crashed: Arc<AtomicBool>) -> io::Result<Self> {
        // A crash while the file was growing may have left an empty partial page.
        let physical_len = file.len()? / PAGE_BYTES * PAGE_BYTES;
        let (in_doubt, logical_len) = (AtomicBool::new(false), Mutex::new(physical_len));
        Ok(Self {
            file,
            crashed,
            in_doubt,
            physical_len: AtomicU64::new(physical_len),
            logical_len,
        })
    }

    pub(crate) fn file(&self) -> &Arc<dyn DataFile> {
        &self.file
    }

    pub(crate) fn physical_len(&self) -> u64 {
        self.physical_len.load(Ordering::Acquire)
    }

    /// Durably grows the file to at least `bytes`.
    ///
    /// # Errors
    /// Returns the underlying I/O error. On error, the recorded physical length is unchanged.
    pub(crate) fn reserve(&self, bytes: u64) -> io::Result<()> {
        let bytes = bytes.next_multiple_of(PAGE_BYTES);
        let _guard = self.logical_len.lock();
        if bytes <= self.physical_len() {
            return Ok(());
        }
        self.writable_file()?;
        self.extend(bytes)?;
        self.sync()?;
        self.physical_len.store(bytes, Ordering::Release);
        Ok(())
    }

    /// Truncates the file to `bytes`, but not below the logical length.
    pub(crate) fn trim(&self, bytes: u64) -> io::Result<()> {
        let logical_len = self.logical_len.lock();
        let bytes = bytes.next_multiple_of(PAGE_BYTES).max(*logical_len);
        if bytes < self.physical_len() {
            self.writable_file()?.set_len(bytes)?;
            self.physical_len.store(bytes, Ordering::Release);
        }
        Ok(())
    }

    /// Prepares for reopening the database. Sets the logical length to the physical length, so that
    /// redb can use the preallocated space.
    pub(super) fn reopen(&self) {
        *self.logical_len.lock() = self.physical_len();
        self.in_doubt.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_in_doubt(&self) -> bool {
        self.in_doubt.load(Ordering::Relaxed)
    }

    pub(super) fn logical_len(&self) -> u64 {
        *self.logical_len.lock()
    }

    /// Sets the file length reported to redb. The file on disk is extended only if the preallocated
    /// space is too small, and is never truncated.
    pub(super) fn set_logical_len(&self, bytes: u64) -> io::Result<()> {
        let mut logical_len = self.logical_len.lock();
        self.writable_file()?;
        if bytes > self.physical_len() {
            // Write zeros instead of calling `set_len`: writes to a sparse file can fail on a full
            // disk.
            self.extend(bytes)?;
            self.physical_len.store(bytes, Ordering::Release);
        }
        *logical_len = bytes;
        Ok(())
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.track_failure(|file| file.write_all_at(data, offset))
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.track_failure(|file| file.sync_data())
    }

    fn track_failure(
        &self,
        operation: impl FnOnce(&dyn DataFile) -> io::Result<()>,
    ) -> io::Result<()> {
        if self.is_in_doubt() {
            return Err(io::Error::other(
                "an earlier write or sync of the checkpoint failed",
            ));
        }
        let result = self.writable_file().and_then(operation);
        if result.is_err() {
            self.in_doubt.store(true, Ordering::Relaxed);
        }
        result
    }

    fn writable_file(&self) -> io::Result<&dyn DataFile> {
        if self.crashed.load(Ordering::Acquire) {
            return Err(io::Error::other(
                "the store was dropped without being closed",
            ));
        }
        Ok(&*self.file)
    }

    fn extend(&self, length: u64) -> io::Result<()> {
        let written = fill_with_zeros(&*self.file, self.physical_len(), length);
        if written.is_err() {
            // Best effort: any extra length is harmless and is used at the next startup.
            let _ = self.file.set_len(self.physical_len());
        }
        written
    }
}
