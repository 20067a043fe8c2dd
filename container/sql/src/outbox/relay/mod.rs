//! The outbox's background tasks, which publish pending messages, measure the publishing lag,
//! delete old inbox keys and watch the database.
//!
//! This module may access the data source's own connections and the broker, but never an
//! application's transaction.

pub(crate) mod broker_record;
mod publish;
pub(super) mod send_target;
mod window;

use std::error::Error as StdError;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{AcknowledgeMode, Connection, Session};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::broker_record::{BrokerRecord, RENEWAL_INTERVAL};
use self::publish::publish;
use self::send_target::SendTarget;
use super::route::Route;
use super::tables::{OutboxStatus, Tables};
use crate::database::Database;
use crate::database::failover::RESPONSE_TIMEOUT;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// If a destination rejects this many sends in one batch, the relay stops sending to that
/// destination for the duration of one lease. The rows for a full destination would otherwise fill
/// every batch and starve the other destinations. A destination that does not answer gets only the
/// initial sends, so their failure must be enough.
const REJECTIONS_TO_SUSPEND: usize = window::INITIAL_SENDS;
/// Each unfinished destination adds a condition to the query for a batch, so their number is
/// limited.
const MAX_UNFINISHED_DESTINATIONS: usize = 100;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The time without work after which the relay rests, which means that it polls at the
/// `resting_poll_interval`.
const TIME_UNTIL_REST: Duration = Duration::from_secs(5);
/// The time until the next search for expired inbox keys, if the previous search has found none.
const KEY_SEARCH_INTERVAL: Duration = Duration::from_secs(15);

/// The settings of an [`Outbox`](crate::Outbox). An application reads them from
/// `[data_sources.NAME]`.
#[derive(Clone, Debug)]
pub(crate) struct OutboxOptions {
    /// How often an idle relay checks for committed rows.
    pub(crate) poll_interval: Duration,
    /// How often the relay checks for rows after a while without work. Only a delayed row, or a row
    /// that another process has written, waits for this interval.
    pub(crate) resting_poll_interval: Duration,
    /// How long the inbox remembers the key of a processed message.
    pub(crate) inbox_retention: Duration,
}

#[derive(Debug)]
pub(super) struct Relay {
    pub(super) database: Database,
    pub(super) tables: Tables,
    pub(super) route: Arc<Route>,
    /// The database's record of the broker that the outbox publishes to, or `None` under the test
    /// kit.
    pub(super) broker: Option<BrokerRecord>,
    pub(super) send_target: Option<SendTarget>,
    pub(super) options: OutboxOptions,
    pub(super) stop: CancellationToken,
    pub(super) is_closed: AtomicBool,
    pub(super) last_status: Mutex<OutboxStatus>,
}

#[derive(Default)]
struct PublisherState {
    broker: Option<(Connection, Session)>,
    /// Whether the relay must connect even if no rows are due. Until the relay has learned the
    /// broker's capabilities, the SQL function `send` may refuse messages that the broker would
    /// accept.
    must_learn_capabilities: bool,
    /// The suspended destinations, with the time at which each was suspended.
    suspended: Vec<(String, Instant)>,
    /// The destinations that were too slow to finish their batch. They are skipped until the others
    /// have had a turn, because their rows would fill every batch.
    unfinished: Vec<String>,
}

impl Relay {
    pub(super) async fn run(self: Arc<Self>) {
        let background = async { tokio::join!(self.measure(), self.expire_keys(), self.watch()) };
        tokio::join!(
            self.publish_until_stopped(),
            self.stop.run_until_cancelled(background)
        );
    }

    /// Returns whether the outbox has stopped, in which case it must not accept another delayed
    /// message.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed) || self.database.is_closed()
    }

    /// Fails if the database cannot be written.
    pub(super) async fn probe(&self) -> sqlx::Result<()> {
        let result = self
            .database
            .failover()
            .repeating(|| self.tables.probe())
            .await;
        self.database.failover().observe(&result);
        result
    }

    async fn publish_until_stopped(&self) {
        let mut state = PublisherState::default();
        let mut is_failing = false;

        self.stop
            .run_until_cancelled(self.route.opened.cancelled())
            .await;
        if !self.route.is_direct()
            && self
                .broker
                .as_ref()
                .is_some_and(|broker| !broker.is_embedded())
        {
            state.must_learn_capabilities = self.send_target.is_some();
            // A provider may learn its broker's size limit by connecting, and sends are checked
            // against that limit.
            _ = self
                .stop
                .run_until_cancelled(timeout(RESPONSE_TIMEOUT, self.session(&mut state)))
                .await;
        }

        let mut worked_at = Instant::now();
        while !self.stop.is_cancelled() {
            let limit = self
                .database
                .lease_length()
                .saturating_add(RESPONSE_TIMEOUT);
            let result = timeout(limit, self.publish_batch(&mut state)).await;
            let result =
                result.unwrap_or_else(|_| Err(format!("no response within {limit:?}").into()));
            if result.is_err() {
                // The search for other destinations can time out behind a large backlog. The next
                // batch must not depend on that search.
                state.unfinished.clear();
            }
            match (&result, std::mem::replace(&mut is_failing, result.is_err())) {
                (Err(error), false) => {
                    tracing::warn!(database = %self.database.source(), %error, "outbox relay failed; retrying");
                }
                (Ok(_), true) => {
                    tracing::info!(database = %self.database.source(), "outbox relay recovered");
                }
                _ => {}
            }

            let pause = async {
                match result {
                    Ok(true) => worked_at = Instant::now(),
                    Ok(false) => self.wait_for_rows(&mut worked_at).await,
                    Err(_) => sleep(RETRY_INTERVAL).await,
                }
            };
            self.stop.run_until_cancelled(pause).await;
        }

        if let Some((connection, _)) = state.broker {
            _ = connection.close().await;
        }
    }

    /// Waits until the next check for rows is due. A send by this process counts as work, because
    /// its commit is likely to follow.
    async fn wait_for_rows(&self, worked_at: &mut Instant) {
        let OutboxOptions {
            poll_interval,
            resting_poll_interval,
            ..
        } = self.options;
        let is_resting =
            resting_poll_interval > poll_interval && worked_at.elapsed() > TIME_UNTIL_REST;
        tokio::select! {
            () = sleep(if is_resting { resting_poll_interval } else { poll_interval }) => {}
            () = self.route.wakeup.notified() => *worked_at = Instant::now(),
            () = self.route.sending.notified(), if is_resting => *worked_at = Instant::now(),
        }
    }

    /// Publishes the next batch. Returns `false` if no rows are due, or if another relay holds the
    /// lease.
    async fn publish_batch(
        &self,
        state: &mut PublisherState,
    ) -> Result<bool, Box<dyn StdError + Send + Sync>> {
        // Connect before taking the lease, so that an instance without a broker does not block the
        // others.
        let Some(session) = self
            .stop
            .run_until_cancelled(self.session_if_rows_are_due(state))
            .await
        else {
            return Ok(false);
        };
        let Some(session) = session? else {
            return Ok(false);
        };

        state
            .suspended
            .retain(|(_, since)| since.elapsed() < self.database.lease_length());
        let skipped: Vec<_> = state
            .suspended
            .iter()
            .map(|(destination, _)| destination)
            .chain(&state.unfinished)
            .cloned()
            .collect();
        let broker = self.broker.as_ref().map(BrokerRecord::expected);
        let claim = || {
            self.tables.claim(
                self.database.lease_length(),
                broker.clone(),
                skipped.clone(),
            )
        };
        let Some(rows) = self.database.failover().repeating(claim).await? else {
            return Ok(false);
        };

        let has_rows = !rows.is_empty() || !state.unfinished.is_empty();
        let result = publish(
            &session,
            rows,
            &self.route.holds,
            self.database.lease_length(),
            self.tables.clock.now(),
        )
        .await;
        if let Some((first, error)) = result.failed.first() {
            let rows = result.failed.len();
            tracing::warn!(database = %self.database.source(), rows, first_id = first.id, error, "cannot publish outbox rows; they will be retried");
            // The next batch must not wait behind sends that are still blocked in this connection.
            state.broker = None;
        }

        self.database
            .failover()
            .repeating(|| self.tables.complete(&result))
            .await?;
        let rejecting = result
            .rejections
            .into_iter()
            .filter(|(_, count)| *count >= REJECTIONS_TO_SUSPEND);
        state
            .suspended
            .extend(rejecting.map(|(destination, _)| (destination, Instant::now())));

        let unfinished = state.unfinished.len() + result.unfinished.len();
        if result.unfinished.is_empty() || unfinished > MAX_UNFINISHED_DESTINATIONS {
            state.unfinished.clear();
        } else {
            state.unfinished.extend(result.unfinished);
        }
        Ok(has_rows)
    }

    async fn session_if_rows_are_due(
        &self,
        state: &mut PublisherState,
    ) -> Result<Option<Session>, Box<dyn StdError + Send + Sync>> {
        if !state.must_learn_capabilities
            && !self
                .database
                .failover()
                .repeating(|| self.tables.has_due_rows())
                .await?
        {
            return Ok(None);
        }
        Ok(Some(self.session(state).await?))
    }

    async fn session(
        &self,
        state: &mut PublisherState,
    ) -> Result<Session, Box<dyn StdError + Send + Sync>> {
        if let Some((_, session)) = &state.broker
            && session.is_open()
        {
            return Ok(session.clone());
        }

        // Only one connection at a time can use a client id, so the relay must not take the
        // application's id.
        let connection = self
            .route
            .factory
            .clone()
            .without_client_id()
            .create_connection()
            .await?;
        let session = connection.create_session(AcknowledgeMode::Auto).await?;
        if let Some(target) = &self.send_target {
            target
                .update(&self.tables, connection.capabilities())
                .await?;
            state.must_learn_capabilities = false;
        }

        state.broker = Some((connection, session.clone()));
        Ok(session)
    }

    /// Periodically checks that the database can be written, and that its outbox is still assigned
    /// to this application's broker.
    async fn watch(&self) {
        let Some(broker) = &self.broker else { return };
        let mut is_failing = false;
        loop {
            sleep(if broker.is_embedded() {
                RENEWAL_INTERVAL
            } else {
                MAINTENANCE_INTERVAL
            })
            .await;
            let round = || async {
                self.probe().await?;
                broker.refresh().await
            };
            let result = self.database.failover().repeating(round).await;

            match (&result, std::mem::replace(&mut is_failing, result.is_err())) {
                (Err(error), false) => {
                    tracing::warn!(database = %self.database.source(), %error, "cannot write to the database");
                }
                (Ok(()), true) => {
                    tracing::info!(database = %self.database.source(), "the database accepts writes again");
                }
                _ => {}
            }
        }
    }

    /// Periodically measures the outbox lag. Runs independently of publishing, so that it continues
    /// while the broker is unavailable.
    async fn measure(&self) {
        loop {
            match self
                .database
                .failover()
                .repeating(|| self.tables.status())
                .await
            {
                Ok(status) => *self.last_status.lock() = status,
                Err(error) => {
                    tracing::warn!(database = %self.database.source(), %error, "cannot measure the outbox lag");
                }
            }
            sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    async fn expire_keys(&self) {
        let retention = self.options.inbox_retention;
        loop {
            let pause = match self
                .database
                .failover()
                .repeating(|| self.tables.delete_expired_keys(retention))
                .await
            {
                Ok(true) => MAINTENANCE_INTERVAL,
                Ok(false) => KEY_SEARCH_INTERVAL,
                Err(error) => {
                    tracing::warn!(database = %self.database.source(), %error, "cannot delete expired inbox keys");
                    MAINTENANCE_INTERVAL
                }
            };
            sleep(pause).await;
        }
    }
}
