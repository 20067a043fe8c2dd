//! The permission check for scheduled messages, which outlive the connection that sent them.

use std::fmt;
use std::sync::Arc;

use corriere_core::Destination;

type Check = dyn Fn(Option<&str>, &Destination) -> bool + Send + Sync;

/// Decides whether the sender of a scheduled message may still send to its destination.
///
/// If not, the schedule is suspended: the broker keeps and lists it, but delivers nothing until
/// `Broker::resume_schedules` finds that the sender is permitted again. Messages
/// from in-process connections are never suspended.
#[derive(Clone)]
pub struct ScheduleGuard(Arc<Check>);

impl ScheduleGuard {
    /// The owner of the messages that a remote client without credentials has scheduled. No user
    /// can have this name.
    pub(crate) const ANONYMOUS: &str = "anonymous";

    /// Creates a guard from a function of the user, which is `None` for an anonymous client, and
    /// the destination. The function runs under the broker's lock, so it must not block or call the
    /// broker.
    pub fn new(
        may_send: impl Fn(Option<&str>, &Destination) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(may_send))
    }

    pub(crate) fn permits(&self, owner: &str, destination: &Destination) -> bool {
        (self.0)((owner != Self::ANONYMOUS).then_some(owner), destination)
    }
}

impl PartialEq for ScheduleGuard {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for ScheduleGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScheduleGuard").finish_non_exhaustive()
    }
}
