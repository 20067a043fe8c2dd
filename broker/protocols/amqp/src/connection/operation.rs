//! What to do when the provider completes a command.

use corriere_core::SubscriptionId;
use fe2o3_amqp_types::messaging::Outcome;

use super::producer::IncomingDelivery;
use super::session::Delivery;
use super::transactions::{Transaction, TransactionNumber};

/// A client operation that is waiting for the provider to complete a command.
pub(super) enum Operation {
    Send(IncomingDelivery),
    Declare(IncomingDelivery, TransactionNumber),
    Commit(IncomingDelivery, Transaction),
    /// The client's outcome for a delivery, such as `accepted`. The client is waiting for the
    /// broker to confirm it.
    Settle(Delivery, Outcome),
    Drain(SubscriptionId),
}
