//! Logs the handlers that do not return, and the holds that no other code logs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::text::Escaped;
use tokio::time::Instant;

use crate::display;
use crate::hold::{Hold, HoldReason};
use crate::listener_container::state::Shared;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between two log lines about the same kind of hold. A listener that runs at
/// its limit all day must not flood the log.
const REPEAT_INTERVAL: Duration = Duration::from_mins(10);

/// Logs stalled handlers and holds until the container stops. This task checks at intervals, so
/// that a message needs no timer of its own.
pub(crate) async fn watch(shared: Arc<Shared>) {
    let interval = CHECK_INTERVAL.min(shared.settings.options.stall_threshold);
    let mut previous_check = Instant::now();
    let mut logged_at = HashMap::<(HoldReason, bool), Instant>::new();

    while tokio::time::timeout(interval, shared.lifecycle.wait_for_stop())
        .await
        .is_err()
    {
        let now = Instant::now();
        log_new_stalls(&shared, previous_check, now);
        previous_check = now;

        let Some(hold) = super::status(&shared).hold else {
            continue;
        };
        let kind = (hold.reason, hold.is_fault);
        if !has_own_line(&hold)
            && logged_at
                .get(&kind)
                .is_none_or(|time| time.elapsed() >= REPEAT_INTERVAL)
        {
            logged_at.insert(kind, now);
            log_hold(shared.listener.id, &hold);
        }
    }
}

/// Logs one warning for each invocation that has exceeded the stall threshold since
/// `previous_check`.
fn log_new_stalls(shared: &Shared, previous_check: Instant, now: Instant) {
    let threshold = shared.settings.options.stall_threshold;
    let windows = shared.workers.pool().windows();

    for invocation in windows
        .into_iter()
        .flat_map(|(_, window)| window.activities())
    {
        let is_stalled_at = |time: Instant| time.duration_since(invocation.started_at) >= threshold;
        if is_stalled_at(now) && !is_stalled_at(previous_check) {
            tracing::warn!(
                listener = shared.listener.id,
                message_id = invocation.delivery.headers().jms_message_id(),
                "handler has not returned after {threshold:?}; set `timeout` to cancel stalled handlers, \
                 or raise `stall_threshold`"
            );
        }
    }
}

/// Returns whether other code has already logged the event that caused `hold`.
fn has_own_line(hold: &Hold) -> bool {
    match hold.reason {
        HoldReason::Paused
        | HoldReason::Disconnected
        | HoldReason::CircuitBreaker
        | HoldReason::Stalled => true,
        // The log line about the failed message does not say that the hold has since become a
        // fault.
        HoldReason::BlockingRetry | HoldReason::RateLimited => !hold.is_fault,
        _ => false,
    }
}

fn log_hold(listener: &str, hold: &Hold) {
    let reason = hold.reason;
    let until = hold.until.map(display::time);
    let description = Escaped(&hold.description);
    if hold.is_fault {
        tracing::warn!(listener, %reason, until, "listener held back: {description}");
    } else {
        tracing::info!(listener, %reason, until, "listener held back: {description}");
    }
}
