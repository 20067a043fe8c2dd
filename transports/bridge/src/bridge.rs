//! Runs a bridge in the background and reconnects it after failures.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use crate::link::Link;
use crate::options::{BridgeOptions, Peer, Settings};

const INITIAL_RECONNECT_DELAY: Duration = Duration::from_millis(50);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// A running bridge that forwards messages in one direction. Dropping the bridge stops it without waiting for
/// the target's confirmations, so the source keeps the unconfirmed messages.
#[derive(Debug)]
pub struct Bridge {
    status: BridgeStatus,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

/// A cloneable handle for checking the health of a [`Bridge`].
#[derive(Clone, Debug)]
pub struct BridgeStatus(Arc<Mutex<Option<String>>>);

impl BridgeStatus {
    /// Returns the reason why the bridge is disconnected, or why it is retrying a rejected subscription or
    /// send. Returns `None` if the bridge is healthy.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.0.lock().clone()
    }
}

impl Bridge {
    /// Starts to forward messages from `source` to `target`. The bridge connects in the background, and retries
    /// at intervals of up to 2 s while a broker is unavailable.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn start(source: Peer, target: Peer, options: BridgeOptions) -> Self {
        let span = tracing::warn_span!("bridge", from = source.name, to = target.name);
        let status = BridgeStatus(Arc::new(Mutex::new(Some("connecting".to_owned()))));
        let stop = CancellationToken::new();
        let task = run(Settings { source, target, options }, status.clone(), stop.clone());
        Self { status, stop, task: AbortOnDropHandle::new(tokio::spawn(task.instrument(span))) }
    }

    /// Returns a view of the bridge's state.
    #[must_use]
    pub fn status(&self) -> BridgeStatus {
        self.status.clone()
    }

    /// Stops the bridge, after waiting up to 2 s for the target to confirm the messages in transit. Cancelling
    /// the future stops the bridge immediately.
    pub async fn stop(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "bridge did not stop cleanly");
        }
    }
}

async fn run(settings: Settings, status: BridgeStatus, stop: CancellationToken) {
    let mut delay = INITIAL_RECONNECT_DELAY;
    while let Some(opened) = stop.run_until_cancelled(Link::open(&settings)).await {
        let opened_at = Instant::now();
        let result = match opened {
            Ok(link) => {
                *status.0.lock() = None;
                tracing::info!("bridge connected");
                link.run(&stop, |problem| *status.0.lock() = problem).await
            }
            Err(error) => Err(error),
        };
        let Err(error) = result else { return };
        // A long outage is logged once.
        if status.0.lock().replace(error.to_string()) != Some(error.to_string()) {
            tracing::warn!(%error, "bridge is disconnected; retrying");
        }
        delay = if opened_at.elapsed() > delay {
            INITIAL_RECONNECT_DELAY
        } else {
            MAX_RECONNECT_DELAY.min(delay * 2)
        };
        stop.run_until_cancelled(tokio::time::sleep(delay)).await;
    }
}
