//! The state of a connection's local transactions and of the XA branches that it has joined.

use std::collections::{HashMap, HashSet};

use corriere_activemq::structures as wire;
use corriere_core::{SubscriptionId, TransactionId};

use super::deliveries::Consumer;
use super::exceptions::Rejection;

/// The open transactions of one connection.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    open: HashMap<TransactionId, OpenTransaction>,
    /// Whether a failover client may still be replaying the transactions of its previous
    /// connection.
    is_replaying: bool,
}

/// What has arrived of a transaction that may have begun on the client's previous connection.
pub(super) struct ReplayedWork {
    /// The client's number for the session, or `None` if the transaction is empty.
    pub(super) session: Option<i64>,
    pub(super) acknowledged: HashSet<SubscriptionId>,
}

#[derive(Debug, Default)]
struct OpenTransaction {
    /// The client's number for the session, which only a send or an ack reveals.
    session: Option<i64>,
    may_be_replayed: bool,
    /// The deliveries acknowledged in this transaction, as `(subscription, first, last)` ranges of
    /// delivery numbers.
    ranges: Vec<(SubscriptionId, u64, u64)>,
    /// Whether a commit or rollback is in flight.
    is_ending: bool,
}

impl Transactions {
    /// Called when a failover client reconnects.
    pub(super) fn expect_replay(&mut self) {
        self.is_replaying = true;
    }

    /// Called for each local commit. A client does not mark the end of its replay, but it never
    /// replays a commit.
    pub(super) fn end_replay(&mut self) {
        self.is_replaying = false;
    }

    /// Opens a transaction. Returns `false` if it is already open.
    pub(super) fn begin(&mut self, transaction: &TransactionId) -> bool {
        let is_new = !self.open.contains_key(transaction);
        let open = OpenTransaction {
            may_be_replayed: self.is_replaying,
            ..OpenTransaction::default()
        };
        self.open.entry(transaction.clone()).or_insert(open);
        is_new
    }

    /// Removes a transaction. Returns the deliveries that were acknowledged in it, as
    /// `(subscription, first, last)` ranges of delivery numbers.
    pub(super) fn remove(
        &mut self,
        transaction: &TransactionId,
    ) -> Vec<(SubscriptionId, u64, u64)> {
        self.open.remove(transaction).unwrap_or_default().ranges
    }

    /// Converts an OpenWire transaction id to the provider's id type.
    pub(super) fn resolve(
        &self,
        id: Option<&wire::TransactionId>,
    ) -> Result<Option<TransactionId>, Rejection> {
        id.map(wire::TransactionId::to_core)
            .transpose()
            .map_err(Rejection::illegal_state)
    }

    pub(super) fn check_open(&self, transaction: &TransactionId) -> Result<(), Rejection> {
        if self.open.contains_key(transaction) {
            return Ok(());
        }
        Err(Rejection::illegal_state(format_args!(
            "transaction {transaction} is not active"
        )))
    }

    /// Records that a transaction contains a send or an ack from `session`.
    pub(super) fn record_work(&mut self, transaction: Option<&TransactionId>, session: i64) {
        if let Some(open) = transaction.and_then(|transaction| self.open.get_mut(transaction)) {
            open.session = Some(session);
        }
    }

    /// Returns `None` if the transaction is not open, or has certainly begun on this connection.
    pub(super) fn replayed_work(&self, transaction: &TransactionId) -> Option<ReplayedWork> {
        let open = self
            .open
            .get(transaction)
            .filter(|open| open.may_be_replayed)?;
        let acknowledged = open
            .ranges
            .iter()
            .map(|(subscription, ..)| *subscription)
            .collect();
        Some(ReplayedWork {
            session: open.session,
            acknowledged,
        })
    }

    /// Returns the local transactions that have no commit or rollback in flight.
    pub(super) fn active(&self) -> Vec<TransactionId> {
        let open = self
            .open
            .iter()
            .filter(|(id, open)| matches!(id, TransactionId::Local(_)) && !open.is_ending);
        open.map(|(transaction, _)| transaction.clone()).collect()
    }

    /// Returns the number of messages that will be requeued when the consumer's session closes.
    /// This includes unacknowledged messages and messages acknowledged in an active transaction.
    pub(super) fn requeued_count(&self, subscription: SubscriptionId, consumer: Consumer) -> u64 {
        if consumer.is_browser {
            return 0;
        }
        let mut unacked = consumer.unacked;
        for (transaction, open) in self.open.iter().filter(|(_, open)| !open.is_ending) {
            for (_, first, last) in open
                .ranges
                .iter()
                .filter(|(owner, ..)| *owner == subscription)
            {
                unacked.end_transaction(*first, *last, transaction, false);
            }
        }
        unacked.settle(0, u64::MAX).into()
    }

    pub(super) fn mark_ending(&mut self, transaction: &TransactionId) {
        if let Some(open) = self.open.get_mut(transaction) {
            open.is_ending = true;
        }
    }

    pub(super) fn record_ack(
        &mut self,
        transaction: &TransactionId,
        subscription: SubscriptionId,
        first: u64,
        last: u64,
    ) {
        let Some(open) = self.open.get_mut(transaction) else {
            return;
        };
        match open.ranges.last_mut() {
            // Merge adjacent ranges.
            Some((owner, _, end)) if *owner == subscription && *end + 1 == first => *end = last,
            _ => open.ranges.push((subscription, first, last)),
        }
    }
}
