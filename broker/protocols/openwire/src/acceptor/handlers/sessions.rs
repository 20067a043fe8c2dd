//! Opens and closes sessions and producers, and handles a client's request to close the connection.

use corriere_activemq::structures as wire;
use corriere_core::provider::{AcceptorCommand, AcknowledgeMode, Cause, Command};
use corriere_core::{ProducerId, SessionId, SubscriptionId};

use super::{PendingAction, Rejection, Responder};
use crate::acceptor::connection::{Connection, Producer};
use crate::acceptor::unacked::LAST_DELIVERED_UNKNOWN;

impl Connection {
    /// Opens a session in client-acknowledge mode, because OpenWire clients implement the ack modes
    /// themselves.
    pub(crate) fn open_session(
        &mut self,
        id: &wire::SessionId,
        responder: Responder,
    ) -> Result<(), Rejection> {
        self.check_owner(&id.connection_id, "the session")?;
        if self.sessions.contains_key(&id.value) {
            self.respond_ok(responder);
            return Ok(());
        }
        let session = SessionId(self.next_number());
        self.sessions.insert(id.value, session);
        self.submit(
            Command::OpenSession {
                session,
                mode: AcknowledgeMode::Client,
            },
            PendingAction::SessionOpened {
                number: id.value,
                session,
                responder,
            },
        )
    }

    /// Maps the session number chosen by the client to the provider's `SessionId`.
    pub(crate) fn session(&self, number: i64) -> Result<SessionId, Rejection> {
        self.sessions.get(&number).copied().ok_or_else(|| {
            Rejection::illegal_state(format_args!(
                "unknown session {number}: send SessionInfo first"
            ))
        })
    }

    pub(crate) fn open_producer(
        &mut self,
        info: &wire::ProducerInfo,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let id = &info.producer_id;
        self.check_owner(&id.connection_id, "the producer")?;
        let key = (id.session_id, id.value);
        if self.producers.contains_key(&key) {
            self.respond_ok(responder);
            return Ok(());
        }

        let session = self.session(id.session_id)?;
        let destination = info
            .destination
            .as_ref()
            .map(wire::Destination::to_core)
            .transpose()?;
        let producer = ProducerId(self.next_number());
        let open = Command::OpenProducer {
            producer,
            session,
            identity: id.to_string().into(),
            destination,
        };
        self.producers.insert(
            key,
            Producer {
                number: producer,
                has_window: info.window_size > 0,
            },
        );
        let receipt = self.provider()?.submit(open);
        self.track_receipt(receipt, PendingAction::ProducerOpened { key, responder });
        Ok(())
    }

    /// Responds to `ProducerInfo`. Removes the producer if it could not be opened.
    pub(crate) fn on_producer_opened(
        &mut self,
        key: (i64, i64),
        responder: Responder,
        outcome: Result<(), impl Into<Rejection>>,
    ) {
        if outcome.is_err() {
            self.producers.remove(&key);
        }
        self.respond(responder, outcome);
    }

    pub(crate) fn close_producer(
        &mut self,
        id: &wire::ProducerId,
        responder: Responder,
    ) -> Result<(), Rejection> {
        self.check_owner(&id.connection_id, "the producer")?;
        let Some(producer) = self.producers.remove(&(id.session_id, id.value)) else {
            return Err(Rejection::illegal_state(format_args!(
                "unknown producer {id}"
            )));
        };
        self.submit(
            Command::CloseProducer {
                producer: producer.number,
            },
            PendingAction::Respond(responder),
        )
    }

    /// Closes a session with its producers and consumers. `last` is the broker sequence id of the
    /// last message that the session delivered to the application.
    pub(crate) fn close_session(
        &mut self,
        id: &wire::SessionId,
        last: i64,
        responder: Responder,
    ) -> Result<(), Rejection> {
        self.check_owner(&id.connection_id, "the session")?;
        let Some(session) = self.sessions.remove(&id.value) else {
            return Err(Rejection::illegal_state(format_args!(
                "unknown session {id}"
            )));
        };

        self.producers
            .retain(|(session_number, _), _| *session_number != id.value);
        let mut closed = Vec::new();
        self.consumers.retain(|(session_number, _), subscription| {
            let keep = *session_number != id.value;
            if !keep {
                closed.push(*subscription);
            }
            keep
        });
        self.deliveries
            .lock()
            .advisory_consumers
            .retain(|consumer| consumer.session_id != id.value);
        self.close_consumers(&closed, last)?;
        self.submit(
            Command::CloseSession { session },
            PendingAction::Respond(responder),
        )
    }

    /// Handles a client's request to close the connection. All further commands except
    /// `ShutdownInfo` are rejected. As in ActiveMQ, the close is deferred until any sends blocked
    /// by flow control have completed.
    ///
    /// `last` is the broker sequence id of the last message that reached the application.
    pub(crate) fn close_connection(
        &mut self,
        id: &wire::ConnectionId,
        last: i64,
        responder: Responder,
    ) -> Result<(), Rejection> {
        self.check_owner(&id.value, "the object to remove")?;
        self.close_all(last)?;
        self.pending_close = Some(responder);
        if self.close_blockers == 0 {
            self.finish_closing();
        }
        Ok(())
    }

    /// Closes the connection's consumers, sessions and transactions, and rejects further commands.
    /// `last` is the broker sequence id of the last message that reached the application.
    pub(crate) fn close_all(&mut self, last: i64) -> Result<(), Rejection> {
        let consumers: Vec<_> = self
            .consumers
            .drain()
            .map(|(_, subscription)| subscription)
            .collect();
        self.returned += self.close_consumers(&consumers, last)?;
        self.deliveries.lock().advisory_consumers.stop();
        let provider = self.provider()?;

        // If no sends are blocked, the provider connection closes immediately, which also ends its
        // transactions and sessions.
        if self.close_blockers > 0 {
            for transaction in self.transactions.active() {
                provider.submit_oneway(Command::Rollback {
                    transaction,
                    cause: None,
                });
            }
            for session in self.sessions.values() {
                provider.submit_oneway(Command::CloseSession { session: *session });
            }
        }
        self.is_closed = true;
        Ok(())
    }

    /// Closes the provider connection if the client has a close request pending. Called once no
    /// sends or commits are outstanding.
    pub(crate) fn finish_closing(&mut self) {
        let Some(upstream) = &self.upstream else {
            return;
        };
        if let Some(responder) = self.pending_close.take() {
            let receipt = upstream.provider.submit(Command::Close);
            self.track_receipt(receipt, PendingAction::Closed(responder));
        }
    }

    /// Closes the consumers of a closing session and returns the number of messages that will be
    /// requeued.
    ///
    /// `last` is the broker sequence id of the last message that reached the application. It is
    /// ignored for Corriere clients, because they have already reported each such message.
    fn close_consumers(
        &mut self,
        consumers: &[SubscriptionId],
        last: i64,
    ) -> Result<u64, Rejection> {
        let provider = self.provider()?;
        let mut returned = 0;
        for subscription in consumers {
            self.pull_timers.set(*subscription, None);
            let Some(consumer) = self.deliveries.lock().consumers.remove(subscription) else {
                continue;
            };
            if !self.dialect.reports_deliveries() {
                let unacked = &consumer.unacked;
                let delivered = match last {
                    LAST_DELIVERED_UNKNOWN => unacked.oldest(),
                    // As in ActiveMQ, all of a durable subscriber's messages up to `last` count as
                    // delivered.
                    last if consumer.is_durable => unacked.up_to(last),
                    // `last` applies only to the consumer that received the message with that
                    // sequence id.
                    last => unacked.find_by_sequence(last),
                };
                let last_delivered = delivered.unwrap_or(0).max(unacked.last_delivered());
                if unacked.find_by_sequence(last).is_none()
                    && let Some(flag) = unacked.flag_up_to(*subscription, last)
                {
                    provider.submit_oneway(flag);
                }
                let subscription = *subscription;
                provider.submit_oneway(if consumer.is_browser {
                    Command::CloseSubscription {
                        subscription,
                        last_delivered,
                    }
                } else {
                    let cause = Cause::failure(
                        "the session was closed before the message was acknowledged",
                    );
                    Command::Acceptor(AcceptorCommand::AbortSubscription {
                        subscription,
                        last_delivered,
                        cause,
                    })
                });
            }
            returned += self.transactions.requeued_count(*subscription, consumer);
        }
        Ok(returned)
    }
}
