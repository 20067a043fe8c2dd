//! Receives notifications, and checks that they really arrive.
//!
//! The check is needed because a connection pooler in transaction mode accepts `LISTEN`, but then
//! delivers nothing.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sqlx::postgres::{PgListener, PgPoolOptions};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Instance;
use crate::database::within;
use crate::failure::Failure;

const PROBE_INTERVAL: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Instance {
    pub(super) async fn keep_listening(&self) -> Infallible {
        loop {
            // A process that only sends needs no `LISTEN` session.
            if self.watches().is_empty() {
                sleep(self.settings().poll_interval() / 10).await;
                continue;
            }

            if let Err(failure) = self.database.unless_stale(Box::pin(self.listen())).await {
                tracing::debug!(%failure, "cannot listen for notifications; polling meanwhile");
            }
            sleep(self.settings().poll_interval()).await;
        }
    }

    /// Passes on notifications until the session ends or falls silent.
    async fn listen(&self) -> Result<(), Failure> {
        let mut listener = within(self.settings().lease, Box::pin(self.open_listener())).await?;
        // Notifications may have been missed.
        self.poll_requested.notify_one();

        let (on_arrival, arrivals) = watch::channel(());
        let receive = async {
            while let Some(notification) = listener.try_recv().await? {
                on_arrival.send_replace(());
                self.misses_notifications.store(false, Ordering::Relaxed);
                self.on_notification(notification.payload());
            }
            Ok(())
        };

        tokio::select! {
            biased;
            result = receive => result,
            result = self.probe_until_silent(arrivals) => result,
        }
    }

    async fn open_listener(&self) -> Result<PgListener, Failure> {
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .max_lifetime(None)
            .idle_timeout(None);
        let pool = pool.connect_lazy_with(self.database.options().await?);
        let mut listener = PgListener::connect_with(&pool).await?;
        listener.eager_reconnect(false);
        listener.listen(&self.settings().schema).await?;
        Ok(listener)
    }

    async fn probe_until_silent(&self, mut arrivals: watch::Receiver<()>) -> Result<(), Failure> {
        loop {
            arrivals.mark_unchanged();
            let probe = self
                .database
                .statement("SELECT pg_notify('corriere', 'probe')");
            self.database.fetch_all(probe.in_background()).await?;
            if timeout(PROBE_TIMEOUT, arrivals.changed()).await.is_err()
                && !self.misses_notifications.swap(true, Ordering::Relaxed)
            {
                tracing::warn!(
                    database = self.settings().url,
                    "notifications do not arrive, as behind a pooler in transaction mode; polling up to ten times a \
                     second instead; connect directly for shorter waits, or set `postgres.listen=false` to poll once a \
                     second"
                );
                self.poll_requested.notify_one();
            }

            sleep(PROBE_INTERVAL).await;
            if self.misses_notifications.load(Ordering::Relaxed) {
                return Ok(());
            }
        }
    }
}
