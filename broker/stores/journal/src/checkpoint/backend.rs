//! A redb storage backend on top of the file system abstraction.

use std::sync::Arc;

use redb::{BackendError, StorageBackend};

use super::extent::Extent;

/// A redb storage backend for the checkpoint file. It does not lock the file, because the store
/// already locks the whole data directory.
#[derive(Debug)]
pub(super) struct Backend(pub(super) Arc<Extent>);

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.logical_len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_logical_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write(offset, data)?)
    }
}
