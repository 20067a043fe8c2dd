//! Warns about handlers that do not return, and about retries that hold up a queue.

use std::sync::Arc;
use std::time::Instant;

use corriere_core::text::Escaped;

use super::shared::Shared;

/// Logs one warning for each invocation that exceeds the stall threshold. Returns when the container stops.
///
/// The watchdog sleeps until the earliest time at which an invocation can stall, so a message needs no timer of its own.
pub(super) async fn watch(shared: Arc<Shared>) {
    let threshold = shared.settings.options.stall_threshold;
    let mut previous_check = Instant::now();
    let mut delay = threshold;
    while tokio::time::timeout(delay, shared.wait_for_stop()).await.is_err() {
        let now = Instant::now();
        delay = threshold;
        let windows = shared.pool().windows();
        for invocation in windows.into_iter().flat_map(|(_, window)| window.activities()) {
            let is_stalled_at = |time: Instant| time.duration_since(invocation.started_at) >= threshold;
            if !is_stalled_at(now) {
                delay = delay.min(threshold.saturating_sub(now.duration_since(invocation.started_at)));
            } else if !is_stalled_at(previous_check) {
                tracing::warn!(
                    listener = shared.listener.id,
                    message_id = invocation.delivery.headers().jms_message_id(),
                    "handler has not returned after {threshold:?}; set `timeout` to cancel stalled handlers, \
                     or raise `stall_threshold`"
                );
            }
        }
        let retries = shared.pool().blocking_retries(shared.settings.clock.now());
        for retry in retries {
            let waited = now.duration_since(retry.since);
            if waited < threshold {
                delay = delay.min(threshold.saturating_sub(waited));
            } else if previous_check.duration_since(retry.since) < threshold {
                tracing::warn!(listener = shared.listener.id, "{}", Escaped(&retry.describe()));
            }
        }
        previous_check = now;
    }
}
