//! Evicts unauthenticated connections when the server is full, so that they cannot block health checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;

/// The time that a new connection has to authenticate or to complete a public request before it can be
/// evicted. It is well below the 1 s default timeout of a Kubernetes probe.
const GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Decides when to close one connection to make room for new clients. Clones refer to the same connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Eviction {
    is_exempt: Arc<AtomicBool>,
}

impl Eviction {
    /// Exempts the connection from eviction for the rest of its life.
    pub(crate) fn exempt(&self) {
        self.is_exempt.store(true, Ordering::Relaxed);
    }

    /// Completes when the grace period has passed and the server is full, unless the connection is exempt.
    pub(crate) async fn due(&self, mut is_full: watch::Receiver<bool>) {
        tokio::time::sleep(GRACE_PERIOD).await;
        _ = is_full.wait_for(|is_full| *is_full).await;
        if self.is_exempt.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }
}
