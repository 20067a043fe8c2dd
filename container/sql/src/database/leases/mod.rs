//! The leases that this process holds in a data source.
//!
//! A lease gives a process the right to do some work for as long as the process keeps renewing the
//! lease. [`corriere_database::lease`] explains how leases work.
//!
//! This module may access the lease rows of `corriere_service`, and may tell `failover` that
//! connections are dead. It knows nothing about the work that a lease protects.
//!
//! A lease is a row of `corriere_service`:
//!
//! | Column | Content |
//! | --- | --- |
//! | `name` | The name of the leased resource, or the lease's id if the lease has no resource |
//! | `content` | The lease's length in milliseconds, followed by its id |
//! | `version` | The time of the latest renewal, according to the database's clock |
//! | `expires_at` | Normally a time in the far future. It changes when another instance notices that the lease has missed its renewal |

mod renewer;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use async_trait::async_trait;
use corriere_container::lease::{Lease, Leases};
use corriere_core::ConnectionId;
use corriere_database::lease::{Renewal, run_on_own_thread};
use parking_lot::Mutex;
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use self::renewer::keep_renewing;
use super::service_store::FOREVER_MILLIS;
use super::{Database, Statement, insert_if_new};
use crate::database::columns::{bounded, millis, text};

/// The end of a query for all leases, to which conditions can be added with `AND`.
pub(crate) const LEASE_ROWS: &str = "FROM corriere_service WHERE kind = 'lease'";

/// The values that distinguish the row of a lease from the row of an earlier or a later lease on
/// the same resource.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RowKey {
    pub(super) name: String,
    pub(super) content: String,
}

/// The state of one lease of this process, which its `Guard` and the renewer share.
#[derive(Debug)]
pub(super) struct HeldLease {
    pub(super) key: RowKey,
    pub(super) renewal: Mutex<Renewal>,
    pub(super) lost: CancellationToken,
}

/// The leases of this process, and whether the process needs the renewer.
#[derive(Debug, Default)]
pub(super) struct HeldLeases(pub(super) Mutex<State>);

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) held: Vec<Arc<HeldLease>>,
    /// The leases whose rows may still exist, although nobody needs them.
    pub(super) released: Vec<RowKey>,
    /// Whether the renewer runs even without a lease.
    is_pinned: bool,
    /// The time until which the renewer runs even if this process holds no lease. It is set when
    /// this process waits for another holder's lease, which the renewer may have to end.
    watches_until: Option<Instant>,
    has_renewer: bool,
}

impl HeldLeases {
    pub(super) fn has_renewer(&self) -> bool {
        self.0.lock().has_renewer
    }

    /// Returns whether the renewer must keep running. After a result of `false`, the next call of
    /// `with_renewer` starts a new renewer.
    pub(super) fn keeps_renewer(&self) -> bool {
        let mut state = self.0.lock();
        state.has_renewer = state.is_pinned || state.needs_rows();
        state.has_renewer
    }
}

impl State {
    /// Returns whether this process has a lease, or is waiting for a lease to end.
    pub(super) fn needs_rows(&self) -> bool {
        !self.held.is_empty()
            || !self.released.is_empty()
            || self.watches_until.is_some_and(|time| Instant::now() < time)
    }
}

impl Database {
    /// Keeps the renewer running, so that this process ends the leases of dead instances, and
    /// notices dead connections.
    pub(crate) fn pin_renewer(&self) {
        self.with_renewer(|state| state.is_pinned = true);
    }

    /// Keeps the renewer running for a while, so that it can end another process's lease if that
    /// process has died. The time is enough for a lease of the usual length.
    pub(crate) fn watch_leases(&self) {
        self.with_renewer(|state| {
            state.watches_until = Instant::now().checked_add(self.0.lease.saturating_mul(2));
        });
    }

    fn with_renewer(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.leases.0.lock();
        change(&mut state);
        if std::mem::replace(&mut state.has_renewer, true) {
            return;
        }
        drop(state);

        let this = self.clone();
        self.spawn(async move {
            if let Err(error) = run_on_own_thread(keep_renewing(this.clone())).await {
                tracing::error!(database = %this.source(), %error, "cannot run the thread that renews the leases");
                this.0.leases.0.lock().has_renewer = false;
            }
        });
    }

    /// Begins a lease that has the given `length`.
    ///
    /// If a `resource` is given, the lease is exclusive. The result is then `None` if the resource
    /// is already leased.
    pub(crate) async fn begin_lease(
        &self,
        resource: Option<&str>,
        length: Duration,
    ) -> sqlx::Result<Option<Arc<dyn Lease>>> {
        let id = ConnectionId::unique().to_string();
        let key = RowKey {
            name: bounded(resource.unwrap_or(&id).to_owned()),
            content: format!("{} {id}", millis(length)),
        };
        let renewal = Mutex::new(Renewal {
            length,
            sent_at: Instant::now(),
        });
        let held = Arc::new(HeldLease {
            key,
            renewal,
            lost: CancellationToken::new(),
        });
        // Create the guard before the insert. If the insert succeeds but its answer is lost,
        // dropping the guard still deletes the row.
        let guard = Guard {
            database: self.clone(),
            id,
            held,
        };
        self.watch_leases();

        let rows = "INTO corriere_service (kind, name, content, version, expires_at) VALUES ('lease', ?, ?, {now}, ?)";
        let insert = || {
            let RowKey { name, content } = &guard.held.key;
            guard.held.renewal.lock().sent_at = Instant::now();
            let insert = self.statement(&insert_if_new(self.dialect(), rows));
            self.execute(
                insert
                    .bind(name)
                    .bind(content.as_bytes())
                    .bind(FOREVER_MILLIS),
            )
        };
        if self.failover().repeating(insert).await? == 0 {
            return Ok(None);
        }

        self.with_renewer(|state| state.held.push(Arc::clone(&guard.held)));
        Ok(Some(Arc::new(guard)))
    }

    /// Restricts `statement`, which must end in a condition on leases, to the rows with the given
    /// `keys`.
    pub(super) fn for_leases(&self, statement: &str, keys: &[RowKey]) -> Statement<'static> {
        let marks = if keys.is_empty() {
            "NULL".to_owned()
        } else {
            vec!["?"; keys.len()].join(", ")
        };
        let mut statement = self.statement(&format!(
            "{statement} AND name IN ({marks}) AND content IN ({marks})"
        ));
        for key in keys {
            statement = statement.bind(key.name.clone());
        }
        for key in keys {
            statement = statement.bind(key.content.clone().into_bytes());
        }
        statement
    }

    pub(super) async fn delete_released_leases(&self) -> sqlx::Result<()> {
        let released = self.0.leases.0.lock().released.clone();
        if !released.is_empty() {
            self.execute(self.for_leases(&format!("DELETE {LEASE_ROWS}"), &released))
                .await?;
            self.0
                .leases
                .0
                .lock()
                .released
                .retain(|key| !released.contains(key));
        }
        Ok(())
    }
}

#[async_trait]
impl Leases for Database {
    async fn acquire(&self) -> Result<Arc<dyn Lease>> {
        self.begin_lease(None, self.0.lease)
            .await?
            .context("the connection was lost while a lease began")
    }

    async fn try_acquire(&self, resource: &str) -> Result<Option<Arc<dyn Lease>>> {
        Ok(self.begin_lease(Some(resource), self.0.lease).await?)
    }

    async fn ids(&self) -> Result<Vec<String>> {
        let select = || self.fetch_all(self.statement(&format!("SELECT name {LEASE_ROWS}")));
        let rows = self.failover().repeating(select).await?;
        Ok(rows
            .iter()
            .map(|row| text(row, 0))
            .collect::<sqlx::Result<_>>()?)
    }
}

#[derive(Debug)]
struct Guard {
    database: Database,
    id: String,
    held: Arc<HeldLease>,
}

impl Guard {
    fn renewal(&self) -> Renewal {
        *self.held.renewal.lock()
    }

    /// Stops renewing the lease, and schedules its row for deletion with the other released leases.
    fn give_up(&self) {
        self.held.lost.cancel();
        self.database.with_renewer(|state| {
            state.held.retain(|held| !Arc::ptr_eq(held, &self.held));
            state.released.push(self.held.key.clone());
        });
    }
}

#[async_trait]
impl Lease for Guard {
    fn id(&self) -> &str {
        &self.id
    }

    fn is_in_doubt(&self) -> bool {
        self.is_lost() || self.renewal().is_in_doubt(Instant::now())
    }

    fn is_lost(&self) -> bool {
        self.held.lost.is_cancelled()
    }

    async fn lost(&self) {
        self.held.lost.cancelled().await;
    }

    async fn expiring(&self) {
        while !self.is_lost() && Instant::now() < self.renewal().expiring_from() {
            self.held
                .lost
                .run_until_cancelled(sleep_until(self.renewal().expiring_from().into()))
                .await;
        }
    }

    async fn release(&self) {
        self.give_up();
        if let Err(error) = self.database.delete_released_leases().await {
            tracing::debug!(%error, "cannot release a lease; the renewer will");
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if !self.is_lost() {
            self.give_up();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewer_stops_once_the_last_released_lease_is_deleted() {
        let leases = HeldLeases(Mutex::new(State {
            released: vec![RowKey {
                name: "job".to_owned(),
                content: "10000 a".to_owned(),
            }],
            has_renewer: true,
            ..State::default()
        }));
        assert!(leases.keeps_renewer());

        leases.0.lock().released.clear();
        assert!(!leases.keeps_renewer());
        assert!(!leases.has_renewer());
    }

    /// A lease that counted from the first insert could be expiring as soon as it has begun.
    #[cfg(feature = "sqlite")]
    #[tokio::test]
    async fn lease_that_begins_during_a_failover_counts_from_the_repeated_insert() {
        use corriere_database::DataSource;
        use futures_util::FutureExt;

        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}/leases.db", directory.path().display());
        let source = DataSource::from_url(&url).unwrap();
        let (database, _tasks) = Database::new(source, Duration::from_secs(10), false);
        let create = "CREATE TABLE corriere_service (kind, name, content, version, expires_at)";
        database.execute(database.statement(create)).await.unwrap();
        // Keep the renewer from starting, because a renewal also sets the lease's time.
        database.0.leases.0.lock().has_renewer = true;

        // Exhaust the pool, so that the first insert has to wait.
        let reserve = || database.0.pool.reserve().now_or_never();
        let reservations: Vec<_> = std::iter::from_fn(reserve).collect();
        let mut acquire = database.acquire();
        assert!(acquire.as_mut().now_or_never().is_none());

        let failover_at = Instant::now();
        database.failover().replace_connections(failover_at);
        assert!(acquire.as_mut().now_or_never().is_none());
        drop(reservations);

        let _lease = acquire.await.unwrap();
        let renewal = *database.0.leases.0.lock().held[0].renewal.lock();
        assert!(renewal.sent_at >= failover_at);
    }
}
