//! The entries of the effect queue.

use std::sync::Arc;

use corriere_broker_store::{ScanRange, StoreError, StoredId, WriteBatch};
use corriere_core::provider::{
    Confirmation, Confirmer, DeliverySink, Dispatch, Event, ProviderError,
};
use corriere_core::{Destination, Message};
use tokio::sync::oneshot;

use crate::machine::{
    BatchId, ConnectionKey, Discard, FlowWarning, PageKey, QuarantinedMessage, SpillRequest,
};
use crate::status::operation_counts::OperationCounts;

type Outcome = Result<Confirmation, ProviderError>;
type AdminResult = Result<OperationCounts, ProviderError>;
pub(super) type AdminReplySender = oneshot::Sender<AdminResult>;

/// A side effect requested by the state machine, with the data needed to execute it without holding
/// the state lock.
#[derive(Debug)]
pub(super) enum Work {
    Store(BatchId, WriteBatch),
    Load(Vec<StoredId>),
    Scan(PageKey, ScanRange),
    QuarantinePage(Destination, StoreError),
    Spill(Vec<SpillRequest>),
    RemoveSpilled(Vec<StoredId>),
    FlowWarning(FlowWarning),
    Discards(Vec<Discard>),
    LogDeadLetter(Arc<Message>),
    /// Logs that a message was quarantined because it could not be loaded.
    Quarantine(QuarantinedMessage),
    Deliver(ConnectionKey, Arc<dyn DeliverySink>, Vec<Dispatch>),
    Notify(Arc<dyn DeliverySink>, Event),
    Confirm(Confirmer, Outcome),
    /// Sends the result of an admin request.
    AdminReply(AdminReplySender, AdminResult),
    /// Logs a rejected request.
    Warn(ProviderError),
    /// Reports a fatal error to the tasks that watch for a broker failure.
    Fail(ProviderError),
    /// Drops a delivery sink outside the broker lock, because the sink's destructor may call back
    /// into the broker.
    Release(Arc<dyn DeliverySink>),
    /// Drops the reply handles of pending commands, which makes the commands fail with
    /// `ConnectionLost`.
    Drop(Vec<Confirmer>),
}
