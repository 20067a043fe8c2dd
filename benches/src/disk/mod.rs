//! Baseline benchmarks that measure the disk without a broker: fixed-rate fsync and group commit.

mod group_commit;
mod raw;

pub(crate) use group_commit::{WriterMode, group_commit};
pub(crate) use raw::paced;
