//! Identifies the calls of the user's code on a session.

/// The number of a call on its session. A later call has a higher number. Calls have even numbers,
/// and the hooks of a call have the next odd number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub(super) u64);

impl CallId {
    /// Stands for no particular call. The worker's own handles have this id, and so do the handles
    /// of a session outside a listener.
    pub(super) const NONE: Self = Self(u64::MAX - 1);

    pub(super) fn of_hook(self) -> Self {
        Self(self.0 | 1)
    }

    pub(super) fn is_hook(self) -> bool {
        self == self.of_hook()
    }
}
