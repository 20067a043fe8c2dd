//! Identifies the calls of the user's code on a session.

use std::sync::atomic::{AtomicU64, Ordering};

/// A call on a session. A later call is greater, and a call's hooks come directly after the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId {
    /// The number of the call on its session, from 1.
    pub(super) number: u64,
    pub(super) kind: CallKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CallKind {
    /// The handler, or a layer of middleware.
    Handler,
    /// An `on_success` action or an error handler, after the call of the same number.
    Hook,
}

/// An `Option<CallId>` that threads share without a lock.
#[derive(Debug, Default)]
pub(super) struct AtomicCallId(AtomicU64);

impl AtomicCallId {
    #[inline]
    pub(super) fn load(&self, order: Ordering) -> Option<CallId> {
        let bits = self.0.load(order);
        let kind = match bits & 1 {
            0 => CallKind::Handler,
            _ => CallKind::Hook,
        };
        let number = bits >> 1;
        (number != 0).then_some(CallId { number, kind })
    }

    #[inline]
    pub(super) fn store(&self, call: Option<CallId>, order: Ordering) {
        let bits = call.map_or(0, |call| call.number << 1 | call.kind as u64);
        self.0.store(bits, order);
    }
}
