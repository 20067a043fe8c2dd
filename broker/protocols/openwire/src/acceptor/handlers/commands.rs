//! Routes client commands to their handlers.

use std::sync::Arc;

use corriere_activemq::structures::{self as wire, ConnectionInfo, JavaException, KeepAliveInfo};
use corriere_activemq::{Structure, topic_query};
use corriere_core::provider::{AcknowledgeMode, Command, ConnectOptions};
use corriere_core::{Destination, SessionId};

use super::{PendingAction, Rejection, Responder};
use crate::acceptor::close_reason::CloseReason;
use crate::acceptor::connection::{Connection, Upstream};
use crate::acceptor::deliveries::Outgoing;

/// The id of the implicit session that every OpenWire connection has.
pub(crate) const DEFAULT_SESSION: i64 = -1;

impl Responder {
    pub(crate) fn for_command(command: &Structure) -> Self {
        let command_id = command.command_id().unwrap_or_default();
        Self {
            command_id,
            is_required: command.response_required(),
        }
    }

    /// Returns a responder for an internal operation, which needs no response.
    pub(crate) fn none() -> Self {
        Self {
            command_id: 0,
            is_required: false,
        }
    }
}

impl Connection {
    /// Executes a client command. If the command is rejected, sends an error to the client.
    ///
    /// # Errors
    /// Returns a `CloseReason` if the connection must be closed as a result of the command.
    pub(crate) async fn handle_command(
        &mut self,
        handle_command: Structure,
    ) -> Result<(), CloseReason> {
        let responder = Responder::for_command(&handle_command);
        let name = handle_command.name();
        if responder.is_required || !matches!(handle_command, Structure::MessageAck(_)) {
            self.flush_acks();
        }

        let result = match handle_command {
            Structure::ConnectionInfo(info) => return self.connect(*info, responder).await,
            Structure::ShutdownInfo(_) => return Err(CloseReason::ClientShutdown),
            Structure::KeepAliveInfo(_) => {
                if responder.is_required {
                    self.deliveries.send_response(KeepAliveInfo::default());
                }
                return Ok(());
            }
            Structure::SessionInfo(info) => self.open_session(&info.session_id, responder),
            Structure::ProducerInfo(info) => self.open_producer(&info, responder),
            Structure::ConsumerInfo(info) => self.open_consumer(*info, responder),
            Structure::RemoveInfo(info) => self.remove(&info, responder),
            Structure::Message(message) => self.send(message, responder),
            Structure::MessageAck(ack) => self.acknowledge(&ack, responder),
            Structure::MessagePull(pull) => self.pull(&pull, responder),
            Structure::TransactionInfo(info) => self.handle_transaction(&info, responder),
            Structure::DestinationInfo(info) => self.change_destination(&info, responder),
            Structure::RemoveSubscriptionInfo(info) => self.unsubscribe(&info, responder),
            Structure::ConsumerControl(control) => {
                self.handle_consumer_control(&control, responder)
            }
            Structure::BrokerInfo(info)
                if info.network_connection && self.dialect.has_subscription_queries() =>
            {
                self.submit(
                    Command::ListSubscriptions,
                    PendingAction::SubscriptionsListed(responder),
                )
            }
            Structure::BrokerInfo(info) if info.network_connection || info.duplex_connection => {
                return Err(CloseReason::Rejected(Rejection::unsupported(
                    "ActiveMQ network connectors",
                )));
            }
            Structure::ControlCommand(control) => self.handle_control(&control, responder),
            // Ignored: irrelevant to a standalone broker, or unsafe to accept from a client.
            // ActiveMQ's failover transport sends a `Response` when it reconnects during a commit
            // or a rollback.
            Structure::BrokerInfo(_)
            | Structure::BrokerSubscriptionInfo(_)
            | Structure::ConnectionControl(_)
            | Structure::ConnectionError(_)
            | Structure::DiscoveryEvent(_)
            | Structure::FlushCommand(_)
            | Structure::LastPartialCommand(_)
            | Structure::MessageDispatchNotification(_)
            | Structure::PartialCommand(_)
            | Structure::ProducerAck(_)
            | Structure::ReplayCommand(_)
            | Structure::Response(_) => {
                self.respond_ok(responder);
                Ok(())
            }
            other => Err(Rejection::new(
                JavaException::Io,
                format_args!("{} is not a valid client command", other.name()),
            )),
        };
        if let Err(rejection) = result {
            self.log_rejected_command(name, &rejection);
            self.respond_error(responder, rejection);
        }
        Ok(())
    }

    /// Handles a query for a subscription's topics. Ignores any other `ControlCommand`.
    fn handle_control(
        &mut self,
        control: &wire::ControlCommand,
        responder: Responder,
    ) -> Result<(), Rejection> {
        match control.command.as_deref().and_then(topic_query::decode) {
            Some(query) if responder.is_required => {
                self.submit(query, PendingAction::TopicsListed(responder))
            }
            _ => {
                self.respond_ok(responder);
                Ok(())
            }
        }
    }

    pub(crate) fn respond_with_topics(&self, responder: Responder, topics: &[Destination]) {
        let data = topics
            .iter()
            .map(|topic| wire::Destination::from(topic).into());
        self.deliveries.send_response(wire::DataArrayResponse {
            correlation_id: responder.command_id,
            data: Some(data.collect()),
            ..Default::default()
        });
    }

    /// Logs a rejected command. Warns only once per command type, because some clients retry
    /// indefinitely.
    pub(super) fn log_rejected_command(&mut self, command: &'static str, rejection: &Rejection) {
        let is_first = self.logged_rejections.insert(command);
        let (peer, client_id) = (self.peer, self.client_id());
        if is_first {
            tracing::warn!(
                %peer, client_id, command, %rejection,
                "command rejected; further rejections of this command type are logged at debug level"
            );
        } else {
            tracing::debug!(%peer, client_id, command, %rejection, "command rejected");
        }
    }

    /// Handles `ConnectionInfo` by connecting to the provider. Closes any older connection with the
    /// same id.
    async fn connect(
        &mut self,
        info: ConnectionInfo,
        responder: Responder,
    ) -> Result<(), CloseReason> {
        if self.upstream.is_some() {
            self.respond(responder, self.provider().map(drop));
            return Ok(());
        }
        if info.failover_reconnect {
            self.deliveries.outbox.push(Outgoing::Reconnecting);
        }

        let id = &info.connection_id.value;
        let text = |text: Option<Arc<str>>| text.filter(|text| !text.is_empty());
        let options = ConnectOptions {
            client_id: text(info.client_id),
            user: text(info.user_name),
            password: info.password.filter(|password| !password.0.is_empty()),
            ..ConnectOptions::new(info.connection_id.to_core())
        };
        let rejection = if id.is_empty() {
            Rejection::illegal_state("connection id is empty")
        } else {
            let client_id = options.client_id.clone();
            let sink = Arc::clone(&self.deliveries);
            match Box::pin(self.client.connect(&*self.shared.provider, options, sink)).await {
                Ok((provider, registration)) => {
                    let id = Arc::clone(id);
                    self.upstream = Some(Upstream::new(provider, id, registration));
                    let budget = self.client.budget();
                    self.driver.charge_to(&budget);
                    self.deliveries.outbox.push(Outgoing::LoggedIn(budget));
                    self.is_closed = false;
                    self.client_id = client_id;
                    if info.failover_reconnect {
                        self.transactions.expect_replay();
                        self.resume_timer.start(self.shared.provider.clock());
                    }
                    if info.manageable && info.fault_tolerant {
                        self.cluster_updates
                            .start(self.shared.options.network.cluster_urls());
                    }
                    tracing::debug!(
                        peer = %self.peer, client_id = self.client_id(), connection = %info.connection_id,
                        "client connected"
                    );
                    return self.open_default_session(responder);
                }
                Err(error) if error.ends_connection() => return Err(CloseReason::ProviderLost),
                Err(error) => error.into(),
            }
        };
        tracing::warn!(peer = %self.peer, %rejection, "client connection rejected");
        self.respond_error(responder, rejection);
        Err(CloseReason::ConnectRejected)
    }

    fn open_default_session(&mut self, responder: Responder) -> Result<(), CloseReason> {
        let session = SessionId(self.next_number());
        self.sessions.insert(DEFAULT_SESSION, session);
        let open = Command::OpenSession {
            session,
            mode: AcknowledgeMode::Client,
        };
        self.submit(open, PendingAction::Respond(responder))
            .map_err(CloseReason::Rejected)
    }

    /// Checks that a session, producer or other object in a client command belongs to this
    /// connection. `connection_id` is the object's owner, and `object` describes the object in the
    /// error message.
    pub(crate) fn check_owner(&self, connection_id: &str, object: &str) -> Result<(), Rejection> {
        self.provider()?;
        match &self.upstream {
            Some(upstream) if *upstream.id != *connection_id => {
                Err(Rejection::illegal_state(format_args!(
                    "{object} belongs to connection `{connection_id}`, not to this connection (`{}`)",
                    upstream.id
                )))
            }
            _ => Ok(()),
        }
    }

    /// Handles `RemoveInfo` by closing a consumer, producer, session or the connection.
    fn remove(&mut self, info: &wire::RemoveInfo, responder: Responder) -> Result<(), Rejection> {
        let last = info.last_delivered_sequence_id;
        match &info.object_id {
            Some(Structure::ConsumerId(id)) => self.close_consumer(id, last, responder),
            Some(Structure::ProducerId(id)) => self.close_producer(id, responder),
            Some(Structure::SessionId(id)) => self.close_session(id, last, responder),
            Some(Structure::ConnectionId(id)) => self.close_connection(id, last, responder),
            Some(other) => Err(Rejection::illegal_state(format_args!(
                "{} cannot be removed",
                other.name()
            ))),
            None => Err(Rejection::illegal_state("RemoveInfo has no object id")),
        }
    }
}
