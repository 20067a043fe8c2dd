//! The on-disk encoding of batches and records.

pub(super) mod batch;
pub(super) mod change;
pub(super) mod lsn;
pub(super) mod page;
pub(super) mod recipients;
pub(super) mod record;

/// The checkpoint schema version, independent of redb's file format version.
pub(super) const CHECKPOINT_VERSION: u64 = 4;
