//! State and event loop of one client connection.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use corriere_activemq::dialect::Dialect;
use corriere_activemq::link::{CommandReader, CommandWriter, LinkError, handshake};
use corriere_activemq::{Structure, structures as wire};
use corriere_broker_net::driver::{
    self, Cost, Demand, Driver, Event, Outcome, Output, Pending, SMALL_FRAME_BYTES,
};
use corriere_broker_net::{Client, Registration, Stream, shutdown_requested};
use corriere_core::collections::{LookupMap, LookupSet};
use corriere_core::provider::{
    AcceptorCommand, Ack, Command, Confirmation, ProviderConnection, ProviderError, Receipt,
};
use corriere_core::{DiscardReason, ProducerId, SessionId, SubscriptionId};
use futures_util::FutureExt;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::close_reason::CloseReason;
use super::cluster::ClusterUpdates;
use super::confirmations::{PendingAction, Responder};
use super::deliveries::{ConnectionEvent, Deliveries};
use super::exceptions::Rejection;
use super::inflating::InflatingSend;
use super::lost_sends::LostSends;
use super::pulls::PullTimers;
use super::reject::reject_handshake;
use super::shared::Shared;
use super::suspended::ResumeTimer;
use super::transactions::Transactions;
use super::writer::WriteLoop;

/// The maximum number of commands that the event loop takes from the read buffer before it checks
/// whether the provider has completed earlier commands.
const MAX_COMMAND_BATCH: usize = 64;

/// A producer opened by the client.
#[derive(Debug)]
pub(super) struct Producer {
    pub(super) number: ProducerId,
    /// Whether the producer uses a flow control window and so expects `ProducerAck`s.
    pub(super) has_window: bool,
}

/// The provider connection that backs a client connection. Created when the client's
/// `ConnectionInfo` command is accepted.
#[derive(Debug)]
pub(super) struct Upstream {
    /// The connection to the provider. Declared first so that it is dropped before `_registration`
    /// releases the connection id.
    pub(super) provider: Arc<dyn ProviderConnection>,
    pub(super) id: Arc<str>,
    _registration: Registration,
}

impl Upstream {
    pub(super) fn new(
        provider: Arc<dyn ProviderConnection>,
        id: Arc<str>,
        registration: Registration,
    ) -> Self {
        Self {
            provider,
            id,
            _registration: registration,
        }
    }
}

/// A client connection that has completed wire format negotiation.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) shared: Arc<Shared>,
    pub(super) peer: SocketAddr,
    pub(super) dialect: Dialect,
    pub(super) deliveries: Arc<Deliveries>,
    pub(super) upstream: Option<Upstream>,
    /// The JMS client id, if the client set one.
    pub(super) client_id: Option<Arc<str>>,
    /// Whether the connection is closed at the protocol level. The socket may still be open.
    pub(super) is_closed: bool,
    pub(super) sessions: LookupMap<i64, SessionId>,
    /// The open producers, keyed by the client's session number and producer number.
    pub(super) producers: LookupMap<(i64, i64), Producer>,
    /// Maps the client's `(session number, consumer number)` to a subscription id. If the provider
    /// closes a consumer, the entry remains until the client closes or reopens that consumer.
    /// Per-consumer state is in [`Deliveries`].
    pub(super) consumers: HashMap<(i64, i64), SubscriptionId>,
    pub(super) transactions: Transactions,
    pub(super) resume_timer: ResumeTimer,
    pub(super) cluster_updates: ClusterUpdates,
    pub(super) pull_timers: PullTimers,
    /// The frame size limit in bytes, which also limits the decoded size of a message.
    pub(super) maximum_frame_size: usize,
    pub(super) client: Arc<Client>,
    pub(super) driver: Driver<PendingAction>,
    /// The encoded size of the command that is being handled, or zero between commands.
    pub(super) frame_bytes: usize,
    pub(super) inflating: Option<Box<InflatingSend>>,
    /// See [`Connection::flush_acks`].
    pub(super) merged_ack: Option<Ack>,
    /// Number of pending commands for which [`PendingAction::delays_close`] is true.
    pub(super) close_blockers: usize,
    /// A close request that is deferred until pending sends and commits complete.
    pub(super) pending_close: Option<Responder>,
    /// Whether the write side of the connection is closed, so that responses can no longer be sent.
    pub(super) is_output_closed: bool,
    pub(super) lost_sends: LostSends,
    /// The number of unacknowledged messages that were returned to the provider when the connection
    /// closed.
    pub(super) returned: u64,
    /// The command types for which a rejection has been logged, so that each type causes at most
    /// one warning.
    pub(super) logged_rejections: LookupSet<&'static str>,
    last_number: u64,
}

/// Serves a client until it disconnects or the acceptor stops.
pub(super) async fn serve(shared: Arc<Shared>, stream: Stream, client: Arc<Client>) {
    let (peer, mut stopping) = (client.address(), client.stopping());
    // Best effort: this affects only latency.
    let _ = stream.set_nodelay(shared.wire_options.tcp_no_delay);
    let cluster_updates = ClusterUpdates::new(client.is_tls());
    let (read, write) = stream.into_split();
    let mut reader = CommandReader::new(read, wire::WireFormatInfo::MAXIMUM_FRAME_SIZE);
    let mut writer = CommandWriter::new(write);
    let handshake_result = tokio::select! {
        handshake_result = handshake(&mut reader, &mut writer, &shared.wire_options) => handshake_result,
        () = shutdown_requested(&mut stopping) => return,
    };
    let negotiated = match handshake_result {
        Ok(negotiated) => negotiated,
        Err(error) => {
            return Box::pin(reject_handshake(&shared, reader, writer, peer, &error)).await;
        }
    };
    tracing::debug!(%peer, version = %negotiated.format.version, "OpenWire format negotiated");
    let (sender, events) = unbounded_channel();
    reader.set_max_frame_size(SMALL_FRAME_BYTES);
    let deliveries = Arc::new(Deliveries::new(
        sender,
        shared.options.max_pulled_messages,
        shared.temporaries.clone(),
    ));
    let dialect = Dialect::of(&negotiated.properties);
    deliveries.send_notification(shared.broker_info());
    let write_loop = WriteLoop {
        shared: Arc::clone(&shared),
        deliveries: Arc::clone(&deliveries),
        dialect,
        keep_alive: negotiated
            .maximum_inactivity
            .map(|inactivity| inactivity / 3),
    };
    let mut writer_task = JoinSet::new();
    writer_task.spawn(write_loop.run(writer));
    let driver = Driver::new(
        Pending::any_order(),
        shared.options.network.limits(),
        shared.provider.clock(),
    );
    let mut connection = Connection {
        shared,
        peer,
        dialect,
        deliveries,
        upstream: None,
        client_id: None,
        is_closed: false,
        sessions: LookupMap::new(),
        producers: LookupMap::new(),
        consumers: HashMap::new(),
        transactions: Transactions::default(),
        cluster_updates,
        pull_timers: PullTimers::default(),
        maximum_frame_size: negotiated.format.maximum_frame_size,
        client,
        driver,
        frame_bytes: 0,
        inflating: None,
        merged_ack: None,
        close_blockers: 0,
        pending_close: None,
        is_output_closed: false,
        lost_sends: LostSends::default(),
        returned: 0,
        logged_rejections: LookupSet::new(),
        resume_timer: ResumeTimer::default(),
        last_number: 0,
    };
    let close_reason = connection
        .run(&mut reader, events, &mut writer_task, &mut stopping)
        .await;
    // The box keeps the large shutdown state out of the task of an idle connection.
    Box::pin(connection.shut_down(close_reason, reader, writer_task, stopping)).await;
}

impl Shared {
    /// Builds the `BrokerInfo` that is sent after the handshake.
    fn broker_info(&self) -> wire::BrokerInfo {
        wire::BrokerInfo {
            broker_id: Some(self.advisory_publisher.broker_id.clone()),
            broker_url: Some(Arc::clone(&self.advisory_publisher.broker_url)),
            broker_name: Some(Arc::clone(&self.advisory_publisher.broker_name)),
            ..wire::BrokerInfo::default()
        }
    }
}

impl Connection {
    async fn run(
        &mut self,
        reader: &mut CommandReader,
        mut events: UnboundedReceiver<ConnectionEvent>,
        writer: &mut JoinSet<Result<(), LinkError>>,
        stopping: &mut watch::Receiver<bool>,
    ) -> CloseReason {
        let eviction = self.client.eviction();
        // These stay registered. All connections share the shutdown signal, and would contend for
        // it in every round.
        let mut stopped = pin!(shutdown_requested(stopping));
        let mut evicted = pin!(eviction.notified());
        loop {
            let (demand, backlog) = (self.demand(reader), self.deliveries.write_backlog.bytes());
            let depends_on_backlog = self.driver.depends_on_queue(backlog);
            let has_unacked = || self.deliveries.has_unacked();
            let step = tokio::select! {
                biased;
                () = &mut stopped => Err(CloseReason::Stopping),
                () = &mut evicted => Err(CloseReason::Evicted),
                Some(event) = events.recv() => self.handle_event(event),
                Some(written) = writer.join_next(), if !writer.is_empty() => Err(CloseReason::from_writer_result(written)),
                Some(subscription) = self.pull_timers.next(), if !self.pull_timers.is_empty() => {
                    self.on_pull_timeout(subscription);
                    Ok(())
                }
                () = self.resume_timer.expired() => self.check_resumed(),
                control = self.cluster_updates.next() => {
                    self.deliveries.send_notification(control);
                    Ok(())
                }
                event = self.driver.next(&mut reader.socket, demand, Output::Queued(backlog), has_unacked) => {
                    self.on_driver_event(event, reader, |_| true).await
                }
                () = self.deliveries.write_backlog.changed(), if depends_on_backlog => Ok(()),
            };
            if let Err(close_reason) = step {
                return close_reason;
            }
            if self.is_output_closed {
                return CloseReason::ProviderLost;
            }
        }
    }

    fn check_resumed(&self) -> Result<(), CloseReason> {
        if self
            .deliveries
            .lock()
            .consumers
            .values()
            .any(|consumer| consumer.may_be_suspended)
        {
            return Err(CloseReason::ConsumersSuspended);
        }
        Ok(())
    }

    pub(super) fn demand(&self, reader: &mut CommandReader) -> Demand {
        match &self.inflating {
            Some(send) => Demand::Memory(send.needed_bytes()),
            None if reader.needs_input() => Demand::Input { assembled: 0 },
            None => Demand::Memory(0),
        }
    }

    /// Handles the result of [`Driver::next`]. Skips the commands that do not match `filter`.
    pub(super) async fn on_driver_event(
        &mut self,
        event: Result<Event<PendingAction>, driver::Error>,
        reader: &mut CommandReader,
        filter: fn(&Structure) -> bool,
    ) -> Result<(), CloseReason> {
        match event? {
            Event::Input => {}
            Event::Completed(action, outcome) => {
                self.on_completed(action, outcome);
                while let Some((action, outcome)) = self.driver.try_next_completed() {
                    self.on_completed(action, outcome);
                }
                return Ok(());
            }
            Event::Writable | Event::HeartbeatDue | Event::Idle => return Ok(()),
        }

        if let Some(send) = self.inflating.take() {
            self.continue_inflating(send);
            if self.inflating.is_some() {
                tokio::task::yield_now().await;
            }
            return Ok(());
        }

        let result = self.handle_buffered(reader, filter).await;
        self.flush_acks();
        result?;
        self.driver.pace().await;
        Ok(())
    }

    /// Handles a run of the commands that have been read already.
    async fn handle_buffered(
        &mut self,
        reader: &mut CommandReader,
        filter: fn(&Structure) -> bool,
    ) -> Result<(), CloseReason> {
        for _ in 0..MAX_COMMAND_BATCH {
            let Some(structure) = reader.next_buffered().map_err(CloseReason::ReadFailed)? else {
                break;
            };
            self.frame_bytes = reader.last_frame_bytes();
            if filter(&structure) {
                self.handle_command(structure).await?;
            }
            self.frame_bytes = 0;
            if self.upstream.is_some() {
                reader.set_max_frame_size(self.maximum_frame_size);
            }
            // Pacing may suspend the task, which must not hold back an ack.
            if self.merged_ack.is_none() {
                self.driver.pace().await;
            }
            if self.inflating.is_some()
                || !self
                    .driver
                    .may_continue(self.deliveries.write_backlog.bytes())
            {
                break;
            }
        }
        Ok(())
    }

    fn handle_event(&mut self, handle_event: ConnectionEvent) -> Result<(), CloseReason> {
        match handle_event {
            ConnectionEvent::ProviderLost(error) if error.ends_connection() => {
                Err(CloseReason::ProviderLost)
            }
            ConnectionEvent::ProviderLost(error) => Err(CloseReason::Rejected(error.into())),
            ConnectionEvent::CreditReady { subscription } => {
                self.forward_credit(subscription);
                Ok(())
            }
            ConnectionEvent::Written {
                subscription,
                number,
            } => {
                if let Ok(provider) = self.provider() {
                    let written = AcceptorCommand::MarkWritten {
                        subscription,
                        number,
                    };
                    provider.submit_oneway(Command::Acceptor(written));
                }
                Ok(())
            }
            ConnectionEvent::BranchCompleted {
                transaction,
                is_committed,
            } => {
                self.finish_transaction(&transaction, is_committed);
                Ok(())
            }
            ConnectionEvent::AdvisoryOverflow => {
                Err(CloseReason::Rejected(Rejection::illegal_state(
                    "client is not reading its temporary destination advisories",
                )))
            }
            ConnectionEvent::SlowConsumer(slow) => {
                self.on_slow_consumer(&slow);
                Ok(())
            }
            ConnectionEvent::Undeliverable {
                subscription,
                number,
                message_id,
                reason,
            } => {
                self.on_undeliverable(subscription, number, message_id.as_ref(), &reason);
                Ok(())
            }
        }
    }

    /// Returns the provider connection, or an error if the connection is not open.
    pub(super) fn provider(&self) -> Result<Arc<dyn ProviderConnection>, Rejection> {
        match &self.upstream {
            _ if self.is_closed => Err(Rejection::illegal_state("the connection is closed")),
            Some(upstream) => Ok(Arc::clone(&upstream.provider)),
            None => Err(Rejection::illegal_state(
                "not connected: ConnectionInfo must be the first command",
            )),
        }
    }

    /// Returns the client id for use in log messages, or `none` if the connection has no client id.
    pub(super) fn client_id(&self) -> &str {
        self.client_id.as_deref().unwrap_or("none")
    }

    /// Allocates an id that is unique within this connection.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Submits a command to the provider. `action` runs when the command completes.
    pub(super) fn submit(
        &mut self,
        command: Command,
        action: PendingAction,
    ) -> Result<(), Rejection> {
        let receipt = self.provider()?.submit(command);
        self.track_receipt(receipt, action);
        Ok(())
    }

    /// Schedules `action` to run when a previously submitted command completes.
    pub(super) fn track_receipt(&mut self, receipt: Receipt, action: PendingAction) {
        self.track_receipt_with_cost(
            receipt,
            action,
            Cost {
                bytes: self.frame_bytes,
                ..Cost::default()
            },
        );
    }

    pub(super) fn track_receipt_with_cost(
        &mut self,
        mut receipt: Receipt,
        action: PendingAction,
        cost: Cost,
    ) {
        // Most non-persistent sends complete at once. Earlier commands must get their responses
        // first.
        if matches!(
            action,
            PendingAction::Sent { .. } | PendingAction::SentWithoutBlocking(_)
        ) && !self.driver.has_pending()
            && let Some(outcome) = (&mut receipt).now_or_never()
        {
            return self.run_action(action, outcome);
        }
        self.close_blockers += usize::from(action.delays_close());
        self.driver.track(action, receipt, cost);
    }

    pub(super) fn on_completed(&mut self, action: PendingAction, outcome: Outcome) {
        self.close_blockers -= usize::from(action.delays_close());
        self.run_action(action, outcome);
        if self.close_blockers == 0 {
            self.finish_closing();
        }
    }

    fn run_action(&mut self, action: PendingAction, outcome: Outcome) {
        let (confirmation, outcome) = match outcome {
            Ok(confirmation) => (confirmation, Ok(())),
            Err(error) => (Confirmation::Done, Err(error)),
        };
        // See `CloseReason::ProviderLost`. A connection that the client has closed is lost on
        // purpose.
        match &outcome {
            Err(ProviderError::ConnectionLost) if self.is_closed => {}
            Err(error) if error.ends_connection() => self.close_output(),
            _ => {}
        }

        match action {
            PendingAction::Respond(responder) => self.respond(responder, outcome),
            PendingAction::SessionOpened {
                number,
                session,
                responder,
            } => {
                if outcome.is_err() && self.sessions.get(&number) == Some(&session) {
                    self.sessions.remove(&number);
                }
                self.respond(responder, outcome);
            }
            PendingAction::TransactionBegun {
                transaction,
                responder,
            } => {
                if outcome.is_err() {
                    self.finish_transaction(&transaction, false);
                }
                self.respond(responder, outcome);
            }
            PendingAction::ProducerOpened { key, responder } => {
                self.on_producer_opened(key, responder, outcome);
            }
            PendingAction::ConsumerOpened {
                subscription,
                consumer,
                destination,
                subscription_name,
                responder,
            } => {
                if let Err(error) = &outcome {
                    let (name, rejection) = (subscription_name.as_deref(), error.clone().into());
                    self.log_rejected_consumer(&consumer, &destination, name, &rejection);
                }
                self.on_consumer_opened(subscription, &consumer, responder, outcome);
            }
            PendingAction::WatchStarted {
                consumer,
                interest,
                responder,
            } => {
                self.on_watch_started(&consumer, interest, responder, outcome);
            }
            PendingAction::Sent {
                responder,
                producer_ack,
                send_info,
            } => {
                if let Err(error) = &outcome
                    && self.is_output_closed
                {
                    if !responder.is_required {
                        self.lost_sends.record(&send_info, error);
                    }
                    return;
                }
                if outcome.is_err() && !responder.is_required && send_info.transaction.is_none() {
                    DiscardReason::SendFailed.count(1);
                }
                if let Err(error) = &outcome
                    && !responder.is_required
                    && self.logged_rejections.insert("asynchronous send")
                {
                    let destination = send_info.destination.as_ref().map(tracing::field::display);
                    tracing::warn!(
                        peer = %self.peer, client_id = self.client_id(), destination, error = %corriere_core::text::Escaped(error),
                        "broker rejected an asynchronous send; the message was dropped (logged once \
                         per connection)"
                    );
                }
                if let Some(producer_ack) = producer_ack {
                    self.deliveries.send_response(*producer_ack);
                }
                self.respond(responder, outcome);
            }
            PendingAction::SentWithoutBlocking(destination) => {
                // The commit reports any other rejection.
                if let (Err(ProviderError::InvalidDestination { .. }), Some(destination)) =
                    (outcome, destination)
                    && destination.is_temporary()
                {
                    DiscardReason::TemporaryDeleted.record(destination, 1);
                }
            }
            PendingAction::TransactionEnded {
                transaction,
                is_commit,
                responder,
            } => {
                self.on_transaction_ended(&transaction, is_commit, responder, outcome);
            }
            PendingAction::Xa { joined, responder } => {
                self.on_xa_response(joined.as_ref(), responder, outcome.map(|()| confirmation));
            }
            PendingAction::SecondPhaseTried {
                transaction,
                responder,
            } => {
                self.on_second_phase_tried(transaction, responder, outcome.map(|()| confirmation));
            }
            PendingAction::SubscriptionsListed(responder) => {
                if let Confirmation::Subscriptions(subscriptions) = confirmation {
                    self.send_subscriptions(&subscriptions);
                }
                self.respond(responder, outcome);
            }
            PendingAction::TopicsListed(responder) => match confirmation {
                Confirmation::Topics(topics) => self.respond_with_topics(responder, &topics),
                _ => self.respond(responder, outcome),
            },
            PendingAction::Drained { subscription } => self.on_drained(subscription),
            PendingAction::Closed(responder) => {
                self.respond(responder, outcome);
                // The client may open a new connection on this socket
                // (`ActiveMQConnection.doCleanup`).
                self.upstream = None;
                self.sessions.clear();
                self.producers.clear();
                self.transactions = Transactions::default();
                self.deliveries.lock().advisory_consumers.reset();
            }
        }
    }

    /// Reports a command's outcome to the client.
    pub(super) fn respond(&self, responder: Responder, outcome: Result<(), impl Into<Rejection>>) {
        match outcome {
            Ok(()) => self.respond_ok(responder),
            Err(rejection) => self.respond_error(responder, rejection.into()),
        }
    }

    /// Sends a success response if the client requested one.
    pub(super) fn respond_ok(&self, responder: Responder) {
        if responder.is_required {
            let correlation_id = responder.command_id;
            self.deliveries.send_response(wire::Response {
                correlation_id,
                ..wire::Response::default()
            });
        }
    }

    /// Reports a rejected command to the client. Sends an `ExceptionResponse` if the command
    /// requires a response, and a `ConnectionError` otherwise.
    pub(super) fn respond_error(&self, responder: Responder, rejection: Rejection) {
        let exception = Some(rejection.into_throwable());
        if responder.is_required {
            let correlation_id = responder.command_id;
            self.deliveries.send_response(wire::ExceptionResponse {
                correlation_id,
                exception,
                ..Default::default()
            });
        } else {
            let connection_id = self.connection_id();
            self.deliveries.send_response(wire::ConnectionError {
                exception,
                connection_id,
                ..Default::default()
            });
        }
    }

    pub(super) fn connection_id(&self) -> Option<wire::ConnectionId> {
        self.upstream.as_ref().map(|upstream| wire::ConnectionId {
            value: Arc::clone(&upstream.id),
        })
    }
}
