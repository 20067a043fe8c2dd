//! Limits the messages that one connection of a user leaves unsettled, in its transactions and with
//! its consumers. Each keeps a few hundred bytes that cannot leave memory, and one step may have to
//! commit or return them all.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere_core::TransactionId;
use corriere_core::provider::ProviderError;
use corriere_core::quota::{Account, Resource};

/// The bytes of a user's memory budget that allow one uncommitted message. The budget only scales
/// the limit and is not charged, because a full budget stops reading the commands that would settle
/// the messages.
const BYTES_PER_MESSAGE: u64 = 4_096;
/// The lowest limit. It fits the default prefetch of a queue consumer.
const MIN_MESSAGES: u64 = 1_024;
/// How many times more deliveries are allowed, because they include what the consumers have
/// prefetched.
const DELIVERY_FACTOR: u64 = 8;

/// The totals of one connection.
#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    uncommitted: Arc<AtomicU64>,
    deliveries: Arc<AtomicU64>,
}

impl Unsettled {
    pub(crate) fn for_transaction(&self, account: &Account) -> Tally {
        Tally {
            total: Arc::clone(&self.uncommitted),
            own: 0,
            limit: max_uncommitted(account),
        }
    }

    pub(crate) fn for_consumer(&self, account: &Account) -> Tally {
        Tally {
            total: Arc::clone(&self.deliveries),
            own: 0,
            limit: DELIVERY_FACTOR * max_uncommitted(account),
        }
    }
}

fn max_uncommitted(account: &Account) -> u64 {
    (account.limit(Resource::BufferedBytes) / BYTES_PER_MESSAGE).max(MIN_MESSAGES)
}

/// The part of a total that belongs to one transaction or consumer. Dropping it releases that part.
#[derive(Debug)]
pub(crate) struct Tally {
    total: Arc<AtomicU64>,
    own: u64,
    limit: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, messages: u64) {
        self.own += messages;
        self.total.fetch_add(messages, Ordering::Relaxed);
    }

    pub(crate) fn remove(&mut self, messages: u64) {
        self.own -= messages;
        self.total.fetch_sub(messages, Ordering::Relaxed);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.total.load(Ordering::Relaxed) >= self.limit
    }

    /// Fails if the connection's transactions have reached the limit. The request that reaches it
    /// may exceed it.
    pub(crate) fn check_transactions(&self, id: &TransactionId) -> Result<(), ProviderError> {
        if !self.is_full() {
            return Ok(());
        }
        let reason = self.explain("transactions", "commit more often, or allow 4 KiB");
        if self.own >= self.limit {
            // This is not back pressure, because the same transaction would fail again however long
            // its client waits.
            return Err(ProviderError::RolledBack {
                transaction: id.to_string(),
                reason,
                is_full: false,
                is_partial_send: false,
            });
        }
        Err(ProviderError::QuotaExceeded { reason })
    }

    /// Fails if the connection's consumers have reached the limit.
    pub(crate) fn check_consumers(&self) -> Result<(), ProviderError> {
        if !self.is_full() {
            return Ok(());
        }
        let reason = self.explain(
            "consumers",
            "acknowledge more often, prefetch less, or allow 512 bytes",
        );
        Err(ProviderError::QuotaExceeded { reason })
    }

    fn explain(&self, holders: &str, advice: &str) -> String {
        let (total, limit) = (self.total.load(Ordering::Relaxed), self.limit);
        format!(
            "the connection's {holders} hold {total} of {limit} messages; {advice} for each message \
             (`broker.quotas.buffered_bytes`)"
        )
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        self.remove(self.own);
    }
}
