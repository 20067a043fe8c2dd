//! Sends messages to the broker.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::id::{is_resend_id, resend_id};
use corriere_core::internal::{CapabilitiesInternals, MessageInternals, PropertiesInternals};
use corriere_core::provider::{
    Capabilities, Capability, Confirmation, ProviderError, Receipt, SendMessage,
};
use corriere_core::schedule::{CRON, DELAY, JOB_ID, ORIGINAL_JOB_ID, PERIOD};
use corriere_core::{Destination, Schedule};

use super::commands::done;
use super::error::RequestContext;
use super::outgoing::Outgoing;
use super::state::{PendingAction, State, not_found};
use crate::codec::conversion::Envelope;

/// The size in bytes of a window of transacted sends. Transacted sends are asynchronous, but the
/// client waits for the response to the send that fills a window. This limits how much data the
/// broker must buffer while flow control blocks the sends. Non-transacted sends are limited by the
/// producer window instead.
const MAX_ASYNC_SEND_BYTES: usize = 256 * 1024;
/// Once this many send windows (see `MAX_ASYNC_SEND_BYTES`) are unconfirmed, all transacted sends
/// become synchronous. Without this limit, blocked producers could fill the broker's buffer for the
/// connection and stop the broker from reading acks.
const MAX_UNCONFIRMED_WINDOWS: usize = 2;

impl State {
    pub(super) fn send(&mut self, send: SendMessage) -> Result<Receipt, ProviderError> {
        let SendMessage {
            producer,
            mut message,
            transaction,
            timeout,
        } = send;
        if !self.peer.dialect.has_delivery_time() {
            convert_delivery_time(&mut message)?;
        }
        if self.peer.capabilities.has(Capability::GeneratedJobIds) {
            record_send_id(&mut message);
        }
        if let Some(missing) = self.peer.capabilities.missing_for(&message) {
            return Err(ProviderError::Unsupported(missing));
        }

        if transaction.is_some()
            && self.peer.dialect.is_artemis()
            && asks_for_duplicate_detection(&message)
        {
            return Err(ProviderError::Remote {
                exception: ProviderError::CLIENT_SIDE.to_owned(),
                reason:
                    "a transacted send cannot have a `duplicate_id` on Artemis, which rolls back the whole \
                         transaction if the id repeats; send the message outside the transaction"
                        .to_owned(),
            });
        }

        let producer_id = match self.producers.get(&producer) {
            Some(producer) => producer.id.clone(),
            None => return Err(not_found(format_args!("producer {producer}"))),
        };
        let headers = message.headers();
        let transaction_id = transaction
            .as_ref()
            .map(|id| self.transaction_id(id))
            .transpose()?;
        transaction
            .iter()
            .try_for_each(|id| self.check_transaction(id))?;
        let is_temporary = headers
            .destination
            .as_ref()
            .is_some_and(Destination::is_temporary);
        let must_not_block = transaction.is_some() && timeout == Some(Duration::ZERO);
        let (ends_window, response_required) = if must_not_block {
            // Other brokers may commit a transaction even though they rejected one of its
            // asynchronous sends.
            (false, !self.peer.dialect.has_droppable_sends())
        } else if transaction.is_some() && is_temporary && self.peer.dialect.is_classic() {
            // The destination's owner may have gone. ActiveMQ fails the commit if it rejects an
            // asynchronous send.
            (false, true)
        } else if transaction.is_some() {
            self.async_send_bytes = self.async_send_bytes.saturating_add(message.size());
            let ends_window = self.async_send_bytes >= MAX_ASYNC_SEND_BYTES;
            (
                ends_window,
                ends_window || self.unconfirmed_send_windows >= MAX_UNCONFIRMED_WINDOWS,
            )
        } else {
            (
                false,
                headers.is_persistent() || timeout != Some(SendMessage::NO_TIMEOUT),
            )
        };
        let envelope = Box::new(Envelope {
            response_required,
            producer_id: Some(producer_id),
            transaction_id,
            original_destination: self.origin_of_letter(&message),
            droppable: must_not_block && self.peer.dialect.has_droppable_sends(),
            keeps_amqp_sections: self.peer.dialect.keeps_amqp_sections(),
            ..Envelope::new(headers.delivery_count)
        });
        if !response_required {
            self.has_unconfirmed_send |= transaction.is_none();
            self.send_oneway(Outgoing::Send(message, envelope));
            return Ok(done());
        }

        let context = RequestContext::Send {
            message_id: headers.message_id.clone(),
            destination: headers.destination.clone(),
        };
        let action = if ends_window {
            self.async_send_bytes = 0;
            self.unconfirmed_send_windows += 1;
            PendingAction::SendWindowEnded
        } else {
            PendingAction::Confirm(Confirmation::Done)
        };
        Ok(self.request(Outgoing::Send(message, envelope), context, action))
    }

    /// Returns the origin of `message` if it is a dead letter for ActiveMQ, whose own Retry finds
    /// the queue of a letter only in the field `originalDestination`.
    pub(super) fn origin_of_letter(&self, message: &corriere_core::Message) -> Option<Destination> {
        if self.peer.dialect.is_classic() {
            message.original_destination()
        } else {
            None
        }
    }

    /// Gives a persistent topic message a new send id before it is resent to ActiveMQ, and keeps
    /// its `JMSMessageID` and its original id. ActiveMQ discards a repeated id by acknowledging it
    /// for each durable subscription, so a restart would lose the first copy too.
    ///
    /// The Java client avoids that with `ConnectionInfo.failoverReconnect`. ActiveMQ then confirms
    /// and drops every persistent send up to the highest sequence number that it has stored for the
    /// producer. This client must not set the flag: it has several sends of a producer in flight,
    /// so a later one can be stored while an earlier one is blocked or rejected, and the ids of a
    /// bridge's transfers are not ascending.
    pub(super) fn prepare_resend(&self, message: &mut Arc<corriere_core::Message>) {
        let headers = message.headers();
        let has_topic = headers
            .destination
            .as_ref()
            .is_some_and(|to| to.members().any(|it| it.is_topic()));
        if self.peer.dialect.accepts_repeated_ids() || !headers.is_persistent() || !has_topic {
            return;
        }
        let headers = Arc::make_mut(message).headers_mut();
        headers.preserved_id = headers.jms_message_id().map(Into::into);
        headers.message_id = headers
            .message_id
            .as_ref()
            .map(|id| resend_id(id, self.resend_salt));
    }
}

fn asks_for_duplicate_detection(message: &corriere_core::Message) -> bool {
    Capabilities::default().missing_for(message) == Some(Capability::DuplicateIds)
}

/// Stores the id of a scheduled message in a property, by which a cancellation finds its job.
///
/// ActiveMQ builds a job's id from the producer in the message's id and a counter of its own. The
/// message is therefore sent under another producer, so that no job has the id of another's send.
fn record_send_id(message: &mut Arc<corriere_core::Message>) {
    let has = |name| message.properties().get(name).is_some();
    // ActiveMQ ignores the schedule of a message that already has a job id.
    if ![DELAY, PERIOD, CRON].into_iter().any(has) || has(JOB_ID) {
        return;
    }
    let Some(id) = message.headers().jms_message_id() else {
        return;
    };

    let message = Arc::make_mut(message);
    // An outbox has already stored the id that the application knows.
    if message.properties().get(ORIGINAL_JOB_ID).is_none() {
        let properties = message.properties_mut_unchecked();
        properties.set_unchecked(ORIGINAL_JOB_ID, id.as_str().into());
    }
    let headers = message.headers_mut();
    if let Some(sent) = headers.message_id.as_mut().filter(|it| !is_resend_id(it)) {
        *sent = resend_id(sent, 0);
        headers.preserved_id = Some(id.into());
    }
}

/// Converts a future `JMSDeliveryTime` to `AMQ_SCHEDULED_DELAY`, because ActiveMQ Classic does not
/// support delivery times.
fn convert_delivery_time(message: &mut Arc<corriere_core::Message>) -> Result<(), ProviderError> {
    let sent = message.headers().timestamp;
    if let Some(mut schedule) = Schedule::of(message)?
        && let Some(start) = schedule.start.filter(|start| *start > sent && sent.0 > 0)
    {
        schedule.delay = Some(
            start
                .since(sent)
                .saturating_add(schedule.delay.unwrap_or_default()),
        );
        schedule.apply_to(Arc::make_mut(message));
    }
    Ok(())
}
