//! The state of this process's log that the metrics report.

use std::sync::atomic::AtomicU64;

/// The number of lines that were dropped because standard error was blocked or had failed.
pub static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);
