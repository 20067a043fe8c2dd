//! The write queue's locks and clock. `tests/loom` replaces this module with instrumented versions.

pub(super) use std::time::Instant;

pub(super) use parking_lot::{Condvar, Mutex, MutexGuard};
