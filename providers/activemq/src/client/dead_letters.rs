//! Moves failed messages to a dead-letter queue that their consumer has named.
//!
//! ActiveMQ knows only the dead-letter queues of its own configuration. The client therefore sends
//! the letter itself, and acknowledges the original once the broker has stored it. A crash in
//! between repeats the letter, and loses nothing.

use std::sync::Arc;

use corriere_core::dead_letter::Subscriber;
use corriere_core::id::{ProducerId, SessionId, SubscriptionId};
use corriere_core::provider::{Cause, Confirmation, Confirmer, DeadLetter, ProviderError, Receipt};
use corriere_core::{Clock, Destination, Message, MessageId, dead_letter, identity};

use super::acks::AckTemplate;
use super::commands::done;
use super::error::RequestContext;
use super::outgoing::Outgoing;
use super::state::{PendingAction, PendingLetter, Producer, State, not_found};
use super::subscription::Rejected;
use crate::codec::conversion::Envelope;
use crate::codec::structures::{AckType, ProducerId as WireProducerId, ProducerInfo};

impl State {
    /// Sends the letters of the messages that the subscription `id` has given up on, if there are
    /// any. The receipt completes when the last one has left its queue.
    pub(super) fn send_dead_letters(
        &mut self,
        id: SubscriptionId,
        cause: &Cause,
    ) -> Option<Receipt> {
        let subscription = self.subscriptions.get_mut(&id)?;
        let (cause, rejected) = subscription.take_rejected(cause)?;
        let session = subscription.session;
        let queue = cause.dead_letter_queue.clone()?;
        let subscriber = subscription.subscriber.clone();
        let mut receipt = done();
        for Rejected {
            arrival,
            message,
            failures,
        } in rejected
        {
            let letter = build(&message, &queue, &subscriber, &cause, failures);
            let pending = PendingLetter {
                subscription: id,
                arrival,
                cause: cause.clone(),
            };
            receipt = self.send_letter(
                session,
                letter,
                PendingAction::LetterSent(Box::new(pending)),
            );
        }
        Some(receipt)
    }

    /// Sends the dead letter of a message that has waited in a data source.
    pub(super) fn send_stored_letter(
        &mut self,
        stored: &DeadLetter,
    ) -> Result<Receipt, ProviderError> {
        let DeadLetter {
            session,
            subscriber,
            message,
            cause,
            failures,
            ..
        } = stored;
        let queue = cause
            .dead_letter_queue
            .as_deref()
            .ok_or_else(|| not_found("`dead_letter_queue` of the listener"))?;
        let letter = build(message, queue, subscriber, cause, *failures);
        Ok(self.send_letter(*session, letter, PendingAction::Confirm(Confirmation::Done)))
    }

    fn send_letter(
        &mut self,
        session: SessionId,
        mut letter: Message,
        action: PendingAction,
    ) -> Receipt {
        let producer = self.letter_producer(session);
        self.letters_sent += 1;
        // The broker would drop an id that the queue has seen before, as it has if a retried letter
        // fails again.
        renew_id(
            &mut letter,
            MessageId::new(producer.to_string().into(), self.letters_sent),
        );
        let context = RequestContext::Send {
            message_id: letter.headers().message_id.clone(),
            destination: letter.headers().destination.clone(),
        };
        let envelope = Envelope {
            response_required: true,
            producer_id: Some(producer),
            original_destination: self.origin_of_letter(&letter),
            ..Envelope::default()
        };
        self.request(
            Outgoing::Send(Arc::new(letter), Box::new(envelope)),
            context,
            action,
        )
    }

    /// Acknowledges the original of a letter. If the broker has refused the letter, the original
    /// goes to the broker's own dead-letter queue instead.
    pub(super) fn on_letter_sent(
        &mut self,
        letter: &PendingLetter,
        confirmer: Option<Confirmer>,
        outcome: &Result<(), ProviderError>,
    ) {
        let id = letter.subscription;
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            let ranges = subscription.finish_rejected(letter.arrival);
            if let Err(error) = outcome {
                tracing::warn!(%error, "cannot send a dead letter; leaving the message to the broker's dead-letter queue");
                drop(self.send_poison_acks(id, &ranges, &letter.cause, false));
            } else {
                drop(self.send_acks(id, &ranges, &AckTemplate::new(AckType::Standard), false));
            }
            self.refresh_subscription(id);
            self.remove_if_done(id);
        }
        self.effects
            .confirmations
            .extend(confirmer.map(|confirmer| (confirmer, Ok(Confirmation::Done))));
    }

    /// Returns the producer of a session's letters, and registers it on first use. It ends with the
    /// session.
    fn letter_producer(&mut self, session: SessionId) -> WireProducerId {
        // The application counts its producers from 1, and its sessions too.
        let key = ProducerId(i64::MAX.cast_unsigned() - session.0);
        if let Some(producer) = self.producers.get(&key) {
            return producer.id.clone();
        }

        let id = WireProducerId {
            connection_id: Arc::clone(&self.peer.connection.value),
            session_id: session.0.cast_signed(),
            value: key.0.cast_signed(),
        };
        self.producers.insert(
            key,
            Producer {
                id: id.clone(),
                session,
            },
        );
        self.send_oneway(ProducerInfo {
            producer_id: id.clone(),
            ..ProducerInfo::default()
        });
        id
    }
}

fn build(
    message: &Message,
    queue: &Destination,
    subscriber: &Subscriber,
    cause: &Cause,
    failures: u32,
) -> Message {
    let source = message.headers().destination.as_ref().unwrap_or(queue);
    let mut letter = dead_letter::build(message, source, cause, failures, Clock::system().now());
    letter.headers_mut().destination = Some(queue.clone());
    subscriber.sign(&mut letter);
    letter
}

/// Gives `letter` the id of a new send. It keeps its `JMSMessageID`, and an inbox still recognises
/// it.
fn renew_id(letter: &mut Message, id: MessageId) {
    identity::keep(letter);
    let headers = letter.headers_mut();
    headers.preserved_id = headers.jms_message_id().map(Into::into);
    headers.message_id = Some(id);
}
