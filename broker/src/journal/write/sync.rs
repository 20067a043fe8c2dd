//! The primitives that the write queue uses. `tests/loom` replaces this module with instrumented versions.

pub(super) use std::time::Instant;

pub(super) use parking_lot::{Condvar, Mutex, MutexGuard};
