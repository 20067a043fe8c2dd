//! Runs the event loop of an AMQP connection and shuts the connection down.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use corriere_broker_net::driver::{self, Demand, Event, Outcome, SMALL_FRAME_BYTES};
use corriere_broker_net::{Client, shutdown_requested};
use corriere_core::DiscardReason;
use corriere_core::provider::Command;
use fe2o3_amqp_types::performatives::{Close, Performative};
use tokio::time::sleep;

use super::handlers::Ending;
use super::operation::Operation;
use super::state::Connection;
use crate::codec::{FrameKind, Output};
use crate::error::{Condition, Error};
use crate::socket::{Disconnect, Socket};

/// How long a closing connection waits for sends that flow control has blocked before it discards
/// them. Applies only if no memory could be reserved for these sends.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of socket writes in a row before the connection checks for input again.
const MAX_EAGER_WRITES: usize = 4;

impl Connection {
    /// Serves the client until either side closes the connection.
    pub(crate) async fn serve(mut self, mut socket: Socket, client: &Client) {
        let peer = client.address();
        self.sessions.account = Some(client.account());
        let (budget, limits) = (client.budget(), *self.driver.limits());
        self.driver.charge_to(&budget);
        socket.writer.charge_to(budget, limits.stall_timeout);
        let result = self.run(&mut socket, client).await;
        self.driver.stop_reading(&mut socket.reader);
        let is_forced = matches!(&result, Err(Disconnect::Amqp(error)) if error.condition == Condition::CONNECTION_FORCED);
        self.close_all_links(match &result {
            Ok(ending) => *ending,
            Err(_) if is_forced => Ending::Error,
            Err(_) => Ending::Lost,
        });
        let mut output = std::mem::replace(&mut self.output, Output::new());
        match result {
            Ok(_) => {
                // The response tells the client that its earlier frames have taken effect.
                let error = tokio::select! {
                    biased;
                    result = self.disconnect(client) => result.err(),
                    never = socket.writer.drain(output.buffer()) => match never {},
                };
                close(socket, output, error, limits.close_linger).await;
            }
            Err(Disconnect::Amqp(error)) => {
                if !is_forced {
                    tracing::warn!(%peer, "closing AMQP connection: {error}");
                }
                let _ = tokio::join!(
                    self.disconnect(client),
                    close(socket, output, Some(error), limits.close_linger)
                );
            }
            Err(Disconnect::Io(error)) => {
                tracing::debug!(%peer, %error, "AMQP client disconnected");
                drop(socket);
                let _ = self.disconnect(client).await;
            }
        }
    }

    async fn run(&mut self, socket: &mut Socket, client: &Client) -> Result<Ending, Disconnect> {
        let mut interruption = pin!(interruption(client));
        loop {
            if let ControlFlow::Break(ending) = self.handle_frames(socket).await? {
                return Ok(ending);
            }
            while let Some((operation, outcome)) = self.driver.try_next_completed() {
                self.complete(operation, outcome)?;
            }
            let Socket { reader, writer } = socket;
            self.write_deliveries(writer)?;
            // Write before submitting the acks, so that the client can work while the broker
            // processes them.
            for _ in 0..MAX_EAGER_WRITES {
                if self.output.backlog() == 0 || !writer.try_write(self.output.buffer())? {
                    break;
                }
                self.write_deliveries(writer)?;
            }
            self.acks.flush(&self.upstream);
            writer.set_held_bytes(|| self.sessions.partly_written_bytes());

            // A client may stream a message at its own pace for as long as it needs no reserved
            // memory.
            let assembled = if self.incomplete_bytes < SMALL_FRAME_BYTES {
                0
            } else {
                self.incomplete_bytes
            };
            let output = driver::Output::Writer(writer, self.output.buffer());
            let has_unacked = || self.sessions.has_unsettled_deliveries();
            tokio::select! {
                event = self.driver.next(reader, Demand::Input { assembled }, output, has_unacked) => match event? {
                    Event::Completed(operation, outcome) => self.complete(operation, outcome)?,
                    Event::HeartbeatDue => self.output.heartbeat(),
                    Event::Input | Event::Writable | Event::Idle => {}
                },
                Some(inbound) = self.inbound.recv() => self.handle_inbound(inbound)?,
                error = &mut interruption => return Err(error.into()),
            }
        }
    }

    /// Handles the frames that have been read. Returns `ControlFlow::Break` if the client closes
    /// the connection.
    async fn handle_frames(&mut self, socket: &mut Socket) -> Result<ControlFlow<Ending>, Error> {
        while let Some(frame) = socket.buffered_frame(FrameKind::Amqp)? {
            let channel = frame.channel;
            let (performative, payload) = frame.performative()?;
            match performative {
                Performative::Transfer(transfer) => {
                    self.on_transfer(channel, &transfer, payload)?;
                }
                Performative::Disposition(disposition) => {
                    self.on_disposition(channel, disposition)?;
                }
                Performative::Flow(flow) => self.on_flow(channel, &flow)?,
                Performative::Attach(attach) => Box::pin(self.on_attach(channel, attach)).await?,
                Performative::Detach(detach) => self.on_detach(channel, detach).await?,
                Performative::Begin(begin) => {
                    self.output
                        .performative(channel, &self.sessions.begin(channel, &begin)?)?;
                }
                Performative::End(end) => self.on_end(channel, &end)?,
                Performative::Close(close) => {
                    return Ok(ControlFlow::Break(Ending::of(close.error.as_ref())));
                }
                Performative::Open(_) => {
                    return Err(Condition::ILLEGAL_STATE.error("the connection is already open"));
                }
            }
            self.driver.pace().await;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Waits for pending sends and commits, and then closes the provider connection. Closing
    /// earlier would cancel blocked sends that the client considers sent. Returns an error if a
    /// send or a commit failed.
    async fn disconnect(&mut self, client: &Client) -> Result<(), Error> {
        let reservation = self.driver.reserve_orphaned_sends();
        let finish = async {
            let mut result = Ok(());
            while let Some((operation, next)) = self.driver.next_completed().await {
                count_if_lost(&operation, &next);
                result = result.and(next.map(drop).map_err(Error::from));
            }
            result
        };
        let result = tokio::select! {
            biased;
            result = finish => result,
            error = interruption(client) => Err(error),
            () = sleep(ORPHAN_TIMEOUT), if reservation.is_none() => {
                Err(Condition::RESOURCE_LIMIT_EXCEEDED.error("messages that flow control had blocked were discarded"))
            }
        };
        if let Err(error) = &result {
            tracing::warn!(peer = %client.address(), "a pending send or commit failed while closing the AMQP connection: {error}");
        }

        let _ = self.upstream.submit(Command::Close).await;
        // Closing has cancelled the sends that were still blocked.
        while let Some((operation, outcome)) = self.driver.try_next_completed() {
            count_if_lost(&operation, &outcome);
        }
        result
    }
}

/// Counts a failed send of a closing connection if the client regards the message as sent.
fn count_if_lost(operation: &Operation, outcome: &Outcome) {
    if outcome.is_err() && matches!(operation, Operation::Send(delivery) if delivery.is_settled) {
        DiscardReason::SendFailed.count(1);
    }
}

async fn close(socket: Socket, mut output: Output, error: Option<Error>, linger: Duration) {
    let _ = output.performative(
        0,
        &Close {
            error: error.map(Into::into),
        },
    );
    socket.close(&mut output, linger).await;
}

/// Waits until the broker shuts down, or until the client's user is removed or its groups change.
/// Returns the error with which to close the connection.
async fn interruption(client: &Client) -> Error {
    let (mut stopping, eviction) = (client.stopping(), client.eviction());
    Condition::CONNECTION_FORCED.error(tokio::select! {
        () = shutdown_requested(&mut stopping) => "the broker is shutting down",
        () = eviction.notified() => client.lapse().unwrap_or("the user was removed or the user's groups have changed"),
    })
}
