//! A handle to an open file in the simulated file system.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corriere_broker_store::fs::{DataFile, Lock};

use super::contents::SECTOR_BYTES;
use super::faults::{InjectedFailure, Operation};
use super::{Node, SimFileSystem, State};

pub(super) struct SimFile {
    pub(super) files: SimFileSystem,
    pub(super) node: Node,
    /// The path the file was opened with, used in the operation log.
    pub(super) path: PathBuf,
    pub(super) is_read_only: bool,
}

impl DataFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        let state = self.files.state();
        state.faults.check_alive()?;
        Ok(self.node.lock().length())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.files.state();
        state.faults.admit(Operation::SetLen, || {
            format!("set_len {} to {length}", self.path.display())
        })?;
        state.check_space(&self.node, length)?;
        self.node.lock().set_length(length);
        Ok(())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.files.state();
        state.faults.admit(Operation::Read, || {
            format!(
                "read {} bytes of {} at {offset}",
                buffer.len(),
                self.path.display()
            )
        })?;
        let range = offset..offset.saturating_add(buffer.len() as u64);
        if state
            .bad_sectors
            .iter()
            .any(|(path, bad)| *path == self.path && range.contains(bad))
        {
            return Err(io::Error::other("bad sector"));
        }
        if self.node.lock().read(buffer, offset) {
            return Ok(());
        }

        let message = format!(
            "{} ends before {offset} + {}",
            self.path.display(),
            buffer.len()
        );
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, message))
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let Some(end) = offset.checked_add(bytes.len() as u64) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        self.check_writable()?;
        let mut state = self.files.state();
        let admitted = state.faults.admit(Operation::Write, || {
            format!(
                "write {} bytes to {} at {offset}",
                bytes.len(),
                self.path.display()
            )
        });
        if !matches!(admitted, Err(InjectedFailure::AlreadyCrashed)) {
            state.check_space(&self.node, end)?;
        }

        let mut contents = self.node.lock();
        match admitted {
            Ok(()) => contents.write(bytes, offset),
            Err(InjectedFailure::AlreadyCrashed) => {
                return Err(InjectedFailure::AlreadyCrashed.into());
            }
            Err(InjectedFailure::Crash(mut rng)) => {
                contents.write_sectors(bytes, offset, |_| rng.below(2) == 1);
                return Err(InjectedFailure::AlreadyCrashed.into());
            }
            Err(InjectedFailure::Fault(kind)) => {
                let half = bytes.len() / SECTOR_BYTES / 2;
                contents.write_sectors(bytes, offset, |sector| sector < half);
                return Err(InjectedFailure::Fault(kind).into());
            }
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.files.state();
        let admitted = state.faults.admit(Operation::SyncData, || {
            format!("sync {}", self.path.display())
        });
        let mut contents = self.node.lock();
        match admitted {
            Ok(()) => contents.sync(),
            Err(refusal) => {
                if matches!(refusal, InjectedFailure::Fault(_)) {
                    contents.fail_sync();
                }
                return Err(refusal.into());
            }
        }
        Ok(())
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        let state = self.files.state();
        state.faults.check_alive()?;
        Ok(state.is_at(&self.node, path))
    }

    fn try_lock(self: Arc<Self>) -> io::Result<Box<dyn Lock>> {
        let mut state = self.files.state();
        state.faults.check_alive()?;
        state
            .try_lock(&self.node, "")
            .map_err(|_| io::ErrorKind::WouldBlock)?;
        Ok(Box::new(SimLock {
            files: self.files.clone(),
            node: Arc::clone(&self.node),
        }))
    }
}

impl SimFile {
    fn check_writable(&self) -> io::Result<()> {
        if self.is_read_only {
            let message = format!("{} was opened read-only", self.path.display());
            return Err(io::Error::other(message));
        }
        Ok(())
    }
}

impl State {
    /// Fails if growing the file to `length` would exceed the capacity of the simulated disk.
    fn check_space(&self, node: &Node, length: u64) -> io::Result<()> {
        let Some(limit) = self.limit else {
            return Ok(());
        };
        let current = node.lock().length();
        let used: u64 = self
            .names
            .iter()
            .map(|(_, node)| node.lock().length())
            .sum();
        if length > current && used.saturating_add(length - current) > limit {
            let message = format!("simulated disk is full ({used} of {limit} bytes used)");
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(())
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("SimFile").field(&self.path).finish()
    }
}

#[derive(Debug)]
pub(super) struct SimLock {
    pub(super) files: SimFileSystem,
    pub(super) node: Node,
}

impl Lock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.files
            .state()
            .locks
            .retain(|(node, _)| !Arc::ptr_eq(node, &self.node));
    }
}
