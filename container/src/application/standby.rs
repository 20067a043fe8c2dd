//! The state of an application whose broker waits for another broker to release the store.

use tokio_util::sync::CancellationToken;

use crate::observability::Health;

/// Reports that the embedded broker is a standby.
#[derive(Debug)]
#[cfg_attr(not(feature = "embedded"), expect(dead_code, reason = "only a broker can be a standby"))]
pub(super) struct Standby {
    pub(super) health: Health,
    /// Triggered when the broker first has to wait.
    pub(super) entered: CancellationToken,
}

#[cfg(feature = "embedded")]
impl Standby {
    /// Waits for `interval` before the next attempt to lock the store. During the wait, the health checks report
    /// `reason`, which describes the holder of the lock.
    pub(super) async fn wait(&self, reason: &str, interval: std::time::Duration) {
        self.health.set_standby(reason);
        if !self.entered.is_cancelled() {
            self.entered.cancel();
            // Scripts can wait for the log line, so let the caller install its signal handlers first.
            tokio::task::yield_now().await;
            tracing::info!("broker is a standby: {reason}; retrying every {interval:?}");
        }
        tokio::time::sleep(interval).await;
    }
}
