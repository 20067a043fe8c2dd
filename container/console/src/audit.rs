//! Writes the audit trail, under the target `corriere::audit`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use corriere_core::text::Escaped;
use parking_lot::Mutex;

/// The time after which the counts of [`AuditKind::Read`] and [`AuditKind::Refusal`] start again.
const WINDOW: Duration = Duration::from_secs(60);

/// What a line records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum AuditKind {
    /// An action, or its result.
    Change,
    /// The id of a sent message. The send itself has been logged as a change.
    Receipt,
    /// A request that has shown payloads.
    Read,
    /// A wrong token, or an action that has failed.
    Refusal,
}

impl AuditKind {
    /// Returns how many lines of this kind are written for one user in one window. Further events
    /// are still counted, but a line is written only when their total reaches a power of two.
    fn full_lines(self) -> u64 {
        match self {
            Self::Change | Self::Receipt => u64::MAX,
            Self::Read => 64,
            Self::Refusal => 4,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct AuditLog(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    started_at: Option<Instant>,
    counts: HashMap<(AuditKind, String), u64>,
}

impl AuditLog {
    /// Writes a line, unless `user` floods the log.
    ///
    /// Changes and refusals are logged as warnings, so that they also appear in a log that omits
    /// the info level.
    pub(crate) fn write(
        &self,
        kind: AuditKind,
        user: &str,
        peer: Option<SocketAddr>,
        action: &str,
    ) {
        let count = self.count(kind, user);
        let is_flood = count > kind.full_lines();
        if is_flood && !count.is_power_of_two() {
            return;
        }

        let user = Escaped(user);
        let peer = peer.map(tracing::field::display);
        let action = Escaped(format!("{action:.2000}"));
        let similar_this_minute = is_flood.then_some(count);
        if matches!(kind, AuditKind::Read | AuditKind::Receipt) {
            tracing::info!(target: "corriere::audit", %user, peer, %action, similar_this_minute, "console action");
        } else {
            tracing::warn!(target: "corriere::audit", %user, peer, %action, similar_this_minute, "console action");
        }
    }

    fn count(&self, kind: AuditKind, user: &str) -> u64 {
        let mut window = self.0.lock();
        if window
            .started_at
            .is_none_or(|time| time.elapsed() >= WINDOW)
        {
            *window = Window {
                started_at: Some(Instant::now()),
                counts: HashMap::new(),
            };
        }
        *window
            .counts
            .entry((kind, user.to_owned()))
            .and_modify(|count| *count += 1)
            .or_insert(1)
    }
}
