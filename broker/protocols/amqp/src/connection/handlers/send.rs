//! Handles the messages that the client sends.

use std::sync::Arc;

use corriere_broker_net::driver::Cost;
use corriere_core::provider::{Command, SendMessage};
use corriere_core::{DiscardReason, Message, ProducerId};
use fe2o3_amqp_types::definitions::Role;
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState, Outcome, Rejected};
use fe2o3_amqp_types::performatives::{Disposition, Transfer};
use fe2o3_amqp_types::transaction::TransactionalState;

use crate::connection::operation::Operation;
use crate::connection::producer::{IncomingDelivery, Target};
use crate::connection::session::{LinkKey, LinkRole};
use crate::connection::state::Connection;
use crate::connection::transactions::TransactionNumber;
use crate::error::{Condition, Error, Result};
use crate::message;

impl Connection {
    pub(in crate::connection) fn on_transfer(
        &mut self,
        channel: u16,
        transfer: &Transfer,
        payload: &[u8],
    ) -> Result<()> {
        let key = LinkKey {
            channel,
            handle: transfer.handle.0,
        };
        self.sessions.get(channel)?.count_incoming_transfer();
        let result = match self.sessions.link(key)?.role {
            LinkRole::Producer(id) => self.receive_frame(id, transfer, payload),
            LinkRole::Detached => {
                self.discard_frame(
                    transfer,
                    &Condition::ILLEGAL_STATE.error("a message was sent on a detached link"),
                );
                Ok(())
            }
            _ => Err(Condition::NOT_ALLOWED.error("cannot send on a receiving link")),
        };

        // A stopped broker fails a send at once.
        Error::unless_fatal(result)?.or_else(|error| {
            self.discard_frame(transfer, &error);
            self.fail_link(key, error)
        })
    }

    /// Discards a transfer frame. If the frame is part of a transaction, marks the transaction
    /// rollback-only.
    fn discard_frame(&mut self, transfer: &Transfer, error: &Error) {
        if let Some(DeliveryState::TransactionalState(state)) = &transfer.state {
            self.transactions
                .set_rollback_only(Some(TransactionNumber::parse(&state.txn_id)), error);
        }
    }

    /// Processes one `transfer` frame of an incoming message. If this returns an error, the caller
    /// detaches the link.
    fn receive_frame(&mut self, id: ProducerId, transfer: &Transfer, payload: &[u8]) -> Result<()> {
        let Some(producer) = self.producers.get_mut(&id) else {
            return Ok(());
        };
        // The limit covers all links together, so that a client cannot multiply it by interleaving
        // messages.
        if self.incomplete_bytes + payload.len() > self.max_message_bytes {
            let limit = self.max_message_bytes;
            return Err(Condition::MESSAGE_SIZE_EXCEEDED.error(format_args!(
                "message exceeds the limit of {limit} bytes (wireFormat.maxFrameSize)"
            )));
        }
        let on_other_links = self.incomplete_bytes - producer.incomplete_bytes();
        let complete = producer.receive(transfer, payload)?;
        self.incomplete_bytes = on_other_links + producer.incomplete_bytes();
        let Some((delivery, bytes)) = complete else {
            return self.renew_credit(id);
        };

        let target = match &producer.target {
            Target::Destination(destination) => Some(destination),
            Target::AnonymousRelay => None,
            Target::Coordinator => return self.coordinate(delivery, &bytes),
        };
        match message::decode(&bytes, target, self.upstream.now()) {
            Ok(mut message) => {
                message.headers_mut().message_id = Some(producer.next_message_id());
                self.send(delivery, message)
            }
            Err(error) => {
                self.transactions
                    .set_rollback_only(delivery.transaction, &error);
                self.finish_incoming(delivery, Err(error))
            }
        }
    }

    fn send(&mut self, delivery: IncomingDelivery, message: Message) -> Result<()> {
        if let Some(Err(error)) = delivery
            .transaction
            .map(|number| self.transactions.get(number))
        {
            return self.finish_incoming(delivery, Err(error));
        }

        let transaction = delivery.transaction.map(TransactionNumber::id);
        // A timeout would lose the message, unless the outcome or the commit reports it to the
        // client.
        let timeout =
            (delivery.is_settled && transaction.is_none()).then_some(SendMessage::NO_TIMEOUT);

        // Link credit slows the client, so even a pre-settled send does not count as asynchronous.
        let cost = Cost {
            bytes: message.size(),
            is_async_send: false,
            has_no_timeout: timeout.is_some(),
        };
        let send = SendMessage {
            producer: delivery.producer,
            message: Arc::new(message),
            transaction,
            timeout,
        };
        self.track_with_cost(
            Operation::Send(delivery),
            self.upstream.submit(Command::Send(send)),
            cost,
        )
    }

    /// Reports the result of a send as an `accepted` or `rejected` outcome. A pre-settled send
    /// cannot receive an outcome, so its failure is reported by detaching the link.
    pub(super) fn finish_incoming(
        &mut self,
        delivery: IncomingDelivery,
        result: Result<()>,
    ) -> Result<()> {
        match result {
            Ok(()) => self.settle_incoming(delivery, Outcome::Accepted(Accepted {})),
            Err(error) if delivery.is_settled => {
                DiscardReason::SendFailed.count(1);
                tracing::warn!(connection = %self.upstream.id(), "pre-settled AMQP message was rejected: {error}");
                let link = self
                    .producers
                    .get(&delivery.producer)
                    .map(|producer| producer.link);
                link.map_or(Ok(()), |link| self.fail_link(link, error))
            }
            Err(error) => self.settle_incoming(
                delivery,
                Outcome::Rejected(Rejected {
                    error: Some(error.into()),
                }),
            ),
        }
    }

    pub(super) fn settle_incoming(
        &mut self,
        delivery: IncomingDelivery,
        outcome: Outcome,
    ) -> Result<()> {
        let Some(producer) = self.producers.get_mut(&delivery.producer) else {
            return Ok(());
        };
        producer.confirm();
        let channel = producer.link.channel;
        let state = match (outcome, delivery.transaction) {
            _ if delivery.is_settled => None,
            (Outcome::Accepted(_), None) => {
                self.output.accept(channel, delivery.id);
                None
            }
            (outcome @ Outcome::Accepted(_), Some(number)) => {
                Some(DeliveryState::TransactionalState(TransactionalState {
                    txn_id: number.to_binary(),
                    outcome: Some(outcome),
                }))
            }
            (outcome, _) => Some(outcome.into()),
        };
        if state.is_some() {
            let disposition = Disposition {
                role: Role::Receiver,
                first: delivery.id,
                last: None,
                settled: true,
                state,
                batchable: false,
            };
            self.output.performative(channel, &disposition)?;
        }
        self.renew_credit(delivery.producer)
    }

    pub(super) fn renew_credit(&mut self, id: ProducerId) -> Result<()> {
        if let Some(producer) = self.producers.get_mut(&id)
            && producer.renew_credit()
        {
            let channel = producer.link.channel;
            self.output
                .performative(channel, &producer.flow(self.sessions.get(channel)?))?;
        }
        Ok(())
    }
}
