//! Harness helpers for client commands and admin requests.

use std::sync::Arc;

use corriere_broker::OperationCounts as Managed;
use corriere_broker::machine::{
    AdminAction, AdminRequest, ConnectionKey, Input, MessageOperation, RequestId,
};
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::provider::{
    Ack, AckKind, AcknowledgeMode, Cause, Command, Confirmation, Credit, Cursor, Dispatch,
    SendMessage, Subscribe, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{
    ConnectionId, Destination, DestinationKind, Message, ProducerId, RedeliveryPolicy, SessionId,
    SubscriptionId, TransactionId,
};

use super::{Consumer, Harness, Outcome};
use crate::messages::temporary;

pub(crate) fn window(prefetch: u32) -> Credit {
    Credit::Window {
        prefetch,
        extension: None,
    }
}

pub(crate) fn failed() -> AckKind {
    AckKind::Redelivered {
        delay: None,
        cause: Cause::failure("E1"),
    }
}

pub(crate) fn poison() -> AckKind {
    AckKind::Poison {
        cause: Cause::failure("E1").with_listener(Some("on_order".into())),
    }
}

impl Harness {
    /// Submits an admin request that selects messages by applying `filter` to their sequence
    /// numbers. The result is stored in `admin_results`.
    pub(crate) fn submit_admin(
        &mut self,
        queue: &Destination,
        action: AdminAction,
        filter: impl Fn(u64) -> bool,
    ) -> RequestId {
        let cursor = self
            .machine
            .browse_cursor(&queue.clone().into())
            .expect("queue exists");
        let browsed = self
            .machine
            .browse(&queue.clone().into(), cursor, usize::MAX)
            .map_or_default(|(browsed, _)| browsed);
        let messages = browsed.into_iter().filter_map(|browsed| {
            let message = browsed
                .body
                .or_else(|| self.stored_message(browsed.location.stored()))?;
            let sequence = message.headers().message_id.as_ref()?.sequence;
            filter(sequence).then_some((browsed.location, message))
        });
        let request = AdminRequest::Apply(MessageOperation {
            source: queue.clone().into(),
            action,
            messages: messages.collect(),
        });
        self.last_request_id += 1;
        let request_id = RequestId(self.last_request_id);
        self.step(Input::Admin {
            request_id,
            request,
        });
        request_id
    }

    /// Runs an admin request on the messages whose sequence number matches `filter`, and returns
    /// its result. Panics unless the request completes immediately.
    #[track_caller]
    pub(crate) fn run_admin(
        &mut self,
        queue: &Destination,
        action: AdminAction,
        filter: impl Fn(u64) -> bool,
    ) -> Managed {
        let request_id = self.submit_admin(queue, action, filter);
        let (response_id, outcome) = self
            .admin_results
            .pop()
            .expect("admin request completes immediately");
        assert_eq!(response_id, request_id);

        let outcome = outcome.unwrap();
        let Managed {
            matched,
            done,
            skipped,
            without_destination,
            rejected_full,
            ..
        } = outcome;
        assert_eq!(
            matched,
            done + skipped + without_destination + rejected_full,
            "{outcome:?}"
        );
        outcome
    }

    /// Submits a command and returns its response. Panics unless the broker responds immediately.
    pub(crate) fn call(&mut self, connection: ConnectionKey, command: Command) -> Outcome {
        let request_id = self.submit(connection, command);
        self.outcomes
            .remove(&request_id)
            .expect("command completes immediately")
    }

    #[track_caller]
    pub(crate) fn call_ok(&mut self, connection: ConnectionKey, command: Command) {
        assert_eq!(self.call(connection, command), Ok(Confirmation::Done));
    }

    /// Opens a connection, then creates a session and a producer, each with id 1.
    pub(crate) fn connect(&mut self) -> ConnectionKey {
        self.connect_as(None)
    }

    /// Opens a connection with the given client id, then creates a session and a producer, each
    /// with id 1.
    pub(crate) fn connect_as(&mut self, client_id: Option<&str>) -> ConnectionKey {
        self.last_connection += 1;
        let connection = ConnectionKey(self.last_connection);
        let identity = ConnectionId::from_peer(&format!("ID:connection-{}", self.last_connection));
        self.step(Input::Connect {
            connection,
            identity,
            client_id: client_id.map(Into::into),
            peer: None,
        });
        self.call_ok(
            connection,
            Command::OpenSession {
                session: SessionId(1),
                mode: AcknowledgeMode::Client,
            },
        );
        let producer = Command::OpenProducer {
            producer: ProducerId(1),
            session: SessionId(1),
            identity: "ID:test".into(),
            destination: None,
        };
        self.call_ok(connection, producer);
        connection
    }

    /// Opens a new session.
    pub(crate) fn session(&mut self, connection: ConnectionKey) -> SessionId {
        self.last_number += 1;
        let session = SessionId(100 + self.last_number);
        self.call_ok(
            connection,
            Command::OpenSession {
                session,
                mode: AcknowledgeMode::Client,
            },
        );
        session
    }

    /// Opens a consumer in a new session, with the broker's redelivery policy.
    pub(crate) fn consumer(
        &mut self,
        connection: ConnectionKey,
        destination: &Destination,
        credit: Credit,
    ) -> Consumer {
        self.consumer_with(connection, destination, credit, None)
    }

    pub(crate) fn consumer_with(
        &mut self,
        connection: ConnectionKey,
        destination: &Destination,
        credit: Credit,
        redelivery: Option<RedeliveryPolicy>,
    ) -> Consumer {
        self.custom_consumer(connection, destination, credit, |it| {
            it.redelivery = redelivery.map(Into::into);
        })
    }

    pub(crate) fn custom_consumer(
        &mut self,
        connection: ConnectionKey,
        destination: &Destination,
        credit: Credit,
        customize: impl FnOnce(&mut Subscribe),
    ) -> Consumer {
        let session = self.session(connection);
        self.last_number += 1;
        let subscription = SubscriptionId(self.last_number);
        let mut subscribe = subscribe(session, subscription, destination, credit);
        customize(&mut subscribe);
        // The request stays pending if bodies must be paged in first.
        let request_id = self.submit(connection, Command::OpenSubscription(Box::new(subscribe)));
        assert!(
            self.outcome(request_id)
                .is_none_or(|outcome| *outcome == Ok(Confirmation::Done))
        );
        Consumer {
            connection,
            session,
            subscription,
        }
    }

    /// Opens a queue browser in session 1. The browser starts with no credit.
    #[track_caller]
    pub(crate) fn browser(
        &mut self,
        connection: ConnectionKey,
        destination: &Destination,
    ) -> Consumer {
        self.last_number += 1;
        let (session, subscription) = (SessionId(1), SubscriptionId(self.last_number));
        let browser = Consumer {
            connection,
            session,
            subscription,
        };
        self.browsers.push(browser);
        let destination = destination.clone();
        self.call_ok(
            connection,
            Command::Browse {
                subscription,
                session,
                destination,
                selector: None,
            },
        );
        browser
    }

    #[track_caller]
    pub(crate) fn grant(&mut self, consumer: Consumer, credit: u32) {
        let subscription = consumer.subscription;
        self.call_ok(
            consumer.connection,
            Command::GrantCredit {
                subscription,
                credit,
            },
        );
    }

    pub(crate) fn browse_finished(&self, browser: Consumer) -> bool {
        self.browse_ends.iter().any(|(ended, _)| *ended == browser)
    }

    /// Creates a temporary queue owned by `connection`.
    #[track_caller]
    pub(crate) fn temporary_queue(&mut self, connection: ConnectionKey) -> Destination {
        self.last_number += 1;
        let destination = temporary(DestinationKind::Queue, connection, self.last_number);
        let created = self.call(
            connection,
            Command::CreateTemporary {
                destination: destination.clone(),
            },
        );
        assert_eq!(created, Ok(Confirmation::Created(destination.clone())));
        destination
    }

    pub(crate) fn send(&mut self, connection: ConnectionKey, message: Message) -> RequestId {
        self.submit(connection, send(message, None))
    }

    pub(crate) fn send_in(
        &mut self,
        connection: ConnectionKey,
        transaction: u64,
        message: Message,
    ) -> RequestId {
        self.submit(
            connection,
            send(message, Some(TransactionId::Local(transaction))),
        )
    }

    /// Returns the messages dispatched to `consumer` since the last call.
    pub(crate) fn received(&mut self, consumer: Consumer) -> Vec<Dispatch> {
        self.inboxes
            .remove(&(consumer.connection, consumer.subscription))
            .unwrap_or_default()
    }

    #[track_caller]
    pub(crate) fn ack(&mut self, consumer: Consumer, first: u64, last: u64, kind: AckKind) {
        self.call_ok(
            consumer.connection,
            acknowledge(consumer, first, last, kind, None),
        );
    }

    #[track_caller]
    pub(crate) fn ack_in(&mut self, consumer: Consumer, transaction: u64, first: u64, last: u64) {
        let transaction = Some(TransactionId::Local(transaction));
        self.call_ok(
            consumer.connection,
            acknowledge(consumer, first, last, AckKind::Standard, transaction),
        );
    }

    #[track_caller]
    pub(crate) fn begin(&mut self, connection: ConnectionKey, transaction: u64) {
        self.call_ok(
            connection,
            Command::Begin {
                transaction: TransactionId::Local(transaction),
            },
        );
    }

    pub(crate) fn commit(&mut self, connection: ConnectionKey, transaction: u64) -> RequestId {
        let transaction = TransactionId::Local(transaction);
        self.submit(
            connection,
            Command::Commit {
                transaction,
                one_phase: true,
            },
        )
    }

    #[track_caller]
    pub(crate) fn roll_back(&mut self, connection: ConnectionKey, transaction: u64) {
        let transaction = TransactionId::Local(transaction);
        self.call_ok(
            connection,
            Command::Rollback {
                transaction,
                cause: None,
            },
        );
    }

    #[track_caller]
    pub(crate) fn close(&mut self, consumer: Consumer, last_delivered: u64) {
        let subscription = consumer.subscription;
        self.call_ok(
            consumer.connection,
            Command::CloseSubscription {
                subscription,
                last_delivered,
            },
        );
    }

    #[track_caller]
    pub(crate) fn close_session(&mut self, consumer: Consumer) {
        self.call_ok(
            consumer.connection,
            Command::CloseSession {
                session: consumer.session,
            },
        );
    }

    #[track_caller]
    pub(crate) fn mark_delivered(&mut self, consumer: Consumer, number: u64) {
        let subscription = consumer.subscription;
        self.call_ok(
            consumer.connection,
            Command::MarkDelivered {
                subscription,
                number,
            },
        );
    }
}

pub(crate) fn subscribe(
    session: SessionId,
    subscription: SubscriptionId,
    destination: &Destination,
    credit: Credit,
) -> Subscribe {
    Subscribe {
        subscription,
        session,
        destination: destination.clone(),
        credit,
        selector: None,
        is_exclusive: false,
        priority: 0,
        no_local: false,
        is_default_credit: false,
        kind: SubscriptionKind::Unnamed,
        is_retroactive: false,
        redelivery: None,
        cursor: Cursor::default(),
        options: SubscriptionOptions::default(),
    }
}

pub(crate) fn send(message: Message, transaction: Option<TransactionId>) -> Command {
    Command::Send(SendMessage {
        producer: ProducerId(1),
        message: Arc::new(message),
        transaction,
        timeout: None,
    })
}

pub(crate) fn acknowledge(
    consumer: Consumer,
    first: u64,
    last: u64,
    kind: AckKind,
    transaction: Option<TransactionId>,
) -> Command {
    Command::Acknowledge(Ack {
        subscription: consumer.subscription,
        first,
        last,
        kind,
        transaction,
    })
}
