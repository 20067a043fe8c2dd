//! Passes the client's credit to the provider, and the provider's messages to the client.

use std::mem::take;

use corriere_broker_net::Inbound;
use corriere_broker_net::driver::Writer;
use corriere_core::SubscriptionId;
use corriere_core::provider::{AcceptorCommand, Command, Event};
use fe2o3_amqp_types::performatives::Flow;

use crate::connection::operation::Operation;
use crate::connection::session::{LinkKey, LinkRole};
use crate::connection::state::Connection;
use crate::error::{Condition, Result};
use crate::message;

/// The amount of unwritten output at which no further messages are encoded.
const MAX_DELIVERY_BACKLOG_BYTES: usize = 128 * 1024;
/// Each session holds a copy of the message that it is writing. While these copies exceed this
/// total size, the connection starts no further large message.
const MAX_PARTLY_WRITTEN_BYTES: usize = 16 * 1024 * 1024;

impl Connection {
    pub(in crate::connection) fn on_flow(&mut self, channel: u16, flow: &Flow) -> Result<()> {
        let session = self.sessions.get(channel)?;
        session.update_window(flow);
        for id in take(&mut session.blocked) {
            self.schedule(id);
        }

        let key = flow.handle.as_ref().map(|handle| LinkKey {
            channel,
            handle: handle.0,
        });
        let role = key
            .map(|key| self.sessions.link(key))
            .transpose()?
            .map(|link| link.role);
        match key.zip(role) {
            Some((key, LinkRole::Consumer(_)))
                if flow
                    .properties
                    .iter()
                    .flatten()
                    .any(|(name, _)| name.0 == "txn-id") =>
            {
                return self.fail_link(
                    key,
                    Condition::NOT_IMPLEMENTED.error("transactional acquisition is not supported"),
                );
            }
            Some((_, LinkRole::Consumer(id))) => {
                self.schedule(id)
                    .into_iter()
                    .for_each(|consumer| consumer.update_credit(flow));
            }
            Some((key, LinkRole::Unsubscriber)) if flow.link_credit > Some(0) => {
                let reason = "a link without a source cannot receive; specify the topic to resume a subscription";
                return self.fail_link(key, Condition::NOT_IMPLEMENTED.error(reason));
            }
            _ => {}
        }

        if flow.echo {
            self.echo_flow(channel, role)
        } else {
            Ok(())
        }
    }

    fn echo_flow(&mut self, channel: u16, role: Option<LinkRole>) -> Result<()> {
        let session = self.sessions.get(channel)?;
        let flow = match role {
            Some(LinkRole::Producer(id)) => self
                .producers
                .get(&id)
                .map(|producer| producer.flow(session)),
            Some(LinkRole::Consumer(id)) => self
                .consumers
                .get(&id)
                .map(|consumer| consumer.flow(session)),
            _ => None,
        };
        self.output
            .performative(channel, &flow.unwrap_or_else(|| session.flow()))
    }

    pub(in crate::connection) fn handle_inbound(&mut self, inbound: Inbound) -> Result<()> {
        match inbound {
            Inbound::Dispatch(batch) => {
                // The provider has already requeued the messages of a consumer that was detached.
                for dispatch in batch {
                    if let Some(consumer) = self.schedule(dispatch.subscription) {
                        consumer.push(dispatch);
                    }
                }
            }
            Inbound::Event(Event::ConnectionLost { error }) => {
                return Err(Condition::CONNECTION_FORCED.error(error));
            }
            Inbound::Event(Event::SubscriptionEnded {
                subscription,
                error,
            }) => {
                if let Some(consumer) = self.consumers.get(&subscription) {
                    self.fail_link(consumer.link, error.into())?;
                }
            }
            Inbound::Event(_) => {}
        }
        Ok(())
    }

    /// Handles the deliveries and events that the provider has already queued, without waiting for
    /// more.
    pub(super) fn receive_inbound(&mut self) -> Result<()> {
        while let Ok(inbound) = self.inbound.try_recv() {
            self.handle_inbound(inbound)?;
        }
        Ok(())
    }

    /// Writes messages for each consumer in the `scheduled` queue in turn, until the queue is empty
    /// or the output buffer is full.
    pub(in crate::connection) fn write_deliveries(&mut self, writer: &mut Writer) -> Result<()> {
        self.receive_inbound()?;
        while self.output.backlog() < MAX_DELIVERY_BACKLOG_BYTES
            && let Some(id) = self.next_consumer(writer)
        {
            self.write_messages(id, writer)?;
            self.request_messages(id)?;
        }
        Ok(())
    }

    fn next_consumer(&mut self, writer: &Writer) -> Option<SubscriptionId> {
        let has_memory = || {
            !writer.is_waiting_for_memory()
                && self.sessions.partly_written_bytes() <= MAX_PARTLY_WRITTEN_BYTES
        };
        self.waiting_for_memory
            .pop_front_if(|_| has_memory())
            .or_else(|| self.scheduled.pop_front())
    }

    fn write_messages(&mut self, id: SubscriptionId, writer: &mut Writer) -> Result<()> {
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return Ok(());
        };
        let (link, now, mut last_written) = (consumer.link, self.upstream.now(), None);
        let mut may_start_large =
            consumer.is_next_large() && !self.sessions.get(link.channel)?.is_writing();
        if may_start_large
            && (self.sessions.partly_written_bytes() > MAX_PARTLY_WRITTEN_BYTES
                || writer.is_waiting_for_memory()
                || !writer.try_reserve(consumer.next_size()))
        {
            self.waiting_for_memory.push_back(id);
            return Ok(());
        }

        consumer.is_scheduled = false;
        let is_presettled = consumer.is_presettled;
        let session = self.sessions.get(link.channel)?;
        while session.is_writing() || consumer.can_send() {
            if session.is_window_closed() {
                session.blocked.insert(id);
                break;
            }
            // The memory check above covers one large message, so reschedule the consumer before
            // another.
            let needs_memory_check =
                !session.is_writing() && consumer.is_next_large() && !take(&mut may_start_large);
            if needs_memory_check || self.output.backlog() >= MAX_DELIVERY_BACKLOG_BYTES {
                self.schedule(id);
                break;
            }
            if !session.is_writing()
                && let Some(dispatch) = consumer.pop()
            {
                let payload = session.payload_buffer();
                message::encode(
                    payload,
                    &dispatch.message,
                    dispatch.delivery_count,
                    now,
                    self.has_users,
                );
                let (size, limit) = (payload.len() as u64, consumer.max_message_bytes);
                if size > limit {
                    let reason = format!(
                        "message of {size} bytes exceeds the receiver's max-message-size of {limit}"
                    );
                    return self.fail_link(link, Condition::MESSAGE_SIZE_EXCEEDED.error(reason));
                }
                session.start_delivery(link, id, dispatch.number, is_presettled);
                last_written = Some(dispatch.number);
            }
            if let Some(delivery) = session.write_frame(&mut self.output)
                && delivery.is_settled
            {
                self.acks
                    .add(&self.upstream, delivery.subscription, delivery.number, None);
            }
        }

        if is_presettled {
            // At-most-once delivery requires the broker to remove the messages before they reach
            // the socket.
            self.acks.flush(&self.upstream);
        }

        if let Some(number) = last_written {
            let written = AcceptorCommand::MarkWritten {
                subscription: id,
                number,
            };
            self.upstream.submit_oneway(Command::Acceptor(written));
        }
        Ok(())
    }

    fn request_messages(&mut self, subscription: SubscriptionId) -> Result<()> {
        let Some(consumer) = self.consumers.get_mut(&subscription) else {
            return Ok(());
        };
        while let Some(dispatch) = consumer.pop_excess() {
            let requeue = AcceptorCommand::Requeue {
                subscription,
                number: dispatch.number,
                failure: None,
            };
            self.upstream.submit_oneway(Command::Acceptor(requeue));
        }

        if let Some(flow) = consumer.finish_drain(self.sessions.get(consumer.link.channel)?) {
            self.output.performative(consumer.link.channel, &flow)?;
        }
        let request = consumer.request_credit();
        if request.grant > 0 {
            self.upstream.submit_oneway(Command::GrantCredit {
                subscription,
                credit: request.grant,
            });
        }

        if request.drain {
            self.track(
                Operation::Drain(subscription),
                self.upstream.submit(Command::Drain { subscription }),
            )?;
        }
        Ok(())
    }
}
