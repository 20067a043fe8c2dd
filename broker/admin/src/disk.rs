//! The size and the free space of the file system that holds the broker's data.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker::BrokerStatus;
use tokio::sync::Mutex;

use crate::model::Storage;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Measures the file system with one thread at a time, because the call blocks while a network
/// mount hangs.
#[derive(Debug, Default)]
pub(crate) struct DiskGauge(Arc<Mutex<()>>);

impl DiskGauge {
    pub(crate) async fn read(&self, status: &BrokerStatus) -> Storage {
        let (store, temp) = (status.store.as_ref(), status.temp_storage.as_ref());
        let mut storage = Storage {
            has_store: status.has_store,
            store_used: store.map(|it| it.used),
            store_limit: store.and_then(|it| it.limit),
            temp_used: temp.map(|it| it.used),
            temp_limit: temp.and_then(|it| it.limit),
            disk_free: None,
            disk_size: None,
        };
        let Some(directory) = store.or(temp).map(|it| it.directory.clone()) else {
            return storage;
        };

        let measured = tokio::time::timeout(TIMEOUT, async {
            let turn = Arc::clone(&self.0).lock_owned().await;
            let measure = move || {
                let _turn = turn;
                // The directory of the temporary storage is created on first use.
                directory.ancestors().find_map(free_and_size)
            };
            tokio::task::spawn_blocking(measure).await
        });
        if let Ok(Ok(Some((free, size)))) = measured.await {
            (storage.disk_free, storage.disk_size) = (Some(free), Some(size));
        }
        storage
    }
}

#[cfg(unix)]
fn free_and_size(path: &Path) -> Option<(u64, u64)> {
    let space = nix::sys::statvfs::statvfs(path).ok()?;
    // The widths of these types depend on the platform.
    let bytes = |blocks: u128| u64::try_from(blocks * u128::from(space.fragment_size())).ok();
    Some((
        bytes(space.blocks_available().into())?,
        bytes(space.blocks().into())?,
    ))
}

#[cfg(not(unix))]
fn free_and_size(_: &Path) -> Option<(u64, u64)> {
    None
}
