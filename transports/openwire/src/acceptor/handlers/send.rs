//! Handles messages sent by clients.

use std::sync::Arc;

use corriere_core::DiscardReason;
use corriere_core::provider::{Command, SendMessage};

use super::{Connection, PendingAction, Rejection, Responder};
use crate::acceptor::limits::MemoryUsage;
use crate::acceptor::lost_sends::SendInfo;
use crate::codec::conversion::ConversionLimits;
use crate::codec::structures as wire;

/// The per-message overhead that ActiveMQ clients add when they calculate a message's size for flow control.
const MESSAGE_OVERHEAD_BYTES: usize = 1_024;

impl Connection {
    /// Submits a message to the provider. If a transacted send fails, the transaction is marked
    /// rollback-only.
    pub(crate) fn send(&mut self, message: &wire::Message, responder: Responder) -> Result<(), Rejection> {
        let result = self.try_send(message, responder);
        if let Err(rejection) = &result {
            self.mark_rollback_only(message.transaction_id.as_ref(), rejection);
            if let Some(producer_ack) = self.producer_ack(message, responder) {
                self.deliveries.send_response(producer_ack);
            }
            if self.is_output_closed && !responder.is_required {
                self.record_lost_send(message, rejection);
            } else if !responder.is_required && message.transaction_id.is_none() {
                DiscardReason::SendFailed.count(1);
            }
        }
        result
    }

    fn try_send(&mut self, message: &wire::Message, responder: Responder) -> Result<(), Rejection> {
        let provider = self.provider()?;
        let Some(id) = &message.producer_id else {
            return Err(Rejection::illegal_state("message has no producer id"));
        };
        let producer = self.producers.get(&(id.session_id, id.value)).ok_or_else(|| {
            Rejection::illegal_state(format_args!("unknown producer {id}: send ProducerInfo first"))
        })?;
        let producer = producer.number;
        let transaction = self.transactions.resolve(message.transaction_id.as_ref())?;
        self.transactions.record_work(transaction.as_ref());
        let producer_ack = self.producer_ack(message, responder).map(Box::new);
        let size = size(message);
        let limits = ConversionLimits { memory: self.maximum_frame_size };
        let message = Arc::new(message.to_core(limits)?);
        // A Corriere client has a window for each producer, and their sum may exceed the lower limit.
        let usage = if responder.is_required || self.is_corriere {
            MemoryUsage::Request(size)
        } else {
            MemoryUsage::AsyncSend(size)
        };
        let headers = message.headers();
        let send_info = SendInfo {
            id: headers.message_id.clone(),
            destination: headers.destination.clone(),
            transaction: transaction.clone(),
        };
        // A timeout would lose the message, unless the response or the commit reports it to the sender.
        let timeout = (!responder.is_required && transaction.is_none()).then_some(SendMessage::NO_TIMEOUT);
        let send = SendMessage { producer, message, transaction, timeout };
        let receipt = provider.submit(Command::Send(send));
        self.track_receipt_with_usage(
            receipt,
            PendingAction::Sent { responder, producer_ack, send_info },
            usage,
        );
        Ok(())
    }

    /// Records an asynchronous send that was rejected while the connection was closing.
    pub(crate) fn record_lost_send(&mut self, message: &wire::Message, reason: &Rejection) {
        let id = message.message_id.as_ref().and_then(|id| id.to_core().ok());
        let destination = message.destination.as_ref().and_then(|destination| destination.to_core().ok());
        let transaction = self.transactions.resolve(message.transaction_id.as_ref()).ok().flatten();
        self.lost_sends.record(&SendInfo { id, destination, transaction }, reason);
    }

    /// Builds the `ProducerAck` for an asynchronous send. Returns `None` if the producer has no flow control
    /// window. A rejected message also needs a `ProducerAck`, because the producer would otherwise never
    /// regain that part of its window.
    fn producer_ack(&self, message: &wire::Message, responder: Responder) -> Option<wire::ProducerAck> {
        let id = message.producer_id.as_ref()?;
        let producer = self.producers.get(&(id.session_id, id.value))?;
        let size = i32::try_from(size(message)).unwrap_or(i32::MAX);
        (producer.has_window && !responder.is_required).then(|| wire::ProducerAck {
            producer_id: id.clone(),
            size,
            ..wire::ProducerAck::default()
        })
    }
}

/// Returns the number of bytes that `message` occupies in the producer's flow control window.
fn size(message: &wire::Message) -> usize {
    let length = |bytes: &Option<bytes::Bytes>| bytes.as_ref().map_or(0, bytes::Bytes::len);
    MESSAGE_OVERHEAD_BYTES + length(&message.content) + length(&message.marshalled_properties)
}
