//! The outbox's background tasks, which publish pending messages, measure the publishing lag,
//! delete old inbox keys and watch the database.
//!
//! This module may access the data source's own connections and the broker, but never an
//! application's transaction.

pub(crate) mod broker_record;
mod lane;
mod late_delays;
mod lease;
mod ledger;
mod link;
mod outgoing;
mod polling;
mod progress;
mod publisher;
pub(super) mod send_target;
mod turns;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::broker_record::{BrokerRecord, RENEWAL_INTERVAL};
use self::progress::Progress;
use self::publisher::Publisher;
use self::send_target::SendTarget;
use super::route::Route;
use super::tables::{OutboxStatus, Tables};
use crate::database::Database;

/// The number of leases for which a destination may make no progress.
const PATIENT_LEASES: u32 = 6;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The lag up to which no destination can be stuck.
const USUAL_LAG: Duration = Duration::from_secs(1);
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
    pub(super) progress: Mutex<Progress>,
}

impl Relay {
    pub(super) async fn run(self: Arc<Self>) {
        let background = async { tokio::join!(self.measure(), self.expire_keys(), self.watch()) };
        tokio::join!(
            Publisher::new(&self).run(),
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

    /// Returns how long a destination may make no progress: a minute, with the default `lease`.
    fn patience(&self) -> Duration {
        self.database.lease_length() * PATIENT_LEASES
    }

    /// Returns the destinations whose due rows have waited too long without any of them being
    /// published.
    pub(super) fn stuck_destinations(&self) -> Vec<String> {
        self.progress.lock().stuck(self.patience())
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
            let measure = || async {
                let status = self.tables.status().await?;
                *self.last_status.lock() = status;
                // An outbox that keeps up needs no second statement.
                let backlogs = if status.lag > USUAL_LAG {
                    self.tables.backlogs().await?
                } else {
                    Vec::new()
                };
                self.progress.lock().update(backlogs);
                Ok(())
            };
            if let Err(error) = self.database.failover().repeating(measure).await {
                tracing::warn!(database = %self.database.source(), %error, "cannot measure the outbox lag");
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
