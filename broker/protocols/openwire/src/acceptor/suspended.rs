//! Notices consumers that ActiveMQ's failover client has suspended and will never resume.
//!
//! If a listener is running when its connection fails, the client restores all consumers with a
//! prefetch of zero. When the listener returns, it resumes them with `ConsumerControl`. A second
//! failure during the same call resets the counter in `ActiveMQConnection.transportInterupted`, and
//! that command never comes. Only the client knows the real prefetch, and only another reconnect
//! repairs its counter, so the acceptor closes the connection.

use std::fmt;
use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use corriere_core::Clock;

/// How long consumers may stay suspended. A listener that runs for longer causes a needless
/// reconnect.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a client has to resume its consumers after a failover. The default never expires.
#[derive(Default)]
pub(super) struct ResumeTimer(Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>);

impl ResumeTimer {
    pub(super) fn start(&mut self, clock: Clock) {
        self.0 = Some(Box::pin(async move { clock.sleep(RESUME_TIMEOUT).await }));
    }

    /// Called when the client has shown that it is not suspended. It suspends and resumes all
    /// consumers together.
    pub(super) fn cancel(&mut self) {
        self.0 = None;
    }

    /// Completes once for each start. Cancel safe.
    pub(super) async fn expired(&mut self) {
        let Some(sleep) = &mut self.0 else {
            return pending().await;
        };
        sleep.await;
        self.0 = None;
    }
}

impl fmt::Debug for ResumeTimer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ResumeTimer")
            .field("is_running", &self.0.is_some())
            .finish()
    }
}
