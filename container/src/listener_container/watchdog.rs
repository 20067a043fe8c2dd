//! Warns about handlers that do not return.

use std::sync::Arc;
use std::time::Instant;

use super::shared::Shared;

/// How many times the watchdog checks for stalled handlers during one `stall_threshold` interval. Polling
/// avoids starting a timer for each message.
const CHECKS_PER_THRESHOLD: u32 = 20;

/// Logs one warning for each invocation that exceeds the stall threshold. Returns when the container stops.
pub(super) async fn watch(shared: Arc<Shared>) {
    let threshold = shared.settings.options.stall_threshold;
    let mut previous_check = Instant::now();
    while tokio::time::timeout(threshold / CHECKS_PER_THRESHOLD, shared.wait_for_stop()).await.is_err() {
        let now = Instant::now();
        let invocations = shared.pool().invocations();
        for (_, invocation) in invocations {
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
        previous_check = now;
    }
}
