//! An in-memory file system that simulates crashes, power failures and I/O errors.
//!
//! File contents become durable when the file is synced. File names become durable when the parent
//! directory is synced. New directories are durable immediately, as
//! [`FileSystem::create_directory`](corriere_broker_store::fs::FileSystem::create_directory)
//! requires.

mod contents;
mod data_file;
mod faults;
mod file_system;
mod namespace;
mod rng;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use contents::Contents;
use faults::Faults;
pub use faults::{Fault, Operation};
use namespace::Namespace;
use parking_lot::{Mutex, MutexGuard};
use rng::SeededRng;

/// An in-memory file system, as seen by one simulated process. Clones share the same state.
#[derive(Clone, Default)]
pub struct SimFileSystem {
    state: Arc<Mutex<State>>,
}

/// The kind of crash to simulate, which determines what data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashMode {
    /// A process crash (`kill -9`). All writes survive in the page cache, but a later power failure
    /// can still lose the unsynced writes.
    Process,
    /// A power failure. Each unsynced sector reverts to a randomly chosen version that it has had
    /// since the last sync. Unsynced directory changes survive in order, up to a random point.
    PowerCut {
        /// Random seed that determines which unsynced changes survive the crash.
        seed: u64,
    },
    /// A power failure that loses all unsynced changes.
    OnlySynced,
}

#[derive(Default)]
struct State {
    names: Namespace<Node>,
    directories: BTreeSet<PathBuf>,
    /// The locked files, each with a description of the lock's owner.
    locks: Vec<(Node, String)>,
    limit: Option<u64>,
    /// Directories that are mount points of separate devices.
    devices: BTreeSet<PathBuf>,
    /// Read-only directories.
    read_only: BTreeSet<PathBuf>,
    /// The files and offsets that cannot be read.
    bad_sectors: Vec<(PathBuf, u64)>,
    faults: Faults,
}

/// A simulated inode. Lock order: the file system's `State` first, then the node.
type Node = Arc<Mutex<Contents>>;

impl SimFileSystem {
    /// Creates an empty file system.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of mutating operations attempted so far: writes, resizes, syncs, creates,
    /// renames and removes.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.state().faults.operations()
    }

    /// Returns descriptions of the most recent operations, for test failure reports.
    #[must_use]
    pub fn log(&self) -> Vec<String> {
        self.state().faults.log()
    }

    /// Schedules a crash during the operation with the given number, as counted by
    /// [`SimFileSystem::operations`]. That operation and all later operations fail. If the crash
    /// interrupts a write, `seed` selects which sectors are written.
    pub fn crash_at(&self, operation: u64, seed: u64) {
        self.state().faults.crash_at(operation, seed);
    }

    /// Crashes the simulated process and returns the file system that a restarted process would
    /// see. All further I/O on `self` and its open files fails. Call this method again with another
    /// `mode` to get a different outcome of the same crash.
    #[must_use]
    pub fn crash(&self, mode: CrashMode) -> Self {
        let mut state = self.state();
        state.faults.mark_crashed();
        let names = match mode {
            CrashMode::Process => {
                // Copy each file only once, so that its durable name and its current name refer to
                // the same copy.
                let mut copies: BTreeMap<*const Mutex<Contents>, Node> = BTreeMap::new();
                state.names.map(|node| {
                    let copy = copies.entry(Arc::as_ptr(node));
                    Arc::clone(copy.or_insert_with(|| Arc::new(Mutex::new(node.lock().clone()))))
                })
            }
            CrashMode::OnlySynced => state.after_power_cut(None),
            CrashMode::PowerCut { seed } => state.after_power_cut(Some(SeededRng::new(seed))),
        };
        let directories = state.directories.clone();
        let (limit, devices) = (state.limit, state.devices.clone());
        let next = State {
            names,
            directories,
            limit,
            devices,
            ..State::default()
        };
        Self {
            state: Arc::new(Mutex::new(next)),
        }
    }

    /// Injects a fault into a future operation.
    pub fn fail(&self, fault: Fault) {
        self.state().faults.add(fault);
    }

    /// Simulates a stalled disk: all file operations block while the `wait` closure runs. The
    /// closure must not use this file system, or it will deadlock.
    pub fn stall<T>(&self, wait: impl FnOnce() -> T) -> T {
        let _state = self.state();
        wait()
    }

    /// Injects a panic into the next call of `operation`.
    pub fn panic_on(&self, operation: Operation) {
        self.state().faults.panic_on = Some(operation);
    }

    /// Limits the total size of all files, in bytes. `None` removes the limit.
    pub fn limit(&self, bytes: Option<u64>) {
        self.state().limit = bytes;
    }

    /// Simulates a full disk by limiting its capacity to the current total size of all files.
    pub fn fill(&self) {
        let mut state = self.state();
        let used = state
            .names
            .iter()
            .map(|(_, node)| node.lock().length())
            .sum();
        state.limit = Some(used);
    }

    /// Treats a directory as a separate device, so that renames into or out of it fail.
    pub fn mount_device(&self, directory: impl AsRef<Path>) {
        self.state().devices.insert(directory.as_ref().to_owned());
    }

    /// Makes a directory and its contents read-only.
    pub fn make_read_only(&self, directory: impl AsRef<Path>) {
        self.state().read_only.insert(directory.as_ref().to_owned());
    }

    /// Flips one bit of a file to simulate corruption.
    ///
    /// # Panics
    /// Panics if the file does not exist or `offset` is out of range.
    pub fn flip(&self, path: impl AsRef<Path>, offset: u64, bit: u8) {
        let node = self.node(path.as_ref());
        let mut contents = node.lock();
        assert!(
            offset < contents.length(),
            "{}: offset {offset} is out of range",
            path.as_ref().display()
        );
        contents.flip(offset, bit);
    }

    /// Makes every read that includes the byte at `offset` fail, until the next crash.
    pub fn make_unreadable(&self, path: impl AsRef<Path>, offset: u64) {
        self.state()
            .bad_sectors
            .push((path.as_ref().to_owned(), offset));
    }

    /// Durably truncates or extends a file.
    ///
    /// # Panics
    /// Panics if the file does not exist.
    pub fn truncate(&self, path: impl AsRef<Path>, length: u64) {
        self.node(path.as_ref()).lock().truncate(length);
    }

    /// Durably removes a file.
    ///
    /// # Panics
    /// Panics if the file does not exist.
    pub fn remove_now(&self, path: impl AsRef<Path>) {
        let path = path.as_ref();
        assert!(
            self.state().names.forget(path),
            "no such file: {}",
            path.display()
        );
    }

    /// Returns a file's contents, including unsynced writes.
    ///
    /// # Panics
    /// Panics if the file does not exist.
    #[must_use]
    pub fn contents(&self, path: impl AsRef<Path>) -> Vec<u8> {
        let node = self.node(path.as_ref());
        let contents = node.lock();
        let mut bytes = vec![0; usize::try_from(contents.length()).unwrap_or(usize::MAX)];
        contents.read(&mut bytes, 0);
        bytes
    }

    /// Returns the sorted paths of all files.
    #[must_use]
    pub fn paths(&self) -> Vec<PathBuf> {
        self.state()
            .names
            .iter()
            .map(|(path, _)| path.clone())
            .collect()
    }

    fn node(&self, path: &Path) -> Node {
        let node = self.state().names.get(path).cloned();
        node.unwrap_or_else(|| panic!("no such file: {}", path.display()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn after_power_cut(&self, mut rng: Option<SeededRng>) -> Namespace<Node> {
        let changes = rng
            .as_mut()
            .map_or(0, |rng| rng.below(self.names.unsynced() + 1));
        let mut survivors = self.names.survivors(changes);
        for node in survivors.values_mut() {
            let survivor = node.lock().after_power_cut(rng.as_mut());
            *node = Arc::new(Mutex::new(survivor));
        }
        Namespace::durable(survivors)
    }
}

impl fmt::Debug for SimFileSystem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state();
        let files = state
            .names
            .iter()
            .map(|(path, node)| (path, node.lock().length()));
        formatter.debug_map().entries(files).finish()
    }
}
