//! Connection shutdown.
//!
//! Asynchronous sends are never lost silently. A closing connection waits for sends that are
//! blocked by flow control, and logs the sends that it has to discard.

use std::future::ready;

use corriere_activemq::Structure;
use corriere_activemq::link::{CommandReader, LinkError};
use corriere_activemq::structures::JavaException;
use corriere_broker_net::driver::{Event, Output};
use corriere_broker_net::shutdown_requested;
use corriere_core::provider::{AcceptorCommand, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::close_reason::CloseReason;
use super::confirmations::Responder;
use super::connection::Connection;
use super::exceptions::Rejection;
use super::unacked::LAST_DELIVERED_UNKNOWN;

impl Connection {
    /// Closes the connection: reports any error to the client, processes the remaining input where
    /// possible, closes the socket and waits for blocked sends.
    pub(super) async fn shut_down(
        mut self,
        close_reason: CloseReason,
        mut reader: CommandReader,
        mut writer: JoinSet<Result<(), LinkError>>,
        mut stopping: watch::Receiver<bool>,
    ) {
        let peer = self.peer;
        let mut close_linger = self.driver.limits().close_linger;
        let allows_orphaned_sends = close_reason.allows_orphaned_sends();
        let mut rejection = None;
        // `None` unless the client initiated the disconnect.
        let mut is_graceful = None;

        // Closing a socket with unread input resets it, which can discard the last bytes written.
        let mut discard_input = true;
        match close_reason {
            CloseReason::ClientShutdown => {
                discard_input = false;
                is_graceful = Some(true);
            }
            CloseReason::ReadFailed(LinkError::Closed)
                if self.upstream.is_none() || self.is_closed =>
            {
                is_graceful = Some(true);
            }
            CloseReason::ReadFailed(
                LinkError::Closed | LinkError::Truncated | LinkError::Io(_),
            ) => {
                is_graceful = Some(false);
            }
            CloseReason::ReadFailed(error) => {
                tracing::warn!(%peer, %error, "closing connection");
                let reason = match error {
                    // The usual cause is a client that uses tight encoding despite the negotiation.
                    LinkError::Decode(error) => {
                        format!(
                            "{error}; expected the negotiated format (loose encoding, no cache)"
                        )
                    }
                    error => error.to_string(),
                };
                self.send_connection_error(&Rejection::new(JavaException::Io, reason));
            }
            CloseReason::WriteFailed(error) => {
                tracing::warn!(%peer, %error, "closing connection: write failed");
                self.process_remaining_input(&mut reader, Instant::now() + close_linger)
                    .await;
            }
            CloseReason::WriterPanicked(error) => {
                tracing::error!(%peer, %error, "closing connection: writer task panicked");
                self.process_remaining_input(&mut reader, Instant::now() + close_linger)
                    .await;
            }
            CloseReason::Rejected(reason) => {
                tracing::warn!(%peer, %reason, "closing connection");
                rejection = Some(reason);
            }
            CloseReason::ConnectRejected => {}
            CloseReason::ProviderLost => {
                tracing::info!(%peer, "closing connection: the broker has stopped or has closed it");
                // The rejected asynchronous sends among this input are logged as lost.
                self.process_remaining_input(&mut reader, Instant::now())
                    .await;
            }
            CloseReason::Evicted => {
                match self.client.lapse() {
                    Some(reason) => {
                        self.send_connection_error(&Rejection::new(
                            JavaException::Security,
                            reason,
                        ));
                    }
                    None => {
                        tracing::info!(%peer, "closing connection: the client has reconnected, or its user account was modified or removed");
                    }
                }
                self.process_remaining_input(&mut reader, Instant::now())
                    .await;
            }
            CloseReason::ConsumersSuspended => {
                tracing::warn!(
                    %peer, client_id = self.client_id(),
                    "closing connection so that the client reconnects: it has not resumed its consumers after a failover"
                );
                self.finish(&mut reader, Instant::now() + close_linger)
                    .await;
            }
            CloseReason::Stopping => {
                // `finish` reads the remaining input.
                discard_input = false;
                close_linger = self.shared.options.flush_timeout;
                tracing::debug!(%peer, "closing connection: broker is stopping");
                self.finish(&mut reader, Instant::now() + close_linger)
                    .await;
            }
        }

        if let Some(rejection) = rejection {
            self.send_connection_error(&rejection);
            self.abandon_inflating(&rejection);
            self.process_acks_only(&mut reader, &rejection, Instant::now() + close_linger)
                .await;
        }

        self.abandon_inflating(&Rejection::illegal_state(
            "the connection closed while the send waited for memory",
        ));
        self.driver.stop_reading(&mut reader.socket);
        let has_orphaned_sends = allows_orphaned_sends && self.close_blockers > 0;
        let orphan_permit = if has_orphaned_sends {
            self.driver.reserve_orphaned_sends()
        } else {
            None
        };
        self.release_resources(orphan_permit.is_some());
        self.log_disconnect(is_graceful);
        self.close_output();
        let close_socket = async move {
            let flush = async {
                while writer.join_next().await.is_some() {}
                if discard_input {
                    reader.socket.discard().await;
                }
            };
            // Do not wait indefinitely for a client that is not reading.
            let _ = timeout(close_linger, flush).await;
        };
        let finish_sends = async {
            self.wait_for_sends(&mut stopping).await;
            drop(orphan_permit);
            self.lost_sends.log(peer);
        };
        tokio::join!(close_socket, finish_sends);
    }

    /// Logs a client-initiated disconnect and the number of requeued messages. Logs nothing if
    /// `is_graceful` is `None`, which means that the client did not initiate the disconnect.
    fn log_disconnect(&self, is_graceful: Option<bool>) {
        let (peer, client_id, returned) = (self.peer, self.client_id(), self.returned);
        match is_graceful {
            Some(true) => tracing::debug!(%peer, client_id, returned, "client disconnected"),
            Some(false) => {
                tracing::warn!(%peer, client_id, returned, "client disconnected without closing its connection");
            }
            None => {}
        }
    }

    pub(super) fn close_output(&mut self) {
        self.is_output_closed = true;
        self.deliveries.close();
    }

    fn send_connection_error(&self, rejection: &Rejection) {
        self.respond_error(
            Responder {
                command_id: 0,
                is_required: false,
            },
            rejection.clone(),
        );
    }

    /// Executes the commands that the client has already sent, without sending responses. Stops at
    /// the end of the input or at `deadline`.
    async fn process_remaining_input(&mut self, reader: &mut CommandReader, deadline: Instant) {
        self.close_output();
        if self.upstream.is_some() {
            self.process_until(reader, deadline, has_lasting_effect, |_| false)
                .await;
        }
    }

    /// Closes the connection gracefully and without an error. Executes the commands already
    /// received, writes their responses and closes the write half of the socket. From then on, an
    /// incoming command is executed only if it is a send or an ack and requires no response.
    ///
    /// A command that has not completed by `deadline` gets no response, so a failover client will
    /// resend it. Sending an error instead would raise an exception in the application.
    async fn finish(&mut self, reader: &mut CommandReader, deadline: Instant) {
        self.deliveries.stop_dispatch();
        if self.upstream.is_some() {
            let is_idle = |connection: &Self| {
                !connection.driver.has_pending() && connection.inflating.is_none()
            };
            self.process_until(reader, deadline, has_lasting_effect, is_idle)
                .await;
        }
        self.close_output();
        if self.upstream.is_some() {
            self.process_until(reader, deadline, is_oneway, |_| false)
                .await;
        }
    }

    /// Runs the event loop during shutdown, executing only the commands that match `filter`. The
    /// loop ends in any of these cases:
    /// - The input ends.
    /// - `deadline` passes.
    /// - The loop is idle and `is_done` returns `true`.
    async fn process_until(
        &mut self,
        reader: &mut CommandReader,
        deadline: Instant,
        filter: fn(&Structure) -> bool,
        is_done: fn(&Self) -> bool,
    ) {
        // Let the runtime poll the socket for new data.
        tokio::task::yield_now().await;
        loop {
            let backlog = if self.is_output_closed {
                0
            } else {
                self.deliveries.write_backlog.bytes()
            };
            let (demand, is_done) = (self.demand(reader), is_done(self));
            let result = tokio::select! {
                biased;
                event = self.driver.next(&mut reader.socket, demand, Output::Queued(backlog), || false) => {
                    self.on_driver_event(event, reader, filter).await
                }
                () = ready(()), if is_done => return,
                () = sleep_until(deadline) => return,
            };
            if result.is_err() {
                return;
            }
        }
    }

    /// Processes acks and rejects all other commands until the client disconnects or `deadline`
    /// passes.
    async fn process_acks_only(
        &mut self,
        reader: &mut CommandReader,
        rejection: &Rejection,
        deadline: Instant,
    ) {
        self.driver.ignore_backlog();
        loop {
            let demand = self.demand(reader);
            let next = self
                .driver
                .next(&mut reader.socket, demand, Output::Queued(0), || true);
            let structure = match timeout_at(deadline, next).await {
                Ok(Ok(Event::Completed(action, outcome))) => {
                    self.on_completed(action, outcome);
                    continue;
                }
                Ok(Ok(Event::Input)) => match reader.next_buffered() {
                    Ok(Some(structure)) => structure,
                    Ok(None) => continue,
                    Err(_) => return,
                },
                Ok(Ok(_)) => continue,
                Ok(Err(_)) | Err(_) => return,
            };
            self.frame_bytes = reader.last_frame_bytes();
            let responder = Responder::for_command(&structure);
            let can_respond =
                self.deliveries.write_backlog.bytes() <= self.driver.limits().max_output_bytes;
            match structure {
                Structure::MessageAck(ack) => {
                    let result = self.acknowledge(&ack, responder);
                    self.flush_acks();
                    if let Err(rejection) = result
                        && can_respond
                    {
                        self.respond_error(responder, rejection);
                    }
                }
                Structure::ShutdownInfo(_) => return,
                Structure::Message(message) if !responder.is_required => {
                    self.record_lost_send(&message, rejection);
                }
                _ if responder.is_required && can_respond => {
                    self.respond_error(responder, rejection.clone());
                }
                _ => {}
            }
        }
    }

    /// Rejects the send whose body is being inflated, if there is one.
    fn abandon_inflating(&mut self, rejection: &Rejection) {
        match self.inflating.take() {
            Some(send) if send.responder.is_required => {
                self.respond_error(send.responder, rejection.clone());
            }
            Some(send) => self.record_lost_send(&send.message, rejection),
            None => {}
        }
    }

    /// Drops the provider connection. If sends are still blocked by flow control, keeps the
    /// provider connection open so that the sends can complete, and closes only its sessions.
    ///
    /// Unacknowledged messages are flagged as redelivered, because the application may already have
    /// seen them.
    ///
    /// A third-party client does not report which messages reached the application. For such a
    /// client, this method assumes that each consumer was processing its oldest unacknowledged
    /// message, and increments that message's delivery count.
    fn release_resources(&mut self, has_orphaned_sends: bool) {
        self.deliveries.stop_dispatch();
        let mut commands = Vec::new();
        for (&subscription, consumer) in self
            .deliveries
            .lock()
            .consumers
            .iter()
            .filter(|(_, it)| !it.is_browser)
        {
            commands.extend(
                consumer
                    .unacked
                    .flag_up_to(subscription, LAST_DELIVERED_UNKNOWN),
            );
            if !self.dialect.reports_deliveries()
                && let Some(number) = consumer.unacked.oldest()
            {
                commands.push(Command::MarkDelivered {
                    subscription,
                    number,
                });
            }
        }

        if let Some(upstream) = &self.upstream {
            commands
                .into_iter()
                .for_each(|command| upstream.provider.submit_oneway(command));
        }

        if has_orphaned_sends && (self.is_closed || self.close_all(LAST_DELIVERED_UNKNOWN).is_ok())
        {
            // The sends can stay blocked indefinitely, which must not keep a restarted client out.
            if let Some(upstream) = &self.upstream {
                upstream
                    .provider
                    .submit_oneway(Command::Acceptor(AcceptorCommand::ReleaseClientId));
            }
            return;
        }

        self.upstream = None;
        let consumers = std::mem::take(&mut self.deliveries.lock().consumers);
        for (subscription, consumer) in consumers {
            self.returned += self.transactions.requeued_count(subscription, consumer);
        }
    }

    /// Waits for sends that are blocked by flow control to complete or time out. If the acceptor
    /// stops or the client reconnects first, drops the provider connection and then waits at most
    /// `flush_timeout` for the send results.
    async fn wait_for_sends(&mut self, stopping: &mut watch::Receiver<bool>) {
        let eviction = self.client.eviction();
        if self.upstream.is_some() {
            tokio::select! {
                biased;
                () = shutdown_requested(stopping) => {}
                () = eviction.notified() => {}
                () = self.await_send_outcomes() => {}
            }
            self.upstream = None;
        }
        let _ = timeout(
            self.shared.options.flush_timeout,
            self.await_send_outcomes(),
        )
        .await;
    }

    async fn await_send_outcomes(&mut self) {
        while self.close_blockers > 0
            && let Some((action, outcome)) = self.driver.next_completed().await
        {
            self.on_completed(action, outcome);
        }
    }
}

/// Returns whether a command is worth executing on a closing connection. Connecting, opening a
/// consumer and pulling a message are not, because their effect ends with the connection.
fn has_lasting_effect(command: &Structure) -> bool {
    !matches!(
        command,
        Structure::ConnectionInfo(_) | Structure::ConsumerInfo(_) | Structure::MessagePull(_)
    )
}

/// Returns whether a command is a send or an ack for which the client expects no response. Clients
/// do not resend such commands after a failover.
fn is_oneway(command: &Structure) -> bool {
    matches!(command, Structure::Message(_) | Structure::MessageAck(_))
        && !command.response_required()
}
