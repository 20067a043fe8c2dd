//! Baseline benchmarks that measure the disk without a broker: back-to-back fsync, fixed-rate fsync and group
//! commit.

mod group_commit;
mod raw;

pub(crate) use group_commit::{WriterMode, group_commit};
pub(crate) use raw::{FsyncProbe, paced, wait_until};
