//! Tracks the commands that the provider has not completed yet.

use corriere_core::SubscriptionId;
use corriere_core::provider::Receipt;
use fe2o3_amqp_types::messaging::Outcome;
use futures_util::StreamExt;
use futures_util::future::{Join, Ready, join, ready};
use futures_util::stream::FuturesUnordered;

use super::producer::IncomingDelivery;
use super::session::Delivery;
use super::transactions::{Transaction, TransactionNumber};
use crate::error::{Error, Result};

/// A client operation that is waiting for the provider to complete a command.
pub(super) enum Operation {
    /// A send, with the size of its message in bytes.
    Send(IncomingDelivery, usize),
    Declare(IncomingDelivery, TransactionNumber),
    Commit(IncomingDelivery, Transaction),
    /// The client's outcome for a delivery, such as `accepted`. The client is waiting for the broker to
    /// confirm it.
    Settle(Delivery, Outcome),
    Drain(SubscriptionId),
}

#[derive(Default)]
pub(super) struct Receipts {
    pending: FuturesUnordered<Join<Ready<Operation>, Receipt>>,
    send_bytes: usize,
}

impl Receipts {
    pub(super) fn push(&mut self, operation: Operation, receipt: Receipt) {
        if let Operation::Send(_, size) = operation {
            self.send_bytes += size;
        }
        self.pending.push(join(ready(operation), receipt));
    }

    /// Waits for a command to complete. Returns `None` if no command is pending. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Option<(Operation, Result<()>)> {
        let (operation, result) = self.pending.next().await?;
        if let Operation::Send(_, size) = operation {
            self.send_bytes -= size;
        }
        Some((operation, result.map(drop).map_err(Error::from)))
    }

    /// Returns the total size of the messages that the provider has not confirmed.
    pub(super) fn send_bytes(&self) -> usize {
        self.send_bytes
    }
}
