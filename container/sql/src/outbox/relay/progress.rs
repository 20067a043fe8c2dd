//! Finds the destinations whose rows do not advance.
//!
//! This module looks only at the table. Every instance therefore reaches the same result, whether
//! it has the lease or not, and even if no relay can connect.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::outbox::tables::Backlog;

#[derive(Debug, Default)]
pub(in crate::outbox) struct Progress(BTreeMap<String, Measurement>);

#[derive(Debug)]
struct Measurement {
    backlog: Backlog,
    time: Instant,
    /// How long the backlog had not advanced at that time.
    standstill: Duration,
}

impl Progress {
    /// Replaces the previous measurement.
    pub(super) fn update(&mut self, backlogs: Vec<(String, Backlog)>) {
        let measure = |(destination, backlog): (String, Backlog)| {
            let earlier = self.0.get(&destination);
            let earlier = earlier
                .filter(|it| backlog.front == it.backlog.front && backlog.rows >= it.backlog.rows);
            let measurement = Measurement {
                backlog,
                time: Instant::now(),
                standstill: earlier.map_or(Duration::ZERO, |it| it.standstill + it.time.elapsed()),
            };
            (destination, measurement)
        };
        self.0 = backlogs.into_iter().map(measure).collect();
    }

    /// Returns the destinations that have not advanced for `limit`.
    pub(super) fn stuck(&self, limit: Duration) -> Vec<String> {
        let stuck = self.0.iter().filter(|(_, it)| it.standstill >= limit);
        stuck.map(|(destination, _)| destination.clone()).collect()
    }
}
