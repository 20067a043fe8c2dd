//! Identifies the calls of the user's code on a session.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};

/// A call on a session. A later call is greater, and a call's hooks come directly after the call.
///
/// Each message copies an `Option<CallId>` several times, so that must fit into one word. The calls
/// are therefore 1, 3, 5 and so on, and their hooks 2, 4, 6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(NonZeroU64);

impl CallId {
    /// The id of the handler, or the layer of middleware, that follows `count` earlier calls.
    #[inline]
    pub(super) fn after(count: u64) -> Self {
        Self(NonZeroU64::MIN | count << 1)
    }

    /// The id of the `on_success` actions and the error handler that follow this call.
    pub(super) fn hook(self) -> Self {
        Self(self.0.saturating_add(u64::from(!self.is_hook())))
    }

    #[inline]
    pub(super) fn is_hook(self) -> bool {
        self.0.get().is_multiple_of(2)
    }
}

/// An `Option<CallId>` that threads share without a lock.
#[derive(Debug, Default)]
pub(super) struct AtomicCallId(AtomicU64);

impl AtomicCallId {
    #[inline]
    pub(super) fn load(&self, order: Ordering) -> Option<CallId> {
        NonZeroU64::new(self.0.load(order)).map(CallId)
    }

    #[inline]
    pub(super) fn store(&self, call: Option<CallId>, order: Ordering) {
        self.0.store(call.map_or(0, |call| call.0.get()), order);
    }
}
