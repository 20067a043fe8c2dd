//! The memory that each user's connections may hold.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use corriere_core::quota::{Account, Ledger, Quotas, Resource};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::pool::{Direction, Pool};
use super::share::{Share, Totals};

/// The memory budget that all connections of one user share. Its limit is the quota
/// [`Resource::BufferedBytes`]. What users hold beyond 16 MiB also counts towards the limits of all
/// other users.
///
/// Input (partial frames, inflated bodies, pending commands and their responses) and output
/// (encoded copies of large messages) share the limit with each other and with the user's objects.
/// Each direction can always use a [reserve](corriere_core::quota::RESERVE_DIVISOR), so blocked
/// sends cannot prevent the deliveries that would unblock them. [`Meter`](super::Meter) describes
/// what happens at the limit.
///
/// Anonymous clients share one budget. On a broker without users that is every client, so each
/// connection is also guaranteed an equal share of the limit, and each direction has the whole
/// limit.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Pools>);

#[derive(Debug)]
struct Pools {
    input: Pool,
    output: Pool,
    max_orphaned_send_bytes: usize,
    orphaned_send_bytes: Arc<Semaphore>,
}

impl Budget {
    /// Creates a budget of `limit` bytes that nothing else shares and that allows no orphaned
    /// sends. Protocols get their budget from [`Client::budget`](crate::Client::budget).
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Budgets::new(0).get(&ledger_with_limit(limit).account(""))
    }

    pub(super) fn pool(&self, direction: Direction) -> &Pool {
        match direction {
            Direction::Input => &self.0.input,
            Direction::Output => &self.0.output,
        }
    }

    /// A closed connection with blocked sends still counts towards the connection limit. Each
    /// reservation therefore takes at least 1/128 of the budget, so that disconnected producers
    /// cannot lock out the consumer that would unblock them.
    pub(super) fn reserve_orphaned_sends(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes.max(self.0.max_orphaned_send_bytes / 128)).ok()?;
        Arc::clone(&self.0.orphaned_send_bytes)
            .try_acquire_many_owned(permits)
            .ok()
    }
}

/// The budgets of the connected users.
#[derive(Debug)]
pub(crate) struct Budgets {
    by_user: Mutex<HashMap<Option<Arc<str>>, Weak<Pools>>>,
    input_totals: Arc<Mutex<Totals>>,
    output_totals: Arc<Mutex<Totals>>,
    max_orphaned_send_bytes: usize,
}

impl Budgets {
    pub(crate) fn new(max_orphaned_send_bytes: usize) -> Self {
        let max_orphaned_send_bytes = max_orphaned_send_bytes.min(Semaphore::MAX_PERMITS);
        Self {
            by_user: Mutex::default(),
            input_totals: Arc::default(),
            output_totals: Arc::default(),
            max_orphaned_send_bytes,
        }
    }

    /// Returns the budget of the user who owns `account`, after applying the account's current
    /// limit.
    pub(crate) fn get(&self, account: &Account) -> Budget {
        let user = account.user().cloned();
        let limit = usize::try_from(account.limit(Resource::BufferedBytes)).unwrap_or(usize::MAX);
        let mut by_user = self.by_user.lock();
        if let Some(pools) = by_user.get(&user).and_then(Weak::upgrade) {
            pools.input.set_limit(limit);
            pools.output.set_limit(limit);
            return Budget(pools);
        }

        // Pruning only a full table keeps the average cost of a login constant.
        if by_user.len() == by_user.capacity() {
            by_user.retain(|_, pools| pools.strong_count() > 0);
        }
        let pool = |direction, share| match user {
            Some(_) => Pool::for_user(
                limit,
                account.charge_unchecked(Resource::BufferedBytes, 0),
                share,
                direction,
            ),
            None => Pool::with_shares(limit),
        };
        let pools = Arc::new(Pools {
            input: pool(Direction::Input, Share::new(&self.input_totals)),
            output: pool(Direction::Output, Share::new(&self.output_totals)),
            max_orphaned_send_bytes: self.max_orphaned_send_bytes,
            orphaned_send_bytes: Arc::new(Semaphore::new(self.max_orphaned_send_bytes)),
        });
        by_user.insert(user, Arc::downgrade(&pools));
        Budget(pools)
    }

    /// Returns the bytes that each connected user holds.
    pub(crate) fn usage(&self) -> Vec<(Option<Arc<str>>, usize)> {
        let mut usage = Vec::new();
        for (user, pools) in &*self.by_user.lock() {
            if let Some(pools) = pools.upgrade() {
                usage.push((
                    user.clone(),
                    pools.input.used_bytes() + pools.output.used_bytes(),
                ));
            }
        }
        usage
    }
}

pub(super) fn ledger_with_limit(buffered_bytes: usize) -> Ledger {
    let limits = [(Resource::BufferedBytes, buffered_bytes as u64)].into();
    Ledger::new(Quotas {
        limits,
        ..Quotas::default()
    })
}
