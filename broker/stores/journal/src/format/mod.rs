//! The on-disk encoding of batches and records.

pub(super) mod batch;
pub(super) mod change;
pub(super) mod lsn;
pub(super) mod page;
pub(super) mod recipients;
pub(super) mod record;

/// The version of a store's directory and of a backup. Raise it with any change that an earlier
/// release could not read, unless the versions of the batches and the checkpoint announce it.
pub(super) const STORE_VERSION: u32 = 2;

/// The schema version of a new checkpoint, independent of redb's file format version.
pub(super) const BASE_CHECKPOINT_VERSION: u64 = 6;
/// The version of a checkpoint that has held a changed subscription. See
/// [`SUBSCRIPTION_PREFIX`](corriere_broker_store::SUBSCRIPTION_PREFIX).
pub(super) const CHECKPOINT_VERSION: u64 = 7;

/// Explains the refusal of data that has the version `found` of a `format`.
pub(super) fn unsupported(format: &str, found: u64, supported: u64) -> String {
    format!(
        "{format} format {found} is not supported (newest supported: {supported}); use the \
         release of Corriere that wrote it"
    )
}
