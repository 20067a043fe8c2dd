//! Manages the container's connection and reconnects with backoff.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use corriere_core::internal::ConnectionInternals;
use corriere_core::provider::Capabilities;
use corriere_core::{Connection, JmsError};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::source::ConnectionSource;
use super::worker_connections::WorkerConnections;
use crate::listener_container::ContainerSettings;

/// Opens the container's connection and reopens it after a failure.
///
/// Backoff uses real time even with a manual test clock, because broker availability does not
/// depend on that clock.
#[derive(Debug)]
pub(crate) struct Connector {
    listener: &'static str,
    source: Arc<ConnectionSource>,
    backoff: Backoff,
    /// The listener's main connection. A worker holds the lock while it connects, so the other
    /// workers wait.
    connection: AsyncMutex<Option<Arc<Connection>>>,
    /// A weak reference to `connection`, so that status checks need not wait for a worker that is
    /// connecting.
    observed: Mutex<Weak<Connection>>,
    worker_connections: WorkerConnections,
    failure: watch::Sender<Option<String>>,
    has_subscribed: AtomicBool,
    /// The number of failures since a worker last subscribed.
    failure_count: AtomicU32,
    /// A token that is cancelled when the broker first refuses the listener. An outage does not
    /// count as a refusal.
    refused: CancellationToken,
}

impl Connector {
    pub(crate) fn new(listener: &'static str, settings: &ContainerSettings) -> Self {
        Self {
            listener,
            source: ConnectionSource::new(listener, settings),
            backoff: Backoff::new(
                settings.recovery_interval,
                settings.maximum_recovery_interval,
            ),
            connection: AsyncMutex::new(None),
            observed: Mutex::default(),
            worker_connections: WorkerConnections::new(settings),
            failure: watch::Sender::new(None),
            has_subscribed: AtomicBool::new(false),
            failure_count: AtomicU32::new(0),
            refused: CancellationToken::new(),
        }
    }

    pub(crate) fn failure_count(&self) -> u32 {
        self.failure_count.load(Ordering::Relaxed)
    }

    /// Counts a failure to connect or to receive, and returns the previous count.
    pub(crate) fn count_failure(&self) -> u32 {
        self.failure_count.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn reset_failure_count(&self) {
        self.failure_count.store(0, Ordering::Relaxed);
    }

    /// Returns an open connection, retrying until a connection attempt succeeds. If the future is
    /// dropped, the next caller takes over reconnecting. `on_error` is called for each failed
    /// attempt.
    pub(crate) async fn connection(&self, worker: u64, on_error: impl Fn(&JmsError)) -> Connection {
        let main = self.main_connection(on_error).await;
        self.worker_connections
            .choose(worker, main, &self.source)
            .await
    }

    async fn main_connection(&self, on_error: impl Fn(&JmsError)) -> Connection {
        let mut connection = self.connection.lock().await;
        if let Some(open) = connection
            .as_ref()
            .filter(|connection| connection.is_open())
        {
            return Connection::clone(open);
        }

        *connection = None;
        // Another listener with the same client id may still hold the lost connection.
        *self.observed.lock() = Weak::new();
        loop {
            self.backoff.wait().await;
            let attempt = self.backoff.begin_attempt(Instant::now());
            match self.source.connect().await {
                Ok(opened) => {
                    if attempt > 1 {
                        tracing::info!(
                            listener = self.listener,
                            attempt,
                            "listener reconnected to the broker"
                        );
                    }
                    *self.observed.lock() = Arc::downgrade(&opened);
                    return Connection::clone(connection.insert(opened));
                }
                Err(error) => {
                    self.backoff.restart_delay(Instant::now());
                    self.report(attempt, &error);
                    on_error(&error);
                }
            }
        }
    }

    /// Resets the backoff. Called when a worker receives a message.
    pub(crate) fn on_received(&self) {
        self.backoff.reset();
    }

    /// Clears the last error. Called when a worker has created its consumer.
    pub(crate) fn on_subscribed(&self) {
        self.has_subscribed.store(true, Ordering::Relaxed);
        self.set_failure(None);
    }

    /// Returns whether a worker has created a consumer, and nothing has failed since. That consumer
    /// may be closed by now, for example because the listener waits for a limit.
    pub(crate) fn is_established(&self) -> bool {
        self.has_subscribed.load(Ordering::Relaxed) && self.failure.borrow().is_none()
    }

    /// Returns whether the listener has no main connection, as while a worker opens or replaces it.
    ///
    /// [`Self::failure`] can be `None` during that time, because a worker whose commit or ack has
    /// failed reconnects without recording a failure.
    pub(crate) fn is_connecting(&self) -> bool {
        self.observed.lock().strong_count() == 0
    }

    /// Records a receive failure. If the connection is still open, this method sleeps for the
    /// backoff delay. Otherwise it returns immediately, because the next reconnect attempt applies
    /// the delay.
    ///
    /// If several workers observe the same failure, `on_error` is called for only one of them.
    pub(crate) async fn on_failure(
        &self,
        error: &JmsError,
        connection: &Connection,
        on_error: impl Fn(&JmsError),
    ) {
        if !connection.is_open() {
            if self.failure.send_replace(Some(error.to_string())).is_none() {
                on_error(error);
            }
            return;
        }

        if let Some(attempt) = self.backoff.count_failure(Instant::now()) {
            self.report(attempt, error);
            on_error(error);
        }
        self.backoff.wait().await;
    }

    /// Returns the error that currently prevents the container from receiving messages, if any.
    pub(crate) fn failure(&self) -> Option<String> {
        if self
            .observed
            .lock()
            .upgrade()
            .is_some_and(|connection| connection.is_interrupted())
            || self
                .worker_connections
                .connections()
                .any(|connection| connection.is_interrupted())
        {
            return Some("the connection to the broker was interrupted; reconnecting".to_owned());
        }
        self.failure.borrow().clone()
    }

    /// Returns the connections that the workers use.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        let main = self.observed.lock().upgrade();
        main.into_iter()
            .chain(self.worker_connections.connections())
            .map(Arc::unwrap_or_clone)
            .collect()
    }

    /// Returns whether the broker does not answer on one of the open connections.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.connections().iter().any(Connection::is_unresponsive)
    }

    /// Returns the capabilities of the current connection, if there is one.
    pub(crate) fn capabilities(&self) -> Option<Capabilities> {
        self.observed
            .lock()
            .upgrade()
            .map(|connection| connection.capabilities())
    }

    /// Waits until the container fails to connect or receive, and returns the error text.
    pub(crate) async fn wait_for_failure(&self) -> String {
        let mut failure = self.failure.subscribe();
        // The watch sender is owned by `self`, so the channel cannot close during this wait.
        let failure = failure
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|failure| failure.clone());
        failure.unwrap_or_default()
    }

    pub(crate) fn refused(&self) -> &CancellationToken {
        &self.refused
    }

    /// Removes and returns the connections so that the caller can close them. Omits a connection
    /// that a worker is still opening, or that another container still uses.
    pub(crate) fn take(&self) -> Vec<Connection> {
        let main = self
            .connection
            .try_lock()
            .ok()
            .and_then(|mut main| main.take())
            .and_then(Arc::into_inner);
        self.worker_connections.take().chain(main).collect()
    }

    fn set_failure(&self, failure: Option<String>) {
        self.failure.send_replace(failure);
    }

    fn report(&self, attempt: u32, error: &JmsError) {
        self.set_failure(Some(error.to_string()));
        // Treat an exceeded quota as a refusal rather than an outage. The quota can keep this
        // listener out while the broker serves all other clients normally.
        if error.is_full() || !error.is_back_pressure() {
            self.refused.cancel();
        }

        // Log with exponentially decreasing frequency, so that a long outage does not flood the
        // log.
        if attempt.is_power_of_two() {
            let pause = self.backoff.delay(attempt);
            tracing::warn!(listener = self.listener, %error, attempt, ?pause, "listener cannot receive messages; retrying");
        }
    }
}

/// Exponential backoff with a factor of 2.
#[derive(Debug)]
struct Backoff {
    initial: Duration,
    maximum: Duration,
    attempts: Mutex<Attempts>,
}

#[derive(Debug, Default)]
struct Attempts {
    count: u32,
    /// The earliest time at which the next connection attempt may start.
    next_attempt_at: Option<Instant>,
}

impl Backoff {
    fn new(initial: Duration, maximum: Duration) -> Self {
        Self {
            initial,
            maximum,
            attempts: Mutex::default(),
        }
    }

    /// Records the start of a connection attempt and returns the attempt number, starting at 1.
    fn begin_attempt(&self, now: Instant) -> u32 {
        let mut attempts = self.attempts.lock();
        attempts.count = attempts.count.saturating_add(1);
        attempts.next_attempt_at = Some(now + self.delay(attempts.count));
        attempts.count
    }

    /// Records a failed attempt and returns the attempt number, starting at 1. Ignores the failure
    /// and returns `None` during a backoff delay, because several workers may report the same
    /// outage.
    fn count_failure(&self, now: Instant) -> Option<u32> {
        let is_pausing = self
            .attempts
            .lock()
            .next_attempt_at
            .is_some_and(|end| now < end);
        if is_pausing {
            return None;
        }
        Some(self.begin_attempt(now))
    }

    /// Restarts the backoff delay from `now`, so that a slow connection attempt does not shorten
    /// the delay.
    fn restart_delay(&self, now: Instant) {
        let mut attempts = self.attempts.lock();
        attempts.next_attempt_at = Some(now + self.delay(attempts.count));
    }

    fn reset(&self) {
        *self.attempts.lock() = Attempts::default();
    }

    /// Waits until the next attempt is allowed.
    async fn wait(&self) {
        let end = self.attempts.lock().next_attempt_at;
        if let Some(end) = end {
            tokio::time::sleep_until(end).await;
        }
    }

    /// Returns how long to wait before reconnecting, given the number of attempts made so far.
    fn delay(&self, attempts: u32) -> Duration {
        self.initial
            .saturating_mul(1 << attempts.saturating_sub(1).min(20))
            .min(self.maximum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INITIAL_DELAY: Duration = Duration::from_millis(500);

    #[test]
    fn backoff_delay_doubles_up_to_the_maximum_and_starts_over_after_a_reset() {
        let backoff = Backoff::new(INITIAL_DELAY, Duration::from_secs(3));
        assert_eq!(
            backoff.attempts.lock().next_attempt_at,
            None,
            "no delay before the first attempt"
        );

        let mut now = Instant::now();
        let mut delays = Vec::new();
        for attempt in 1..=5 {
            assert_eq!(backoff.begin_attempt(now), attempt);
            let end = backoff.attempts.lock().next_attempt_at.unwrap();
            delays.push((end - now).as_millis());
            now = end;
        }
        assert_eq!(delays, [500, 1_000, 2_000, 3_000, 3_000]);

        backoff.reset();
        assert_eq!(backoff.attempts.lock().next_attempt_at, None);
    }

    #[test]
    fn concurrent_connection_failures_advance_the_backoff_only_once() {
        let backoff = Backoff::new(INITIAL_DELAY, Duration::from_secs(60));
        let start = Instant::now();
        let failures: Vec<_> = (0..16).map(|_| backoff.count_failure(start)).collect();
        assert_eq!(failures.iter().flatten().collect::<Vec<_>>(), [&1]);
        assert_eq!(backoff.count_failure(start + INITIAL_DELAY), Some(2));
        assert_eq!(
            backoff.attempts.lock().next_attempt_at,
            Some(start + INITIAL_DELAY + 2 * INITIAL_DELAY)
        );
    }
}
