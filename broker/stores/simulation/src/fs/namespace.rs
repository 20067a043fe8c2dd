//! Maps paths to simulated files. Tracks both the current directory entries and the entries that
//! would survive a power failure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The directory entries of the simulated file system, with a log of unsynced creates, renames and
/// removes.
#[derive(Clone, Debug)]
pub(super) struct Namespace<F> {
    current: BTreeMap<PathBuf, F>,
    durable: BTreeMap<PathBuf, F>,
    unsynced: Vec<Change<F>>,
}

#[derive(Clone, Debug)]
enum Change<F> {
    Created(PathBuf, F),
    Renamed(PathBuf, PathBuf, F),
    Removed(PathBuf),
}

impl<F> Default for Namespace<F> {
    fn default() -> Self {
        Self {
            current: BTreeMap::new(),
            durable: BTreeMap::new(),
            unsynced: Vec::new(),
        }
    }
}

impl<F: Clone> Namespace<F> {
    pub(super) fn get(&self, path: &Path) -> Option<&F> {
        self.current.get(path)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&PathBuf, &F)> {
        self.current.iter()
    }

    pub(super) fn create(&mut self, path: &Path, file: F) {
        self.change(Change::Created(path.to_owned(), file));
    }

    /// Renames a file. Returns `false` if it does not exist.
    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> bool {
        let Some(file) = self.current.get(from).cloned() else {
            return false;
        };
        // Renaming a file to itself is a no-op.
        if from != to {
            self.change(Change::Renamed(from.to_owned(), to.to_owned(), file));
        }
        true
    }

    /// Removes a file. Returns `false` if it does not exist.
    pub(super) fn remove(&mut self, path: &Path) -> bool {
        let exists = self.current.contains_key(path);
        if exists {
            self.change(Change::Removed(path.to_owned()));
        }
        exists
    }

    /// Makes the unsynced changes to `directory` durable. Earlier changes to the same paths also
    /// become durable, such as the creation of a file that was later moved into `directory`.
    pub(super) fn sync(&mut self, directory: &Path) {
        let mut dependencies: BTreeSet<PathBuf> = BTreeSet::new();
        let mut durable: Vec<bool> = Vec::with_capacity(self.unsynced.len());
        for change in self.unsynced.iter().rev() {
            let is_synced = change.paths().any(|path| {
                path.parent().unwrap_or(path) == directory || dependencies.contains(path)
            });
            if is_synced {
                dependencies.extend(change.paths().map(Path::to_owned));
            }
            durable.push(is_synced);
        }
        for change in std::mem::take(&mut self.unsynced) {
            if durable.pop().unwrap_or(false) {
                change.apply(&mut self.durable);
            } else {
                self.unsynced.push(change);
            }
        }
    }

    /// Returns the number of file creations, renames and removals that have not been synced.
    pub(super) fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// Returns the files that survive a power failure. `changes` is the number of unsynced changes
    /// that reached the disk.
    pub(super) fn survivors(&self, changes: usize) -> BTreeMap<PathBuf, F> {
        let mut names = self.durable.clone();
        for change in self.unsynced.iter().take(changes) {
            change.clone().apply(&mut names);
        }
        names
    }

    /// Creates a namespace from `names`, treating every directory entry as already synced.
    pub(super) fn durable(names: BTreeMap<PathBuf, F>) -> Self {
        Self {
            current: names.clone(),
            durable: names,
            unsynced: Vec::new(),
        }
    }

    /// Returns a copy of the namespace with `convert` applied to each file.
    pub(super) fn map<G: Clone>(&self, mut convert: impl FnMut(&F) -> G) -> Namespace<G> {
        let map_entries = |names: &BTreeMap<PathBuf, F>, convert: &mut dyn FnMut(&F) -> G| {
            names
                .iter()
                .map(|(path, file)| (path.clone(), convert(file)))
                .collect()
        };
        Namespace {
            current: map_entries(&self.current, &mut convert),
            durable: map_entries(&self.durable, &mut convert),
            unsynced: self
                .unsynced
                .iter()
                .map(|change| match change {
                    Change::Created(path, file) => Change::Created(path.clone(), convert(file)),
                    Change::Renamed(from, to, file) => {
                        Change::Renamed(from.clone(), to.clone(), convert(file))
                    }
                    Change::Removed(path) => Change::Removed(path.clone()),
                })
                .collect(),
        }
    }

    /// Durably removes `path` and discards all unsynced changes that involve it. Returns `false` if
    /// `path` does not exist.
    pub(super) fn forget(&mut self, path: &Path) -> bool {
        self.unsynced
            .retain(|change| change.paths().all(|changed| changed != path));
        self.durable.remove(path);
        self.current.remove(path).is_some()
    }

    fn change(&mut self, change: Change<F>) {
        change.clone().apply(&mut self.current);
        self.unsynced.push(change);
    }
}

impl<F> Change<F> {
    fn paths(&self) -> impl Iterator<Item = &Path> {
        let (first, second) = match self {
            Self::Created(path, _) | Self::Removed(path) => (path, None),
            Self::Renamed(from, to, _) => (from, Some(to)),
        };
        std::iter::once(first.as_path()).chain(second.map(PathBuf::as_path))
    }

    fn apply(self, names: &mut BTreeMap<PathBuf, F>) {
        match self {
            Self::Created(path, file) => drop(names.insert(path, file)),
            Self::Renamed(from, to, file) => {
                names.remove(&from);
                names.insert(to, file);
            }
            Self::Removed(path) => drop(names.remove(&path)),
        }
    }
}
