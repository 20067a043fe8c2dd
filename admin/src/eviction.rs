//! Frees connection slots that unauthenticated peers hold, so that idle sockets cannot block health probes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;

/// The time that a connection to a full server has to authenticate or to complete a public request. It is well
/// below the default timeout of a Kubernetes probe, which is one second.
const GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Decides when one connection must give up its slot. Clones refer to the same connection.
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
