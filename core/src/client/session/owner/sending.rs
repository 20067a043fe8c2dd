//! Sends that a session's owner retains, and submits later or more than once.

use std::sync::Arc;
use std::time::Duration;

use super::{Rejected, Rejection, RunTransaction, SessionOwner};
use crate::client::session::prepare_message_key;
use crate::client::session::producer::set_send_headers;
use crate::client::session::send::SendGuard;
use crate::client::session::{
    AcknowledgeMode, CallId, Output, SendOptions, SessionInner, SessionState,
};
use crate::destination::Destination;
use crate::discard::DiscardReason;
use crate::error::JmsError;
use crate::id::{MessageId, TransactionId};
use crate::internal::ConnectionFactoryInternals;
use crate::message::Message;
use crate::provider::{Capability, Command, ProviderError, Receipt, SendMessage};
use crate::schedule::{SchedulerRequest, needs_scheduler};

/// Submitted outputs that await the broker's confirmation.
#[derive(Debug)]
pub struct Sending<'a> {
    session: &'a SessionInner,
    sends: Vec<Submitted>,
    /// The guard that keeps the session's own transaction from committing without these sends.
    ///
    /// `None` if the sends do not belong to that transaction.
    guard: Option<SendGuard<'a>>,
    new_reply_id: Option<MessageId>,
}

#[derive(Debug)]
struct Submitted {
    position: usize,
    receipt: Receipt,
    is_reply: bool,
    /// The destination, if it is temporary.
    temporary: Option<Destination>,
}

impl<'a> Sending<'a> {
    pub(super) fn new(session: &'a SessionInner) -> Self {
        Self {
            session,
            sends: Vec::new(),
            guard: None,
            new_reply_id: None,
        }
    }

    /// Submits `outputs` in the same way as a handler's own sends.
    ///
    /// If the session is transacted, the outputs join the session's own transaction.
    pub fn submit(&mut self, position: usize, outputs: &[Output]) {
        if outputs.is_empty() {
            return;
        }

        let session = self.session;
        let state = &mut *session.state.lock();
        // A transaction that begins after the close would never be completed.
        let has_transaction =
            session.mode == AcknowledgeMode::Transacted && session.check_usable("send").is_ok();
        let transaction = has_transaction.then(|| session.transaction(state));

        self.push(state, position, outputs, transaction.as_ref(), true);
        if let Some(transaction) = transaction {
            self.guard
                .get_or_insert_with(|| session.guard_sends(transaction, None));
        }
    }

    /// Submits `outputs` in `transaction`. If `may_block` is `false`, flow control rejects the
    /// outputs immediately instead of blocking them.
    pub fn submit_in(
        &mut self,
        transaction: &RunTransaction,
        position: usize,
        outputs: &[Output],
        may_block: bool,
    ) {
        if !outputs.is_empty() {
            let state = &mut *self.session.state.lock();
            self.push(state, position, outputs, Some(&transaction.id()), may_block);
        }
    }

    /// Returns the new id of the reply that was submitted last, if the reply could not keep its id.
    /// That happens if it is sent again, or if a later send has overtaken it.
    #[inline]
    pub fn take_new_reply_id(&mut self) -> Option<MessageId> {
        self.new_reply_id.take()
    }

    fn push(
        &mut self,
        state: &mut SessionState,
        position: usize,
        outputs: &[Output],
        transaction: Option<&TransactionId>,
        may_block: bool,
    ) {
        for output in outputs {
            let receipt = self.session.submit_output(
                state,
                output,
                transaction,
                may_block,
                &mut self.new_reply_id,
            );
            let temporary = output
                .message
                .headers()
                .destination
                .as_ref()
                .filter(|it| it.is_temporary())
                .cloned();
            self.sends.push(Submitted {
                position,
                receipt,
                is_reply: output.is_reply,
                temporary,
            });
        }
    }

    /// Waits for the broker, and returns the first rejection at each position.
    pub async fn rejections(mut self) -> Vec<Rejection> {
        let mut rejections: Vec<Rejection> = Vec::new();
        for Submitted {
            position,
            receipt,
            is_reply,
            temporary,
        } in self.sends
        {
            if rejections
                .last()
                .is_some_and(|last| last.position == position)
            {
                continue;
            }
            match (receipt.await, temporary) {
                (Ok(_), _) => {}
                // The temporary destination was deleted, so nobody is waiting for this message any
                // more. The transaction may still commit.
                (Err(error @ ProviderError::InvalidDestination { .. }), Some(destination)) => {
                    DiscardReason::TemporaryDeleted.count(1);
                    tracing::warn!(%destination, %error, "reply dropped: the temporary reply destination was deleted");
                }
                (Err(error), _) => {
                    if let Some(guard) = &self.guard {
                        guard.mark_rollback_only(&error);
                    }
                    let what = if is_reply {
                        Rejected::Reply
                    } else {
                        Rejected::Send
                    };
                    rejections.push(Rejection {
                        position,
                        what,
                        error: error.into(),
                        is_held: true,
                    });
                }
            }
        }

        if let Some(guard) = &mut self.guard {
            guard.disarm();
        }
        rejections
    }
}

impl SessionInner {
    /// Offers a transacted send to `owner`. Returns the message's id if the owner holds the send,
    /// or `None` if the send must be submitted now.
    pub(in crate::client::session) fn try_hold(
        &self,
        owner: &dyn SessionOwner,
        call: Option<CallId>,
        destination: &Destination,
        message: &mut Arc<Message>,
        options: &SendOptions,
    ) -> Option<MessageId> {
        if self.mode != AcknowledgeMode::Transacted
            || options.synchronous == Some(true)
            || self.check_usable("send").is_err()
            || !self.can_defer(destination, message, options)
            || self.state.lock().captured.is_some()
        {
            return None;
        }

        let mut held_id = None;
        owner.hold(message.size(), &mut || {
            if self.refuses_call(call) {
                return None;
            }
            let state = &mut *self.state.lock();
            held_id = Some(self.set_output_headers(state, destination, message, options));

            let timeout = self.timeout_of(options);
            if let Some(record) = &mut state.call_record {
                record
                    .transaction
                    .on_send(call, Output::of_send(message, timeout));
            }
            Some(Output::of_send(message, timeout))
        });
        held_id
    }

    pub(super) fn prepare_reply(
        &self,
        destination: &Destination,
        mut message: Arc<Message>,
        options: &SendOptions,
    ) -> Result<(MessageId, Option<Output>), JmsError> {
        self.check_composite(destination)?;
        prepare_message_key(&mut message, destination)?;

        let needs_session = !self.can_defer(destination, &message, options);
        let state = &mut *self.state.lock();
        let id = self.set_output_headers(state, destination, &mut message, options);

        if let Some(captured) = &mut state.captured {
            self.connection.factory().check_send(&message)?;
            captured.push(message);
            return Ok((id, None));
        }
        Ok((
            id,
            Some(Output {
                message,
                timeout: self.timeout_of(options),
                is_reply: true,
                needs_session,
            }),
        ))
    }

    /// Returns whether a send can be held and submitted later.
    ///
    /// A send cannot be held if the client itself may reject or store the message, or if the sender
    /// needs the broker's answer.
    fn can_defer(
        &self,
        destination: &Destination,
        message: &Message,
        options: &SendOptions,
    ) -> bool {
        if self.check_composite(destination).is_err() {
            return false;
        }
        if self.connection.supports(Capability::Scheduling) {
            return SchedulerRequest::of(message).is_none();
        }
        options.delivery_delay.is_none_or(|delay| delay.is_zero()) && !needs_scheduler(message)
    }

    fn set_output_headers(
        &self,
        state: &mut SessionState,
        destination: &Destination,
        message: &mut Arc<Message>,
        options: &SendOptions,
    ) -> MessageId {
        let id = self.anonymous_producer(state).next_message_id();
        set_send_headers(
            Arc::make_mut(message),
            destination,
            &id,
            options,
            self.connection.clock().now(),
        );
        id
    }

    fn submit_output(
        &self,
        state: &mut SessionState,
        output: &Output,
        transaction: Option<&TransactionId>,
        may_block: bool,
        new_reply_id: &mut Option<MessageId>,
    ) -> Receipt {
        if self.check_usable("send").is_err() {
            let error = self
                .connection
                .sink()
                .failure()
                .cloned()
                .unwrap_or(ProviderError::ConnectionLost);
            return Receipt::ready(Err(error));
        }

        let mut message = Arc::clone(&output.message);
        if output.needs_session
            && !self.connection.supports(Capability::Scheduling)
            && needs_scheduler(&message)
        {
            return self.send_delayed(state, message);
        }

        let producer = self.anonymous_producer(state);
        let mut sequence = message
            .headers()
            .message_id
            .as_ref()
            .map_or(0, |id| id.sequence);
        // A broker may drop a send as a duplicate unless its sequence number is higher than all
        // earlier sequence numbers. An output that is repeated or has been overtaken therefore
        // needs a new id.
        if sequence <= state.last_sequence {
            let headers = Arc::make_mut(&mut message).headers_mut();
            let id = producer.next_message_id();
            if output.is_reply {
                *new_reply_id = Some(id.clone());
            } else {
                headers.preserved_id = headers.jms_message_id().map(Into::into);
            }
            sequence = id.sequence;
            headers.message_id = Some(id);
        }
        state.last_sequence = sequence;

        let timeout = if may_block {
            output.timeout
        } else {
            Some(Duration::ZERO)
        };
        let send = SendMessage {
            producer: producer.id(),
            message,
            transaction: transaction.cloned(),
            timeout,
        };
        self.connection.submit(Command::Send(send))
    }
}
