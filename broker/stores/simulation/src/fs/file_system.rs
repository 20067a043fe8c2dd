//! The [`FileSystem`] implementation of the simulator.

use std::io;
use std::path::Path;
use std::sync::Arc;

use corriere_broker_store::fs::{
    DataFile, FileEntry, FileSystem, Lock, LockError, NonFileEntry, OpenMode,
};

use super::data_file::{SimFile, SimLock};
use super::faults::Operation;
use super::{Node, SimFileSystem, State};

impl FileSystem for SimFileSystem {
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.faults.check_alive()?;
        if let Some(file) = path
            .ancestors()
            .find(|ancestor| state.names.get(ancestor).is_some())
        {
            let message = format!("{} is a file", file.display());
            return Err(io::Error::new(io::ErrorKind::NotADirectory, message));
        }
        if !state.directories.contains(path) {
            state.check_writable(path)?;
        }
        state
            .directories
            .extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<FileEntry>> {
        let state = self.state();
        state.faults.check_alive()?;
        state.check_directory(directory)?;
        let children = state
            .names
            .iter()
            .filter(|(path, _)| directory_of(path) == directory);
        let entries = children.filter_map(|(path, node)| {
            let name = path.file_name()?.to_string_lossy().into_owned();
            Some(FileEntry {
                name,
                length: node.lock().length(),
            })
        });
        Ok(entries.collect())
    }

    fn list_non_files(&self, directory: &Path) -> io::Result<Vec<NonFileEntry>> {
        let state = self.state();
        state.faults.check_alive()?;
        state.check_directory(directory)?;
        let children = state
            .directories
            .iter()
            .filter(|path| path.parent() == Some(directory));
        let names =
            children.filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned()));
        Ok(names
            .map(|name| NonFileEntry {
                name,
                kind: "a directory",
            })
            .collect())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DataFile>> {
        let mut state = self.state();
        state.faults.check_alive()?;
        state.check_directory(directory_of(path))?;
        if state.directories.contains(path) {
            let directory = format!("{} is a directory", path.display());
            return Err(io::Error::new(io::ErrorKind::IsADirectory, directory));
        }

        if mode != OpenMode::ReadOnly
            && (mode != OpenMode::Existing || state.names.get(path).is_some())
        {
            state.check_writable(path)?;
        }

        let node = match (state.names.get(path), mode) {
            (Some(_), OpenMode::CreateNew) => {
                let message = format!("{} already exists", path.display());
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
            }
            (Some(node), _) => Arc::clone(node),
            (None, OpenMode::Existing | OpenMode::ReadOnly) => return Err(not_found(path)),
            (None, OpenMode::CreateNew | OpenMode::OpenOrCreate) => {
                state
                    .faults
                    .admit(Operation::Create, || format!("create {}", path.display()))?;
                let node = Node::default();
                state.names.create(path, Arc::clone(&node));
                node
            }
        };
        let is_read_only = mode == OpenMode::ReadOnly;
        Ok(Arc::new(SimFile {
            files: self.clone(),
            node,
            path: path.to_owned(),
            is_read_only,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.faults.check_alive()?;
        state.check_directory(directory_of(to))?;
        if state.names.get(from).is_none() {
            return Err(not_found(from));
        }
        state.check_writable(from)?;
        state.check_writable(to)?;
        if state.device_of(from) != state.device_of(to) {
            let message = format!(
                "{} and {} are on different devices",
                to.display(),
                from.display()
            );
            return Err(io::Error::new(io::ErrorKind::CrossesDevices, message));
        }
        let describe = || format!("rename {} to {}", from.display(), to.display());
        state.faults.admit(Operation::Rename, describe)?;
        state.names.rename(from, to);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.faults.check_alive()?;
        if state.names.get(path).is_none() {
            return Err(not_found(path));
        }
        state.check_writable(path)?;
        state
            .faults
            .admit(Operation::Remove, || format!("remove {}", path.display()))?;
        state.names.remove(path);
        Ok(())
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        if !self.list(path)?.is_empty() || !self.list_non_files(path)?.is_empty() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let mut state = self.state();
        state.check_writable(path)?;
        state.directories.remove(path);
        Ok(())
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.faults.check_alive()?;
        state.check_directory(directory)?;
        state.faults.admit(Operation::SyncDirectory, || {
            format!("sync directory {}", directory.display())
        })?;
        state.names.sync(directory);
        Ok(())
    }

    fn lock(&self, path: &Path, holder: &str) -> Result<Box<dyn Lock>, LockError> {
        let mut state = self.state();
        state.faults.check_alive().map_err(io::Error::from)?;
        state.check_directory(directory_of(path))?;
        state.check_writable(path)?;
        let node = state.names.get(path).cloned().unwrap_or_else(|| {
            let node = Node::default();
            state.names.create(path, Arc::clone(&node));
            node
        });
        state.try_lock(&node, holder)?;
        let mut contents = node.lock();
        contents.set_length(0);
        contents.write(holder.as_bytes(), 0);
        drop(contents);
        Ok(Box::new(SimLock {
            files: self.clone(),
            node,
        }))
    }

    fn lock_read_only(&self, path: &Path) -> Result<Box<dyn Lock>, LockError> {
        let mut state = self.state();
        state.faults.check_alive().map_err(io::Error::from)?;
        state.check_directory(directory_of(path))?;
        let node = state
            .names
            .get(path)
            .cloned()
            .ok_or_else(|| not_found(path))?;
        let contents = node.lock();
        let mut holder = vec![0; usize::try_from(contents.length()).unwrap_or_default()];
        contents.read(&mut holder, 0);
        drop(contents);
        state.try_lock(&node, &String::from_utf8_lossy(&holder))?;
        Ok(Box::new(SimLock {
            files: self.clone(),
            node,
        }))
    }

    /// Takes no lock, which is the weakest case: two machines that share the directory over NFS.
    fn lock_directory(&self, directory: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        let state = self.state();
        state.faults.check_alive()?;
        state.check_directory(directory).map(|()| None)
    }
}

impl State {
    fn device_of<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        path.ancestors()
            .find(|ancestor| self.devices.contains(*ancestor))
    }

    fn check_writable(&self, path: &Path) -> io::Result<()> {
        match path
            .ancestors()
            .find(|ancestor| self.read_only.contains(*ancestor))
        {
            None => Ok(()),
            Some(directory) => {
                let read_only = format!("{} is read-only", directory.display());
                Err(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, read_only))
            }
        }
    }

    pub(super) fn try_lock(&mut self, lock: &Node, holder: &str) -> Result<(), LockError> {
        if let Some((_, holder)) = self.locks.iter().find(|(node, _)| Arc::ptr_eq(node, lock)) {
            return Err(LockError::Held {
                holder: holder.clone(),
            });
        }
        self.locks.push((Arc::clone(lock), holder.to_owned()));
        Ok(())
    }

    pub(super) fn is_at(&self, node: &Node, path: &Path) -> bool {
        self.names
            .get(path)
            .is_some_and(|current| Arc::ptr_eq(current, node))
    }

    fn check_directory(&self, directory: &Path) -> io::Result<()> {
        let root = directory.parent().is_none();
        if root || self.directories.contains(directory) {
            Ok(())
        } else {
            Err(not_found(directory))
        }
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("no such file or directory: {}", path.display()),
    )
}
