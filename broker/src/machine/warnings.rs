//! Rate limiting for flow control warnings.

use std::time::Duration;

use corriere_core::collections::LookupSet;
use corriere_core::{Destination, Timestamp};

const INTERVAL: Duration = Duration::from_secs(60);
const MAX_WARNINGS_PER_INTERVAL: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum WarningKind {
    Full,
    Eviction,
    Spill,
}

#[derive(Debug, Default)]
pub(crate) struct Warnings {
    interval_end: Timestamp,
    reported: LookupSet<(Destination, WarningKind)>,
}

impl Warnings {
    /// Returns `true` if a warning should be emitted now. Each kind of warning is emitted at most
    /// once per destination in each rate-limit interval.
    pub(crate) fn is_due(
        &mut self,
        destination: &Destination,
        kind: WarningKind,
        now: Timestamp,
    ) -> bool {
        if now >= self.interval_end {
            *self = Self {
                interval_end: now.saturating_add(INTERVAL),
                ..Self::default()
            };
        }
        self.reported.len() < MAX_WARNINGS_PER_INTERVAL
            && self.reported.insert((destination.clone(), kind))
    }
}
