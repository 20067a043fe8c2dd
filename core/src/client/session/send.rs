//! The send path shared by all producers of a session.
//!
//! A send usually takes three steps:
//!
//! 1. In a listener, the send waits for its turn, so that it cannot overtake the sends of earlier
//!    messages. The listener container may instead *hold* a transacted send and submit it later.
//! 2. The session sets the message's id and headers, and submits a `Command::Send` to the provider.
//! 3. The send waits for the provider's receipt. An *asynchronous* send gets its receipt before the
//!    broker has accepted the message.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::coop::consume_budget;

use super::super::SendOptions;
use super::blocked_time::PendingSend;
use super::handler::{is_handling_rejection, is_in_handler};
use super::producer::{ProducerIdentity, set_send_headers};
use super::{Access, AcknowledgeMode, CallId, Output, Session, SessionInner, SessionState};
use crate::destination::Destination;
use crate::error::JmsError;
use crate::id::{MessageId, ProducerId, TransactionId};
use crate::internal::ConnectionFactoryInternals;
use crate::message::{DeliveryMode, Message};
use crate::provider::{
    Capability, Command, Confirmation, ProviderError, Receipt, RollbackReason, SendMessage,
};
use crate::schedule::needs_scheduler;

/// The maximum number of producers that a session opens for asynchronous sends.
///
/// Each destination gets its own producer up to this limit. Sends to any additional destinations
/// are synchronous.
const MAX_ASYNC_PRODUCERS: usize = 256;
/// The maximum number of asynchronous producers per session that get a full-size producer window.
///
/// Further producers get a smaller window, so that all blocked sends fit in the broker's
/// per-connection buffer.
const MAX_FULL_WINDOWS: usize = 16;
const REDUCED_WINDOW_DIVISOR: usize = 16;

/// A session's internal producer for asynchronous sends to one destination.
#[derive(Clone, Debug)]
pub(super) struct AsyncProducer {
    identity: Arc<ProducerIdentity>,
    window_bytes: usize,
}

impl SessionInner {
    pub(super) fn open_producer(
        &self,
        destination: Option<&Destination>,
    ) -> (Arc<ProducerIdentity>, Receipt) {
        let producer = ProducerId(self.connection.next_number());
        let name: Arc<str> = format!("{}:{}:{producer}", self.connection.id(), self.id).into();

        let receipt = self.connection.submit(Command::OpenProducer {
            producer,
            session: self.id,
            identity: Arc::clone(&name),
            destination: destination.cloned(),
        });

        (Arc::new(ProducerIdentity::new(producer, name)), receipt)
    }

    pub(super) fn anonymous_producer(&self, state: &mut SessionState) -> Arc<ProducerIdentity> {
        // The receipt can be ignored. If the producer cannot be opened, the send fails too and
        // reports the error.
        Arc::clone(
            state
                .anonymous_producer
                .get_or_insert_with(|| self.open_producer(None).0),
        )
    }

    /// Returns the producer for asynchronous sends to `destination`, or `None` if the session has
    /// reached [`MAX_ASYNC_PRODUCERS`] and has no producer for that destination.
    ///
    /// Destinations get separate producers because the broker processes each producer's sends in
    /// order. With a shared producer, a send to a full destination would block sends to every other
    /// destination.
    fn async_producer(
        &self,
        state: &mut SessionState,
        destination: &Destination,
        full_window_bytes: usize,
    ) -> Option<AsyncProducer> {
        let producers = &mut state.async_producers;
        if let Some(producer) = producers.get(destination) {
            return Some(producer.clone());
        }

        let window_bytes = match producers.len() {
            0..MAX_FULL_WINDOWS => full_window_bytes,
            MAX_FULL_WINDOWS..MAX_ASYNC_PRODUCERS => full_window_bytes / REDUCED_WINDOW_DIVISOR,
            _ => return None,
        };

        let producer = AsyncProducer {
            identity: self.open_producer(None).0,
            window_bytes,
        };
        producers.insert(destination.clone(), producer.clone());
        Some(producer)
    }

    /// Returns the producer window size in bytes if this send can be asynchronous, or `None` if it
    /// must wait for the broker's confirmation.
    fn window_size(
        &self,
        state: &SessionState,
        destination: &Destination,
        options: &SendOptions,
    ) -> Option<usize> {
        let factory = self.connection.factory();
        let is_eligible = options.delivery_mode == Some(DeliveryMode::NonPersistent)
            && self.connection.supports(Capability::AsyncSend)
            && self.mode != AcknowledgeMode::Transacted
            && options.timeout.or(factory.send_timeout()).is_none()
            && !options.synchronous.unwrap_or(factory.always_sync_send())
            && !destination.is_temporary()
            // A received message must not be acknowledged before the broker has accepted the
            // resulting sends.
            && state.unsettled.is_empty()
            && !is_in_handler();

        is_eligible.then(|| factory.producer_window_bytes())
    }

    /// Sends `message` through `producer`, on behalf of `call`. Uses one of the session's internal
    /// producers if `producer` is `None`.
    pub(super) async fn send(
        &self,
        call: Option<CallId>,
        producer: Option<&Arc<ProducerIdentity>>,
        destination: &Destination,
        mut message: Arc<Message>,
        options: &SendOptions,
    ) -> Result<MessageId, JmsError> {
        super::prepare_message_key(&mut message, destination)?;

        if let Some(owner) = self.owner()
            && !is_handling_rejection()
        {
            // Only a send through an internal producer can be held. The application could close its
            // own producer before the held send is submitted.
            if producer.is_none()
                && let Some(id) = self.try_hold(&*owner, call, destination, &mut message, options)
            {
                consume_budget().await;
                return Ok(id);
            }

            self.check_call("send", call)?;
            self.take_turn("send", Access::Use).await?;
        } else if is_in_handler() {
            Session::wait_for_earlier_messages().await?;
        }

        let (id, receipt, completion) =
            self.submit_send(call, producer, destination, message, options)?;
        let _pending = PendingSend::begin();

        match completion {
            Completion::Plain => _ = receipt.await?,
            Completion::OpensWindow(producer, bytes) => {
                receipt.await?;
                producer.window.open(bytes);
            }
            Completion::Transacted(transaction) => {
                let mut guard = self.guard_sends(transaction, Some(destination));
                let outcome = receipt.await;
                // Cancellation at this point also marks the transaction rollback-only.
                consume_budget().await;

                match &outcome {
                    // A deleted temporary destination has no consumers, so the transaction may
                    // still commit.
                    Err(ProviderError::InvalidDestination { .. }) if destination.is_temporary() => {
                    }
                    Err(error) => guard.mark_rollback_only(error),
                    Ok(_) => {}
                }
                guard.disarm();

                outcome?;
                return Ok(id);
            }
        }

        // A send can complete without suspending, so a tight send loop could otherwise starve other
        // tasks.
        consume_budget().await;
        Ok(id)
    }

    #[inline]
    pub(super) fn check_composite(&self, destination: &Destination) -> Result<(), JmsError> {
        if destination.is_composite()
            && !self.connection.supports(Capability::CompositeDestinations)
        {
            return Err(JmsError::Unsupported(Capability::CompositeDestinations));
        }
        Ok(())
    }

    #[inline]
    pub(super) fn timeout_of(&self, options: &SendOptions) -> Option<Duration> {
        options.timeout.or(self.connection.factory().send_timeout())
    }

    pub(super) fn guard_sends<'a>(
        &'a self,
        transaction: TransactionId,
        destination: Option<&'a Destination>,
    ) -> SendGuard<'a> {
        SendGuard {
            session: self,
            destination,
            transaction: Some(transaction),
        }
    }

    /// Assigns the message's sequence number and submits the send command.
    ///
    /// Both steps run under one lock, so that a producer's messages reach the provider in sequence
    /// order.
    fn submit_send(
        &self,
        call: Option<CallId>,
        producer: Option<&Arc<ProducerIdentity>>,
        destination: &Destination,
        mut message: Arc<Message>,
        options: &SendOptions,
    ) -> Result<(MessageId, Receipt, Completion), JmsError> {
        let state = &mut *self.state.lock();

        // Check while holding the lock. If the session closed first, this send could begin a
        // transaction that would never be completed.
        self.check_usable("send")?;
        self.check_call("send", call)?;
        if state.xa_branches.is_some() && state.transaction.is_none() {
            let reason =
                "the XA session is not associated with a branch; call `start` first".to_owned();
            return Err(JmsError::IllegalState {
                operation: "send",
                reason,
            });
        }
        self.check_composite(destination)?;

        let window_size = self.window_size(state, destination, options);
        let (identity, window_size) = match producer {
            Some(producer) => (Arc::clone(producer), window_size),
            None => {
                match window_size.and_then(|bytes| self.async_producer(state, destination, bytes)) {
                    Some(AsyncProducer {
                        identity,
                        window_bytes,
                    }) => (identity, Some(window_bytes)),
                    None => (self.anonymous_producer(state), None),
                }
            }
        };

        let producer = identity.id();
        let id = identity.next_message_id();
        set_send_headers(
            Arc::make_mut(&mut message),
            destination,
            &id,
            options,
            self.connection.clock().now(),
        );

        if self.owner.get().is_some() && is_handling_rejection() {
            // This send comes from code that handles the rejection of an earlier message. That
            // message's transaction has been rolled back, and the open transaction belongs to
            // another handler. A transacted send is therefore discarded.
            if self.mode == AcknowledgeMode::Transacted {
                return Ok((
                    id,
                    Receipt::ready(Ok(Confirmation::Done)),
                    Completion::Plain,
                ));
            }
        } else if let Some(captured) = &mut state.captured {
            self.connection.factory().check_send(&message)?;
            captured.push(message);
            return Ok((
                id,
                Receipt::ready(Ok(Confirmation::Done)),
                Completion::Plain,
            ));
        }

        if state
            .anonymous_producer
            .as_ref()
            .is_some_and(|anonymous| anonymous.id() == producer)
        {
            state.last_sequence = id.sequence;
        }

        let transaction = if self.mode == AcknowledgeMode::Transacted {
            Some(self.transaction(state))
        } else {
            None
        };
        let mut timeout = self.timeout_of(options);
        if transaction.is_some()
            && let Some(record) = &mut state.call_record
        {
            record
                .transaction
                .on_send(call, Output::of_send(&message, timeout));
        }

        let completion = match window_size {
            Some(_) if identity.window.try_reserve(message.size()) => {
                timeout = Some(SendMessage::NO_TIMEOUT);
                Completion::Plain
            }
            Some(bytes) => Completion::OpensWindow(identity, bytes),
            None => match &transaction {
                Some(transaction) => Completion::Transacted(transaction.clone()),
                None => Completion::Plain,
            },
        };

        if !self.connection.supports(Capability::Scheduling) && needs_scheduler(&message) {
            return Ok((id, self.send_delayed(state, message), completion));
        }

        let send = SendMessage {
            producer,
            message,
            transaction,
            timeout,
        };
        Ok((id, self.connection.submit(Command::Send(send)), completion))
    }
}

/// The action to take when the provider reports the result of a send.
enum Completion {
    /// Only returns the result to the caller.
    Plain,
    /// Refills the producer's flow control window to the given number of bytes once the broker has
    /// accepted the send.
    OpensWindow(Arc<ProducerIdentity>, usize),
    /// Marks the given transaction as rollback-only if the send has failed.
    Transacted(TransactionId),
}

/// RAII guard that marks the transaction as rollback-only if a send fails or is cancelled.
#[derive(Debug)]
pub(super) struct SendGuard<'a> {
    session: &'a SessionInner,
    /// The destination, if the guard covers a single send.
    destination: Option<&'a Destination>,
    transaction: Option<TransactionId>,
}

impl SendGuard<'_> {
    pub(super) fn mark_rollback_only(&self, reason: impl Into<RollbackReason>) {
        let mut state = self.session.state.lock();
        if state.transaction == self.transaction {
            state.rollback_only.get_or_insert_with(|| reason.into());
        }
    }

    pub(super) fn disarm(&mut self) {
        self.transaction = None;
    }
}

impl Drop for SendGuard<'_> {
    fn drop(&mut self) {
        if self.transaction.is_none() {
            return;
        }
        match self.destination {
            Some(destination) => {
                self.mark_rollback_only(format!("a send to {destination} was dropped").as_str());
            }
            None => self.mark_rollback_only("a send was dropped"),
        }
    }
}
