//! A task-local variable that identifies the listener container running the current handler.

use std::sync::atomic::{AtomicU64, Ordering};

tokio::task_local! {
    static CURRENT: ContainerId;
    /// The message that the current handler is processing, which the default log format reads.
    /// Recording the message in a `tracing` span would be far more expensive.
    pub(crate) static HANDLED_MESSAGE: corriere_core::Delivery;
}

/// A container id that is unique within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContainerId(u64);

impl ContainerId {
    pub(crate) fn unique() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the id of the container that is running the current handler, or `None` if called
    /// outside a handler.
    #[must_use]
    #[inline]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|current| *current).ok()
    }

    /// Returns the id as a number, which is never 0.
    #[must_use]
    #[inline]
    pub fn number(self) -> u64 {
        self.0
    }

    pub(crate) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    pub(crate) fn sync_scope<R>(self, run: impl FnOnce() -> R) -> R {
        CURRENT.sync_scope(self, run)
    }
}
