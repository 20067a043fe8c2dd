//! Handles messages sent by clients.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_activemq::conversion::{ConversionError, ConversionLimits, Inflater};
use corriere_activemq::structures::{self as wire, JavaException};
use corriere_broker_net::driver::{Cost, SMALL_FRAME_BYTES};
use corriere_core::DiscardReason;
use corriere_core::provider::{Command, SendMessage};

use super::{Connection, PendingAction, Rejection, Responder};
use crate::acceptor::cpp_values::{self, Direction};
use crate::acceptor::inflating::InflatingSend;
use crate::acceptor::lost_sends::SendInfo;

/// The per-message overhead that ActiveMQ clients add when they calculate a message's size for flow
/// control.
const MESSAGE_OVERHEAD_BYTES: usize = 1_024;

impl Connection {
    /// Submits a message to the provider, or stores it in `inflating` if its body needs more
    /// memory.
    pub(crate) fn send(
        &mut self,
        message: Box<wire::Message>,
        responder: Responder,
    ) -> Result<(), Rejection> {
        // A client that has not logged in has no memory budget, and `try_send` rejects it.
        if !message.compressed || self.provider().is_err() {
            return self.finish_send(&message, Ok(None), responder);
        }
        let inflated = match Inflater::new(&message, self.conversion_limits()) {
            Ok(Some(mut inflater)) => match inflater.step(SMALL_FRAME_BYTES) {
                Ok(None) => {
                    let frame_bytes = self.frame_bytes;
                    self.inflating = Some(Box::new(InflatingSend {
                        message,
                        responder,
                        frame_bytes,
                        inflater,
                    }));
                    return Ok(());
                }
                inflated => inflated,
            },
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        self.finish_send(&message, inflated, responder)
    }

    /// Inflates the next part of a body, for which the driver has reserved memory. Submits the
    /// message after the last part.
    pub(crate) fn continue_inflating(&mut self, mut send: Box<InflatingSend>) {
        let step_bytes = send.step_bytes();
        let inflated = send.inflater.step(step_bytes);
        if matches!(inflated, Ok(None)) {
            self.inflating = Some(send);
            return;
        }
        self.frame_bytes = send.frame_bytes;
        if let Err(rejection) = self.finish_send(&send.message, inflated, send.responder) {
            self.log_rejected_command("Message", &rejection);
            self.respond_error(send.responder, rejection);
        }
        self.frame_bytes = 0;
    }

    fn conversion_limits(&self) -> ConversionLimits {
        ConversionLimits {
            memory: self.maximum_frame_size,
        }
    }

    /// Submits a message, with the `inflated` body if there is one. If a transacted send fails, the
    /// transaction is marked rollback-only.
    fn finish_send(
        &mut self,
        message: &wire::Message,
        inflated: Result<Option<Bytes>, ConversionError>,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let result = self.try_send(message, inflated, responder);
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

    fn try_send(
        &mut self,
        message: &wire::Message,
        inflated: Result<Option<Bytes>, ConversionError>,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let provider = self.provider()?;
        let Some(id) = &message.producer_id else {
            return Err(Rejection::illegal_state("message has no producer id"));
        };
        let producer = self
            .producers
            .get(&(id.session_id, id.value))
            .ok_or_else(|| {
                Rejection::illegal_state(format_args!(
                    "unknown producer {id}: send ProducerInfo first"
                ))
            })?;
        let (producer, has_window) = (producer.number, producer.has_window);
        let transaction = self.transactions.resolve(message.transaction_id.as_ref())?;
        self.transactions
            .record_work(transaction.as_ref(), id.session_id);
        let producer_ack = if has_window {
            self.producer_ack(message, responder).map(Box::new)
        } else {
            None
        };
        let must_not_block = self.dialect.has_droppable_sends()
            && message.droppable
            && transaction.is_some()
            && !responder.is_required;
        let message = Arc::new(self.decode(message, inflated?)?);
        let headers = message.headers();
        let send_info = SendInfo {
            id: headers.message_id.clone(),
            destination: headers.destination.clone(),
            transaction: transaction.clone(),
        };
        let (timeout, action) = if must_not_block {
            (
                Some(Duration::ZERO),
                PendingAction::SentWithoutBlocking(send_info.destination),
            )
        } else {
            // A timeout would lose the message, unless the response or the commit reports it to the
            // sender.
            let timeout = (!responder.is_required && transaction.is_none())
                .then_some(SendMessage::NO_TIMEOUT);
            (
                timeout,
                PendingAction::Sent {
                    responder,
                    producer_ack,
                    send_info,
                },
            )
        };
        let cost = Cost {
            bytes: message.size(),
            // A Corriere client has a window for each producer, and their sum may exceed the lower
            // limit.
            is_async_send: !responder.is_required && !self.dialect.limits_async_sends(),
            has_no_timeout: timeout == Some(SendMessage::NO_TIMEOUT),
        };
        let send = SendMessage {
            producer,
            message,
            transaction,
            timeout,
        };
        let receipt = provider.submit(Command::Send(send));
        self.track_receipt_with_cost(receipt, action, cost);
        Ok(())
    }

    fn decode(
        &self,
        message: &wire::Message,
        inflated: Option<Bytes>,
    ) -> Result<corriere_core::Message, Rejection> {
        let source_bytes = self
            .frame_bytes
            .max(inflated.as_ref().map_or(0, Bytes::len));
        let decoded = if inflated.is_none() && !self.dialect.has_cpp_values() {
            message.to_core(self.conversion_limits())?
        } else {
            let content = inflated.or_else(|| message.content.clone());
            let mut plain = wire::Message {
                content,
                compressed: false,
                ..message.clone()
            };
            if self.dialect.has_cpp_values() {
                cpp_values::translate(&mut plain, Direction::FromCpp);
            }
            plain.to_core(self.conversion_limits())?
        };

        // A large byte array is a slice that keeps its whole source alive, but only the slice is
        // charged.
        let size = decoded.size();
        if source_bytes > 2 * size + SMALL_FRAME_BYTES {
            return Err(Rejection::new(
                JavaException::MessageFormat,
                format_args!(
                    "message of {size} bytes is padded to {source_bytes} bytes with unused data"
                ),
            ));
        }
        Ok(decoded)
    }

    /// Records an asynchronous send that was rejected while the connection was closing.
    pub(crate) fn record_lost_send(&mut self, message: &wire::Message, reason: &Rejection) {
        let id = message.message_id.as_ref().and_then(|id| id.to_core().ok());
        let destination = message
            .destination
            .as_ref()
            .and_then(|destination| destination.to_core().ok());
        let transaction = self
            .transactions
            .resolve(message.transaction_id.as_ref())
            .ok()
            .flatten();
        self.lost_sends.record(
            &SendInfo {
                id,
                destination,
                transaction,
            },
            reason,
        );
    }

    /// Builds the `ProducerAck` for an asynchronous send. Returns `None` if the producer has no
    /// flow control window. A rejected message also needs a `ProducerAck`, because the producer
    /// would otherwise never regain that part of its window.
    fn producer_ack(
        &self,
        message: &wire::Message,
        responder: Responder,
    ) -> Option<wire::ProducerAck> {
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
    let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    MESSAGE_OVERHEAD_BYTES + length(&message.content) + length(&message.marshalled_properties)
}
