//! Formats times and durations for the log and the health report.

use std::time::Duration;

use corriere_core::Timestamp;

/// Formats a time such as `2026-01-31T08:00:00.25Z`.
pub(crate) fn time(time: Timestamp) -> String {
    jiff::Timestamp::from_millisecond(time.as_millis())
        .unwrap_or(jiff::Timestamp::MAX)
        .to_string()
}

/// Formats a duration such as `4m 3s`, to the millisecond.
pub(crate) fn duration(duration: Duration) -> String {
    let millis = (duration.as_secs_f64() * 1_000.0).round() as i64;
    format!("{:#}", jiff::SignedDuration::from_millis(millis))
}
