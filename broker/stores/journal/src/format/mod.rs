//! The on-disk encoding of batches and records.

pub(super) mod batch;
pub(super) mod change;
pub(super) mod lsn;
pub(super) mod page;
pub(super) mod recipients;
pub(super) mod record;

/// The version of a store's directory and of a backup. After a release, raise it with any change
/// that the release could not read, including in the replication log.
pub(super) const STORE_VERSION: u32 = 2;

/// The checkpoint schema version, independent of redb's file format version.
pub(super) const CHECKPOINT_VERSION: u64 = 6;

/// Explains the refusal of data that has the version `found` of a `format`.
pub(super) fn unsupported(format: &str, found: u64, supported: u64) -> String {
    format!(
        "{format} format {found} is not supported (supported: {supported}); use the release of \
         Corriere that wrote it"
    )
}
