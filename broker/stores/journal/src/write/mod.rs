//! The write path, from submission through group commit to completion.

pub(super) mod committer;
pub(super) mod queue;
pub(super) mod submission;
mod sync;
pub(super) mod writer;
