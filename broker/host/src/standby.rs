//! Standby mode, in which the embedded broker waits for another broker to release the message
//! store.

use corriere_container::internal::HealthInternals;
use corriere_container::observability::Health;
use tokio_util::sync::CancellationToken;

/// A handle through which the embedded broker tells the application and its health checks that it
/// is a standby.
#[derive(Debug)]
pub(crate) struct Standby {
    pub(crate) health: Health,
    /// Cancelled when the broker first finds the store locked and becomes a standby.
    pub(crate) entered: CancellationToken,
}

impl Standby {
    /// Sleeps for `interval` before the next attempt to lock the store. Meanwhile, the health
    /// checks report `reason`, which explains why the store is unavailable.
    pub(crate) async fn wait(&self, reason: &str, interval: std::time::Duration) {
        self.health.set_standby(reason);
        if !self.entered.is_cancelled() {
            self.entered.cancel();
            // Scripts can wait for the log line, so let the caller install its signal handlers
            // first.
            tokio::task::yield_now().await;
            tracing::info!("broker is a standby: {reason}; retrying every {interval:?}");
        }
        tokio::time::sleep(interval).await;
    }
}
