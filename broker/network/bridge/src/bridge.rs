//! Runs a bridge in the background and reconnects it after failures.

use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_core::JmsError;
use corriere_core::provider::Command;
use parking_lot::Mutex;
use tokio::sync::mpsc::unbounded_channel;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use crate::counters::Counters;
use crate::link::{Link, open_source};
use crate::options::{BridgeOptions, Peer, Settings};

const CONNECTING: &str = "connecting";
const INITIAL_RECONNECT_DELAY: Duration = Duration::from_millis(50);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// A running bridge that forwards messages in one direction. Dropping the bridge stops it without
/// waiting for the target's confirmations, so the source keeps the unconfirmed messages.
#[derive(Debug)]
pub struct Bridge {
    status: BridgeStatus,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

/// A cloneable handle for checking the health of a [`Bridge`].
#[derive(Clone, Debug)]
pub struct BridgeStatus {
    problem: Arc<Mutex<Option<String>>>,
    counters: Arc<Counters>,
}

impl BridgeStatus {
    /// Returns the reason why the bridge is disconnected, or why it is retrying a rejected
    /// subscription or send. Returns `None` if the bridge is healthy, in which case the source
    /// collects messages for the target's durable subscribers.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Returns how many messages the bridge has forwarded since it started, including replies.
    #[must_use]
    pub fn forwarded(&self) -> u64 {
        self.counters.forwarded()
    }

    /// Returns how often the bridge has not forwarded a message since it started, by reason. The
    /// reasons are `excluded`, `hop_limit`, `already_visited`, `other_route`, `requester_gone`,
    /// `dead_lettered` and `retried`.
    #[must_use]
    pub fn not_forwarded(&self) -> Vec<(&'static str, u64)> {
        self.counters.snapshot()
    }
}

impl Bridge {
    /// Makes `source` collect the messages of the static topics, without connecting to `target`. A
    /// bridge does this in the background when it starts. Call this method first so that it cannot
    /// miss an early message.
    ///
    /// # Errors
    /// Fails if `source` is unavailable or rejects a subscription, or if the bridge is already
    /// running.
    pub async fn prepare(
        source: Peer,
        target: Peer,
        options: BridgeOptions,
    ) -> Result<(), JmsError> {
        if !options.has_static_topics() {
            return Ok(());
        }
        let (settings, (sender, _inputs)) =
            (Settings::new(source, target, options), unbounded_channel());
        let (source, ..) = Box::pin(open_source(&settings, 1, sender)).await?;
        source.submit(Command::Close).await?;
        Ok(())
    }

    /// Starts to forward messages from `source` to `target`. The bridge connects in the background,
    /// and retries at intervals of up to 2 s while a broker is unavailable.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn start(source: Peer, target: Peer, options: BridgeOptions) -> Self {
        let span = tracing::warn_span!("bridge", from = source.name, to = target.name);
        let status = BridgeStatus {
            problem: Arc::new(Mutex::new(Some(CONNECTING.to_owned()))),
            counters: Arc::default(),
        };
        let stop = CancellationToken::new();
        let task = run(
            Settings::new(source, target, options),
            status.clone(),
            stop.clone(),
        );
        Self {
            status,
            stop,
            task: AbortOnDropHandle::new(tokio::spawn(task.instrument(span))),
        }
    }

    /// Returns a view of the bridge's state.
    #[must_use]
    pub fn status(&self) -> BridgeStatus {
        self.status.clone()
    }

    /// Stops the bridge, after waiting up to 2 s for the target to confirm the messages in transit.
    /// Cancelling the future stops the bridge immediately.
    pub async fn stop(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "bridge did not stop cleanly");
        }
    }
}

async fn run(settings: Settings, status: BridgeStatus, stop: CancellationToken) {
    let mut delay = INITIAL_RECONNECT_DELAY;
    for attempt in 1.. {
        let Some(opened) = stop
            .run_until_cancelled(Link::open(&settings, attempt))
            .await
        else {
            return;
        };
        let opened_at = Instant::now();
        let result = match opened {
            Ok(link) => {
                *status.problem.lock() = Some(CONNECTING.to_owned());
                tracing::info!("bridge connected");
                link.run(&stop, &status.counters, |problem| {
                    *status.problem.lock() = problem;
                })
                .await
            }
            Err(error) => Err(error),
        };
        let Err(error) = result else { return };
        // A long outage is logged once.
        if status.problem.lock().replace(error.to_string()) != Some(error.to_string()) {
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
