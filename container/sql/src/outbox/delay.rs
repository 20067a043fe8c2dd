//! The rules for a message that the outbox delays, because the broker has no scheduler.

use std::time::Duration;

use corriere_core::internal::{MessageInternals, PropertiesInternals, ScheduleInternals};
use corriere_core::schedule::{JOB_ID, ORIGINAL_JOB_ID};
use corriere_core::{Message, Schedule, Timestamp};

/// Returns the due time of a message that is scheduled at `now`.
///
/// Returns `None` if the message needs no scheduler, or if its schedule is recurring.
pub(super) fn due_time(message: &Message, now: Timestamp) -> Option<Timestamp> {
    let schedule = Schedule::of(message).ok()??;
    if schedule.is_recurring() || schedule.has_elapsed(now) {
        return None;
    }
    let start = schedule.start.unwrap_or(now).max(now);
    Some(start.saturating_add(schedule.delay.unwrap_or_default()))
}

/// Prepares a due message for delivery by removing its schedule, as a broker's scheduler would.
///
/// Returns how much of the message's `age` counts against its time to live.
pub(super) fn release(message: &mut Message, age: Duration) -> Duration {
    let lives_from_send =
        matches!(Schedule::of(message), Ok(Some(schedule)) if schedule.is_delivery_time());
    Schedule::default().apply_to(message);
    let properties = message.properties_mut_unchecked();
    if let Some(id) = properties.remove(ORIGINAL_JOB_ID) {
        properties.set_unchecked(JOB_ID, id);
    }
    if lives_from_send { age } else { Duration::ZERO }
}
