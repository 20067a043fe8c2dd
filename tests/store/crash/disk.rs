//! Storage abstractions for the crash tests: a store whose background work is driven by the test,
//! and a simulated disk whose contents outlive a crash.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_simulation::{CrashMode, Fault, SimFileSystem};
use corriere_broker_store::{MessageStore, StoreError};

/// A store that is driven manually. It performs background work only when the test calls one of
/// these methods.
pub(crate) trait SteppedStore: Debug {
    fn store(&self) -> Arc<dyn MessageStore>;

    /// Writes all queued batches.
    fn write(&self);

    fn housekeep(&self);

    fn checkpoint(&self) -> Result<(), StoreError>;
}

/// A simulated disk that supports crashes and fault injection.
pub(crate) trait Disk: Debug {
    fn open(&self) -> Result<Box<dyn SteppedStore>, String>;

    /// Returns the number of operations that have modified the disk so far.
    fn operations(&self) -> u64;

    fn crash_at(&self, operation: u64, seed: u64);

    /// Simulates a crash and returns a new disk that holds only the data that survived.
    fn crash(&self, mode: CrashMode) -> Box<dyn Disk>;

    fn inject_fault(&self, fault: Fault);

    fn set_capacity(&self, bytes: Option<u64>);

    /// Returns the total size of all files in bytes.
    fn bytes(&self) -> u64;

    fn log(&self) -> Vec<String>;
}

/// A fault to inject into a disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DiskFault {
    Io(Fault),
    /// Limits the free space to this many bytes.
    FreeSpace(u64),
}

impl DiskFault {
    pub(crate) fn inject(self, disk: &dyn Disk) {
        match self {
            Self::Io(fault) => disk.inject_fault(fault),
            Self::FreeSpace(bytes) => disk.set_capacity(Some(disk.bytes() + bytes)),
        }
    }
}

/// The real journal on a simulated file system.
#[derive(Debug)]
pub(crate) struct JournalDisk {
    pub(crate) files: SimFileSystem,
    pub(crate) options: JournalOptions,
}

impl JournalDisk {
    /// Creates an empty disk. Pass a small `max_file_length` so that even a short history fills and
    /// recycles journal segments.
    pub(crate) fn new(max_file_length: u64) -> Self {
        let mut options = JournalOptions::new(Path::new("/data/broker").to_owned());
        options.max_file_length = max_file_length;
        Self {
            files: SimFileSystem::new(),
            options,
        }
    }

    /// If `seed` is odd, makes the journal page out its index aggressively and compact on every
    /// write.
    pub(crate) fn with_maintenance(mut self, seed: u64) -> Self {
        if seed % 2 == 1 {
            self.options.resident_messages = 0;
        }
        self
    }
}

#[derive(Debug)]
struct SteppedJournal {
    store: Arc<JournalStore>,
    compacts: bool,
}

impl SteppedStore for SteppedJournal {
    fn store(&self) -> Arc<dyn MessageStore> {
        Arc::<JournalStore>::clone(&self.store)
    }

    fn write(&self) {
        // Maintenance is queued behind batches that may invalidate it.
        if self.compacts {
            self.store.compact();
        }
        self.store.step();
    }

    fn housekeep(&self) {
        self.store.housekeep();
    }

    fn checkpoint(&self) -> Result<(), StoreError> {
        self.store.checkpoint()
    }
}

impl Disk for JournalDisk {
    fn open(&self) -> Result<Box<dyn SteppedStore>, String> {
        let files = Arc::new(self.files.clone());
        let store = JournalStore::open_stepwise(files, self.options.clone())
            .map_err(|error| error.to_string())?;
        Ok(Box::new(SteppedJournal {
            store: Arc::new(store),
            compacts: self.options.resident_messages == 0,
        }))
    }

    fn operations(&self) -> u64 {
        self.files.operations()
    }

    fn crash_at(&self, operation: u64, seed: u64) {
        self.files.crash_at(operation, seed);
    }

    fn crash(&self, mode: CrashMode) -> Box<dyn Disk> {
        Box::new(Self {
            files: self.files.crash(mode),
            options: self.options.clone(),
        })
    }

    fn inject_fault(&self, fault: Fault) {
        self.files.fail(fault);
    }

    fn set_capacity(&self, bytes: Option<u64>) {
        self.files.limit(bytes);
    }

    fn bytes(&self) -> u64 {
        self.files
            .paths()
            .iter()
            .map(|path| self.files.contents(path).len() as u64)
            .sum()
    }

    fn log(&self) -> Vec<String> {
        self.files.log()
    }
}
