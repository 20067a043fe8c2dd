//! Limits the sends and acknowledgements in each connection's transactions. Each of them keeps a few hundred bytes
//! that cannot leave memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere_core::TransactionId;
use corriere_core::provider::ProviderError;
use corriere_core::quota::{Account, Resource};

/// The bytes of a user's memory budget that allow one unsettled message. The budget only scales the limit and is not
/// charged, because a full budget stops reading the commands that would settle the messages.
const BYTES_PER_MESSAGE: u64 = 1_024;
/// The lowest limit. It fits the default prefetch of a queue consumer.
const MIN_MESSAGES: u64 = 1_024;

/// Returns the limit for the clients of `account`, or `None` on a broker without users.
pub(crate) fn max_unsettled(account: &Account) -> Option<u64> {
    account.user()?;
    Some((account.limit(Resource::BufferedBytes) / BYTES_PER_MESSAGE).max(MIN_MESSAGES))
}

/// The number of messages in the transactions that one connection has begun.
#[derive(Debug, Default)]
pub(crate) struct UncommittedCount(Arc<AtomicU64>);

impl UncommittedCount {
    pub(crate) fn share(&self, limit: u64) -> UncommittedShare {
        UncommittedShare { total: Arc::clone(&self.0), own: 0, limit }
    }
}

/// One transaction's part of an [`UncommittedCount`], which is released when the share is dropped.
#[derive(Debug)]
pub(crate) struct UncommittedShare {
    total: Arc<AtomicU64>,
    own: u64,
    limit: u64,
}

impl UncommittedShare {
    pub(crate) fn add(&mut self, messages: u64) {
        self.own += messages;
        self.total.fetch_add(messages, Ordering::Relaxed);
    }

    /// Fails if the connection has reached its limit. The request that reaches the limit may exceed it.
    pub(crate) fn check_room(&self, id: &TransactionId) -> Result<(), ProviderError> {
        let (total, limit) = (self.total.load(Ordering::Relaxed), self.limit);
        if total < limit {
            return Ok(());
        }
        let reason = format!(
            "the connection's transactions hold {total} of {limit} messages; commit more often, or allow 1 KiB for \
             each message (`broker.quotas.buffered_bytes`)"
        );
        if self.own >= limit {
            // This is not back pressure, because the same transaction would fail again however long its client waits.
            return Err(ProviderError::RolledBack { transaction: id.to_string(), reason, is_full: false });
        }
        Err(ProviderError::QuotaExceeded { reason })
    }
}

impl Drop for UncommittedShare {
    fn drop(&mut self) {
        self.total.fetch_sub(self.own, Ordering::Relaxed);
    }
}
