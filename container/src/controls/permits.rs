//! Limits the running handlers of a listener across its instances.
//!
//! A task keeps this instance's account in the [`Ledger`] in line with what its workers want, so a message costs no statement.
//! It lowers the local allowance before it writes, and raises it afterwards. An idle instance has no account.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use corriere_core::ConnectionId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::ledger::{Account, Ledger};
use super::store::{Kind, ServiceStore};

const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// How often an account that has not changed is written.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// How long after a round handlers may start.
const VALIDITY: Duration = Duration::from_secs(5);
/// The silence after which an account is closed, by an instance whose own rounds have been on time for as long. An outage of
/// the store therefore evicts nobody.
const LEASE: Duration = Duration::from_secs(10);
/// The silence after which any instance closes it.
const MAX_SILENCE: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Permits {
    local: Arc<Local>,
    /// Makes the workers take turns.
    queue: tokio::sync::Mutex<()>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Local {
    state: Mutex<State>,
    /// Notified after each round, and when a handler has ended.
    changed: Notify,
    demanded: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The handlers that run or wait.
    wanted: u32,
    /// The most that did since the previous round. A worker wants nothing between two messages.
    peak: u32,
    running: u32,
    allowed: u32,
    /// The start of the latest successful round.
    confirmed_at: Option<Instant>,
    has_account: bool,
    /// Cancelled when other instances have taken the permits of the running handlers.
    revoked: CancellationToken,
}

impl State {
    fn is_valid(&self) -> bool {
        self.confirmed_at.is_some_and(|time| time.elapsed() < VALIDITY)
    }
}

/// The right to run one handler, until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    local: Arc<Local>,
    /// `None` while the worker waits.
    revoked: Option<CancellationToken>,
}

impl Permit {
    /// Returns whether a handler may still start with this permit.
    pub(super) fn is_valid(&self) -> bool {
        self.local.state.lock().is_valid() && self.revoked.as_ref().is_some_and(|it| !it.is_cancelled())
    }

    /// Waits until another instance has taken the permit. Cancel safe.
    pub(crate) async fn revoked(&self) {
        if let Some(revoked) = &self.revoked {
            revoked.cancelled().await;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.local.state.lock();
        state.wanted -= 1;
        state.running -= u32::from(self.revoked.is_some());
        self.local.changed.notify_waiters();
    }
}

impl Permits {
    pub(super) fn start(store: Arc<dyn ServiceStore>, key: String, limit: u32) -> Self {
        let (local, id) = (Arc::<Local>::default(), ConnectionId::unique().to_string());
        let keeper =
            Bookkeeper { store, key, limit, id, local: Arc::clone(&local), on_time_since: Instant::now() };
        Self {
            local,
            queue: tokio::sync::Mutex::default(),
            _task: AbortOnDropHandle::new(tokio::spawn(keeper.run())),
        }
    }

    /// Cancel safe.
    pub(super) async fn acquire(&self) -> Permit {
        let mut permit = {
            let mut state = self.local.state.lock();
            state.wanted += 1;
            state.peak = state.peak.max(state.wanted);
            Permit { local: Arc::clone(&self.local), revoked: None }
        };
        self.local.demanded.notify_one();
        let _turn = self.queue.lock().await;
        loop {
            let changed = self.local.changed.notified();
            {
                let mut state = self.local.state.lock();
                if state.running < state.allowed && state.is_valid() {
                    state.running += 1;
                    permit.revoked = Some(state.revoked.clone());
                    return permit;
                }
            }
            changed.await;
        }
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

struct Bookkeeper {
    store: Arc<dyn ServiceStore>,
    key: String,
    limit: u32,
    id: String,
    local: Arc<Local>,
    on_time_since: Instant,
}

impl Bookkeeper {
    async fn run(mut self) {
        loop {
            let (wanted, has_account) = {
                let state = &mut *self.local.state.lock();
                state.has_account |= state.peak > 0;
                (std::mem::replace(&mut state.peak, state.wanted), state.has_account)
            };
            if !has_account {
                self.local.demanded.notified().await;
                continue;
            }
            if let Err(error) = self.round(wanted).await {
                // The data source's health reports an outage.
                tracing::debug!(listener = self.key, %error, "cannot renew the permits of `shared_concurrency`");
            }
            self.local.changed.notify_waiters();
            sleep(ROUND_INTERVAL).await;
        }
    }

    async fn round(&mut self, wanted: u32) -> Result<()> {
        loop {
            let started_at = Instant::now();
            let reading = self.store.read(Kind::Permits, &self.key).await?;
            let now = reading.now;
            let mut ledger: Ledger =
                reading.content.and_then(|it| serde_json::from_str(&it).ok()).unwrap_or_default();
            let previous = ledger.accounts.remove(&self.id);
            self.close_silent_accounts(&mut ledger, now);
            let free = ledger.free(self.limit);
            let allowed = ledger.share(&self.id, wanted, self.limit, now).min(free);
            let held = {
                let mut state = self.local.state.lock();
                state.allowed = state.allowed.min(allowed);
                if previous.is_none() && state.running > free {
                    tracing::warn!(
                        listener = self.key,
                        "other instances have taken the permits; cancelling the handlers"
                    );
                    std::mem::take(&mut state.revoked).cancel();
                }
                allowed.max(state.running)
            };
            let has_account = held > 0 || wanted > 0;
            if has_account {
                ledger.accounts.insert(self.id.clone(), Account { held, wanted, renewed_at: now });
            }
            let is_current = previous.is_some_and(|it| {
                (it.held, it.wanted) == (held, wanted) && now.abs_diff(it.renewed_at) < RENEWAL_INTERVAL
            });
            let content = serde_json::to_string(&ledger)?;
            if is_current || self.store.swap(Kind::Permits, &self.key, reading.version, &content).await? {
                let mut state = self.local.state.lock();
                (state.allowed, state.has_account, state.confirmed_at) =
                    (allowed, has_account, Some(started_at));
                return Ok(());
            }
        }
    }

    fn close_silent_accounts(&mut self, ledger: &mut Ledger, now: Duration) {
        if !self.local.state.lock().is_valid() {
            self.on_time_since = Instant::now();
        }
        let patience = if self.on_time_since.elapsed() < LEASE { MAX_SILENCE } else { LEASE };
        ledger.accounts.retain(|_, account| now.abs_diff(account.renewed_at) < patience);
    }
}
