//! Evicts unauthenticated connections when the server is full, so that they cannot block health checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;

/// The time that a new connection has to authenticate or to complete a public request before it can be
/// evicted. It is well below the 1 s default timeout of a Kubernetes probe.
const GRACE_PERIOD: Duration = Duration::from_millis(250);

/// The eviction state of one connection, which determines when a full server closes that connection to admit
/// new clients. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Eviction {
    is_exempt: Arc<AtomicBool>,
}

impl Eviction {
    /// Exempts the connection from eviction for the rest of its life.
    pub(crate) fn exempt(&self) {
        self.is_exempt.store(true, Ordering::Relaxed);
    }

    /// Waits until the connection should be evicted, which is when its grace period has passed and the server
    /// is at its connection limit. Never completes for an exempt connection.
    pub(crate) async fn due(&self, mut is_full: watch::Receiver<bool>) {
        tokio::time::sleep(GRACE_PERIOD).await;
        _ = is_full.wait_for(|is_full| *is_full).await;
        if self.is_exempt.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }
}
