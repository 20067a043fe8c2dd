//! Limits how many handlers of a listener run at once across all instances of the service.
//!
//! A background task adjusts this instance's account in the [`Ledger`] to the number of permits
//! that its workers want. Handling a message therefore needs no SQL statement. An idle instance has
//! no account.
//!
//! An instance must never run more handlers than its account allows. When the task gives up
//! permits, it therefore lowers the local limit before it writes the account. When it takes
//! permits, it writes the account first.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::ledger::{Account, Ledger};
use super::store::{EntryKind, ServiceStore};
use crate::lease::Lease;

const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// How often to remove the accounts of instances whose lease has ended.
const CLOSING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Permits {
    local: Arc<Local>,
    /// The lock for which workers queue, so that they get permits in the order in which they asked.
    queue: tokio::sync::Mutex<()>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Local {
    state: Mutex<State>,
    /// Notified after each round of the background task, and when a handler has ended.
    changed: Notify,
    demanded: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The number of workers that hold a permit or wait for one.
    wanted: u32,
    /// The highest value of `wanted` since the background task's previous round. `wanted` itself
    /// would understate the demand, because it drops whenever a worker is between two messages.
    peak: u32,
    running: u32,
    allowed: u32,
    has_account: bool,
    /// The lease of the account. Other instances close the account when the lease has ended.
    lease: Option<Arc<dyn Lease>>,
}

/// The right to run one handler. Dropping the permit releases it.
#[derive(Debug)]
pub(crate) struct Permit {
    local: Arc<Local>,
    /// The lease under which the permit was granted, or `None` while the worker still waits.
    lease: Option<Arc<dyn Lease>>,
}

impl Permit {
    /// Returns whether a handler may still start with this permit.
    pub(super) fn is_valid(&self) -> bool {
        self.lease
            .as_ref()
            .is_some_and(|lease| !lease.is_in_doubt())
    }

    /// Waits until the permit can no longer be relied on, because another instance may have taken
    /// it. Cancel safe.
    pub(crate) async fn revoked(&self) {
        if let Some(lease) = &self.lease {
            lease.lost().await;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.local.state.lock();
        state.wanted -= 1;
        state.running -= u32::from(self.lease.is_some());
        self.local.changed.notify_waiters();
    }
}

impl Permits {
    pub(super) fn start(store: Arc<dyn ServiceStore>, key: String, limit: u32) -> Self {
        let local = Arc::<Local>::default();
        let updater = LedgerUpdater {
            store,
            key,
            limit,
            local: Arc::clone(&local),
            next_closing: Instant::now(),
        };
        Self {
            local,
            queue: tokio::sync::Mutex::default(),
            _task: AbortOnDropHandle::new(tokio::spawn(updater.run())),
        }
    }

    /// Waits until this instance may run another handler, and returns the permit for it. Cancel
    /// safe.
    pub(super) async fn acquire(&self) -> Permit {
        let mut permit = {
            let mut state = self.local.state.lock();
            state.wanted += 1;
            state.peak = state.peak.max(state.wanted);
            Permit {
                local: Arc::clone(&self.local),
                lease: None,
            }
        };
        self.local.demanded.notify_one();

        let _guard = self.queue.lock().await;
        loop {
            let changed = self.local.changed.notified();
            {
                let mut state = self.local.state.lock();
                if state.running < state.allowed
                    && state
                        .lease
                        .as_ref()
                        .is_some_and(|lease| !lease.is_in_doubt())
                {
                    state.running += 1;
                    permit.lease.clone_from(&state.lease);
                    return permit;
                }
            }
            changed.await;
        }
    }

    /// Returns whether a worker waits for a permit.
    pub(super) fn is_awaited(&self) -> bool {
        let state = self.local.state.lock();
        state.wanted > state.running
    }

    pub(super) async fn wait_until_released(&self) {
        loop {
            let changed = self.local.changed.notified();
            if !self.local.state.lock().has_account {
                return;
            }
            changed.await;
        }
    }
}

/// The task that keeps this instance's account in the ledger up to date.
struct LedgerUpdater {
    store: Arc<dyn ServiceStore>,
    key: String,
    limit: u32,
    local: Arc<Local>,
    next_closing: Instant,
}

impl LedgerUpdater {
    async fn run(mut self) {
        loop {
            let (wanted, has_account) = {
                let state = &mut *self.local.state.lock();
                state.has_account |= state.peak > 0;
                (
                    std::mem::replace(&mut state.peak, state.wanted),
                    state.has_account,
                )
            };
            if !has_account {
                self.local.demanded.notified().await;
                continue;
            }

            if let Err(error) = self.round(wanted).await {
                // The debug level is enough, because the data source's health check reports an
                // outage.
                tracing::debug!(listener = self.key, %error, "cannot update the permits of `shared_concurrency`");
            }
            self.local.changed.notify_waiters();
            sleep(ROUND_INTERVAL).await;
        }
    }

    async fn round(&mut self, wanted: u32) -> Result<()> {
        let lease = self.lease().await?;
        loop {
            let reading = self.store.read(EntryKind::Permits, &self.key).await?;
            let mut ledger: Ledger = reading
                .content
                .and_then(|it| serde_json::from_str(&it).ok())
                .unwrap_or_default();
            let previous = ledger.accounts.remove(lease.id());
            let has_closed = self.close_ended_accounts(&mut ledger).await?;

            let allowed = ledger
                .share(lease.id(), wanted, self.limit, reading.now)
                .min(ledger.free(self.limit));
            let held = {
                let mut state = self.local.state.lock();
                state.allowed = state.allowed.min(allowed);
                allowed.max(state.running)
            };

            let account = (held > 0 || wanted > 0).then_some(Account { held, wanted });
            if let Some(account) = account {
                ledger.accounts.insert(lease.id().to_owned(), account);
            }

            let is_current = previous == account && !has_closed;
            let content = serde_json::to_string(&ledger)?;
            if is_current
                || self
                    .store
                    .swap(EntryKind::Permits, &self.key, reading.version, &content)
                    .await?
            {
                let mut state = self.local.state.lock();
                state.allowed = allowed;
                state.has_account = account.is_some();
                state.lease = state.has_account.then_some(lease);
                return Ok(());
            }
        }
    }

    /// Returns the account's lease. If there is no lease or it is lost, acquires a new lease, which
    /// starts without permits.
    async fn lease(&self) -> Result<Arc<dyn Lease>> {
        let current = self.local.state.lock().lease.clone();
        if let Some(lease) = current.filter(|lease| !lease.is_lost()) {
            return Ok(lease);
        }

        let lease = self.store.acquire().await?;
        let mut state = self.local.state.lock();
        state.allowed = 0;
        state.lease = Some(Arc::clone(&lease));
        Ok(lease)
    }

    /// Removes the accounts whose leases have ended, and returns whether there were any.
    ///
    /// The leases are read after the ledger. In the opposite order, the lease of a new account
    /// could be missing from the list, and that account would be removed by mistake.
    async fn close_ended_accounts(&mut self, ledger: &mut Ledger) -> Result<bool> {
        if ledger.accounts.is_empty() || Instant::now() < self.next_closing {
            return Ok(false);
        }

        self.next_closing = Instant::now() + CLOSING_INTERVAL;
        let leases = self.store.ids().await?;
        let count = ledger.accounts.len();
        ledger.accounts.retain(|id, _| leases.contains(id));
        Ok(ledger.accounts.len() < count)
    }
}
