//! A test oracle that checks only what clients can observe, independently of the state machine and
//! the reference model.
//!
//! Messages that the broker accepted must be delivered in the order in which their producer sent
//! them. A message that was rejected, rolled back or already acknowledged must not be delivered.

use std::sync::Arc;

use corriere_broker::machine::{ConnectionKey, RequestId};
use corriere_core::provider::{AckKind, Command, Confirmation, Dispatch, ProviderError};
use corriere_core::{Destination, Message, MessageId, SubscriptionId, TransactionId};
use corriere_tests::model::{CheckResult, Violation, id_of};

type Outcomes = [(RequestId, Result<Confirmation, ProviderError>)];

/// The requests and deliveries that clients have observed.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    sent: Vec<SendRecord>,
    commits: Vec<(TransactionId, RequestId)>,
    clients: Vec<(ConnectionKey, &'static str)>,
    subscriptions: Vec<((ConnectionKey, SubscriptionId), Source)>,
    browsers: Vec<(ConnectionKey, SubscriptionId)>,
    deliveries: Vec<Delivery>,
    /// The acknowledged messages. A shared dead-letter queue can hold one copy per original
    /// destination.
    settled: Vec<(Source, (MessageId, Option<Destination>), RequestId)>,
    /// Messages that an admin request may have removed, moved, reordered or copied.
    admin_touched: Vec<MessageId>,
}

#[derive(Debug)]
struct SendRecord {
    message: Arc<Message>,
    request_id: RequestId,
    transaction: Option<TransactionId>,
    /// Whether the broker is allowed to have lost the message. Set for non-persistent messages when
    /// the broker restarts.
    may_be_lost: bool,
}

impl SendRecord {
    fn goes_to(&self, destination: &Destination) -> bool {
        self.message.headers().destination.as_ref() == Some(destination)
    }

    /// Returns whether the broker must eventually deliver the message. This is true for a message
    /// on a non-temporary queue, unless it can expire or may have been lost in a restart.
    fn must_be_delivered(&self) -> bool {
        let headers = self.message.headers();
        !self.may_be_lost
            && headers.expiration.is_none()
            && headers
                .destination
                .as_ref()
                .is_some_and(|to| !to.is_topic() && !to.is_temporary())
    }

    /// Returns whether the broker must preserve the relative order of the two messages.
    fn is_ordered_with(&self, other: &Self) -> bool {
        let (this, that) = (self.message.headers(), other.message.headers());
        id_of(&self.message).producer == id_of(&other.message).producer
            && this.destination == that.destination
            && this.priority == that.priority
            && this.delivery_mode == that.delivery_mode
            && self.transaction == other.transaction
    }
}

fn is_final(kind: &AckKind) -> bool {
    matches!(
        kind,
        AckKind::Standard | AckKind::Individual | AckKind::Unmatched
    )
}

#[derive(Debug)]
struct Delivery {
    /// The destination that a dead letter came from.
    origin: Option<Destination>,
    subscription: (ConnectionKey, SubscriptionId),
    number: u64,
    source: Source,
    id: MessageId,
}

/// Identifies where a delivery came from: `(queue, None)` or `(topic, Some(subscription))`.
type Source = (Destination, Option<String>);

impl Oracle {
    pub(crate) fn record_connect(
        &mut self,
        connection: ConnectionKey,
        client_id: Option<&'static str>,
    ) {
        self.clients
            .extend(client_id.map(|client_id| (connection, client_id)));
    }

    pub(crate) fn client_id(&self, connection: ConnectionKey) -> Option<&'static str> {
        self.clients
            .iter()
            .find(|(other, _)| *other == connection)
            .map(|(_, client_id)| *client_id)
    }

    /// Records a command sent by a client. If the command is an ack, `unsettled` must list the
    /// delivery numbers that are still unacknowledged on its subscription.
    pub(crate) fn record_command(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        command: &Command,
        unsettled: &[u64],
    ) {
        match command {
            Command::Send(send) => self.sent.push(SendRecord {
                message: Arc::clone(&send.message),
                request_id,
                transaction: send.transaction.clone(),
                may_be_lost: false,
            }),
            Command::Commit { transaction, .. } | Command::Prepare { transaction } => {
                self.commits.push((transaction.clone(), request_id));
            }
            Command::OpenSubscription(subscribe) => {
                let key = (connection, subscribe.subscription);
                let client_id = self.client_id(connection);
                let name = subscribe
                    .kind
                    .durable_name()
                    .map(|name| format!("{name} of {client_id:?}"));
                let name =
                    name.or_else(|| subscribe.destination.is_topic().then(|| format!("{key:?}")));
                self.subscriptions
                    .push((key, (subscribe.destination.clone(), name)));
            }
            Command::Browse { subscription, .. } => self.browsers.push((connection, *subscription)),
            Command::Acknowledge(ack) if ack.transaction.is_none() && is_final(&ack.kind) => {
                let subscription = (connection, ack.subscription);
                for delivery in self.deliveries.iter().filter(|delivery| {
                    delivery.subscription == subscription
                        && (ack.first..=ack.last).contains(&delivery.number)
                        && unsettled.contains(&delivery.number)
                }) {
                    let copy = (delivery.id.clone(), delivery.origin.clone());
                    self.settled
                        .push((delivery.source.clone(), copy, request_id));
                }
            }
            _ => {}
        }
    }

    pub(crate) fn record_admin(&mut self, messages: impl IntoIterator<Item = MessageId>) {
        self.admin_touched.extend(messages);
    }

    /// Records a broker restart. A restart loses all non-persistent messages. It may also lose acks
    /// that the broker has not yet responded to.
    pub(crate) fn record_restart(&mut self, outcomes: &Outcomes) {
        let is_confirmed = |request_id: RequestId| {
            outcomes
                .iter()
                .any(|(other, outcome)| *other == request_id && outcome.is_ok())
        };
        self.settled
            .retain(|(_, _, request_id)| is_confirmed(*request_id));
        for sent in &mut self.sent {
            sent.may_be_lost |= !sent.message.headers().is_persistent();
        }
    }

    pub(crate) fn record_delivery(
        &mut self,
        connection: ConnectionKey,
        dispatch: &Dispatch,
        outcomes: &Outcomes,
    ) -> CheckResult {
        let subscription = (connection, dispatch.subscription);
        if self.browsers.contains(&subscription) {
            // Browsing does not count as delivery.
            return Ok(());
        }

        let source = self.source(subscription)?;
        let id = id_of(&dispatch.message);
        // A topic message may be dead-lettered once per subscription.
        let is_topic_dead_letter = !source.0.is_topic()
            && dispatch
                .message
                .original_destination()
                .is_some_and(|origin| origin.is_topic());
        let is_managed = self.admin_touched.contains(&id);
        let origin = dispatch.message.original_destination();
        let copy = (id.clone(), origin.clone());
        if !is_topic_dead_letter
            && !is_managed
            && self
                .settled
                .iter()
                .any(|(other, settled, _)| *other == source && *settled == copy)
        {
            return Err(Violation(format!(
                "{id} was redelivered from {source:?} after being settled"
            )));
        }

        if !is_managed {
            self.check_order(&source, subscription, &id, outcomes)?;
        }
        self.deliveries.push(Delivery {
            subscription,
            number: dispatch.number,
            source,
            id,
            origin,
        });
        Ok(())
    }

    /// Runs the final checks after all messages have been consumed.
    pub(crate) fn check(&self, outcomes: &Outcomes) -> CheckResult {
        let find = |request_id: RequestId| {
            outcomes
                .iter()
                .find(|(other, _)| *other == request_id)
                .map(|(_, outcome)| outcome)
        };
        for sent in &self.sent {
            let id = id_of(&sent.message);
            let was_delivered = self.deliveries.iter().any(|delivery| delivery.id == id);
            let responses: Vec<_> = match &sent.transaction {
                Some(transaction) => {
                    let responses = self
                        .commits
                        .iter()
                        .filter(|(other, _)| other == transaction);
                    responses
                        .filter_map(|(_, request_id)| find(*request_id))
                        .collect()
                }
                None => find(sent.request_id).into_iter().collect(),
            };
            let is_accepted = responses
                .iter()
                .any(|outcome| **outcome == Ok(Confirmation::Done));
            let rejection = responses
                .iter()
                .find_map(|outcome| outcome.as_ref().err())
                .filter(|error| {
                    sent.transaction.is_none() || matches!(error, ProviderError::RolledBack { .. })
                });
            let was_resent = self
                .sent
                .iter()
                .filter(|other| id_of(&other.message) == id)
                .count()
                > 1;
            if is_accepted
                && !was_delivered
                && sent.must_be_delivered()
                && !self.admin_touched.contains(&id)
            {
                return Err(Violation(format!("{id} was accepted but never delivered")));
            }
            if let Some(error) = rejection.filter(|_| was_delivered && !is_accepted && !was_resent)
            {
                return Err(Violation(format!(
                    "{id} was delivered although its send failed: {error}"
                )));
            }
        }
        Ok(())
    }

    /// Checks that a consumer receives a producer's messages in the order they were sent. Ignores
    /// redeliveries.
    fn check_order(
        &self,
        source: &Source,
        subscription: (ConnectionKey, SubscriptionId),
        id: &MessageId,
        outcomes: &Outcomes,
    ) -> CheckResult {
        let is_new = |id: &MessageId, before: usize| {
            !self.deliveries[..before]
                .iter()
                .any(|delivery| delivery.id == *id && delivery.source == *source)
        };
        let is_ordered_with = |other: &MessageId| {
            let these = self.possible_sends(id, &source.0, outcomes);
            let those = self.possible_sends(other, &source.0, outcomes);
            !these.is_empty()
                && !those.is_empty()
                && these
                    .iter()
                    .all(|this| those.iter().all(|that| this.is_ordered_with(that)))
        };
        if !is_new(id, self.deliveries.len()) {
            return Ok(());
        }

        let overtaken_by = self
            .deliveries
            .iter()
            .enumerate()
            .find(|(index, delivery)| {
                delivery.subscription == subscription
                    && delivery.id.producer == id.producer
                    && delivery.id.sequence > id.sequence
                    && !self.admin_touched.contains(&delivery.id)
                    && is_ordered_with(&delivery.id)
                    && is_new(&delivery.id, *index)
            });
        match overtaken_by {
            Some((_, delivery)) => Err(Violation(format!("{} overtook {id}", delivery.id))),
            None => Ok(()),
        }
    }

    /// Returns the sends that may have put message `id` on `destination`. There can be several,
    /// because a client may resend a message, also in another transaction.
    fn possible_sends(
        &self,
        id: &MessageId,
        destination: &Destination,
        outcomes: &Outcomes,
    ) -> Vec<&SendRecord> {
        let mut sends = Vec::new();
        for sent in self
            .sent
            .iter()
            .filter(|sent| id_of(&sent.message) == *id && sent.goes_to(destination))
        {
            let outcome = outcomes
                .iter()
                .find(|(request_id, _)| *request_id == sent.request_id);
            if matches!(outcome, Some((_, Err(_)))) {
                continue;
            }
            sends.push(sent);
            if outcome.is_some() && sent.transaction.is_none() {
                // The broker has the message, so it discards later sends as duplicates.
                break;
            }
        }
        sends
    }

    fn source(&self, subscription: (ConnectionKey, SubscriptionId)) -> Result<Source, Violation> {
        let known = self
            .subscriptions
            .iter()
            .find(|(other, _)| *other == subscription);
        let Some((_, source)) = known else {
            return Err(Violation(format!(
                "dispatch to unknown subscription {subscription:?}"
            )));
        };
        Ok(source.clone())
    }
}
