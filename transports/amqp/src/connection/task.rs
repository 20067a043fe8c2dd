//! Runs the event loop of an AMQP connection and shuts the connection down.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use corriere_core::DiscardReason;
use corriere_core::provider::Command;
use corriere_net::{Client, Network, shutdown_requested};
use fe2o3_amqp_types::performatives::{Close, Performative};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until};

use super::handlers::Ending;
use super::receipts::Operation;
use super::state::Connection;
use crate::codec::{FrameKind, Output};
use crate::error::{Condition, Error};
use crate::socket::{Disconnect, Socket, SocketReader};

/// The number of unwritten output bytes at which the connection stops reading. Reading more requests would
/// only queue more responses.
const MAX_OUTPUT_BYTES: usize = 1024 * 1024;
/// The connection stops reading from the socket when the sends that the provider has not confirmed exceed
/// this total size. Producers normally run out of link credit before the limit is reached.
const MAX_UNCONFIRMED_BYTES: usize = 32 * 1024 * 1024;
/// How long reading may stay paused if only the client can unblock it, or if other connections are waiting.
/// After this time, the connection is closed.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a closing connection waits for sends that flow control has blocked before it discards them.
/// Applies only if no memory could be reserved for these sends.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of socket writes in a row before the connection checks for input again.
const MAX_EAGER_WRITES: usize = 4;

impl Connection {
    /// Serves the client until either side closes the connection.
    pub(crate) async fn serve(mut self, mut socket: Socket, client: &Client, network: &Network) {
        let peer = client.address();
        let result = self.run(&mut socket, client).await;
        socket.reader.release_budget();
        let is_forced = matches!(&result, Err(Disconnect::Amqp(error)) if error.condition == Condition::CONNECTION_FORCED);
        self.close_all_links(match &result {
            Ok(ending) => *ending,
            Err(_) if is_forced => Ending::Error,
            Err(_) => Ending::Lost,
        });
        let output = std::mem::replace(&mut self.output, Output::new());
        match result {
            Ok(_) => {
                // The response tells the client that its earlier frames have taken effect.
                let error = self.disconnect(client, network).await.err();
                close(socket, output, error).await;
            }
            Err(Disconnect::Amqp(error)) => {
                if !is_forced {
                    tracing::warn!(%peer, "closing AMQP connection: {error}");
                }
                let _ = tokio::join!(self.disconnect(client, network), close(socket, output, Some(error)));
            }
            Err(Disconnect::Io(error)) => {
                tracing::debug!(%peer, %error, "AMQP client disconnected");
                drop(socket);
                let _ = self.disconnect(client, network).await;
            }
        }
    }

    async fn run(
        &mut self,
        Socket { reader, writer }: &mut Socket,
        client: &Client,
    ) -> Result<Ending, Disconnect> {
        let mut interruption = pin!(interruption(client));
        let mut stall_deadline = None;
        loop {
            if let ControlFlow::Break(ending) = self.handle_frames(reader).await? {
                return Ok(ending);
            }
            while let Some(Some((operation, result))) = self.receipts.next().now_or_never() {
                self.complete(operation, result)?;
            }
            self.write_deliveries()?;
            // Write before submitting the acks, so that the client can work while the broker processes them.
            for _ in 0..MAX_EAGER_WRITES {
                if self.output.backlog() == 0 || !writer.try_write(&mut self.output)? {
                    break;
                }
                self.write_deliveries()?;
            }
            self.acks.flush(&self.upstream);

            let is_output_full = self.output.backlog() > MAX_OUTPUT_BYTES;
            // A large message may be completed, because other connections wait for its share of the budget.
            let limit = if reader.holds_budget() { 2 * MAX_UNCONFIRMED_BYTES } else { MAX_UNCONFIRMED_BYTES };
            let is_paused = is_output_full || self.receipts.send_bytes() > limit;
            // Blocked sends may be waiting for acknowledgements that follow them on this socket.
            let is_stalled = is_paused
                && (is_output_full || reader.holds_budget() || self.sessions.has_unsettled_deliveries());
            stall_deadline =
                is_stalled.then(|| stall_deadline.unwrap_or_else(|| Instant::now() + STALL_TIMEOUT));
            if is_paused {
                reader.reset_idle_timer();
            }
            tokio::select! {
                result = writer.write(&mut self.output) => result?,
                result = reader.read(self.incomplete_bytes), if !is_paused => result?,
                Some((operation, result)) = self.receipts.next() => self.complete(operation, result)?,
                Some(inbound) = self.inbound.recv() => self.handle_inbound(inbound)?,
                error = &mut interruption => return Err(error.into()),
                Some(error) = stall(stall_deadline) => return Err(error.into()),
            }
            if self.incomplete_bytes == 0 {
                reader.release_budget();
            }
        }
    }

    /// Handles the frames that have been read. Returns `ControlFlow::Break` if the client closes the
    /// connection.
    async fn handle_frames(&mut self, reader: &mut SocketReader) -> Result<ControlFlow<Ending>, Error> {
        while let Some(frame) = reader.buffered_frame(FrameKind::Amqp)? {
            let (channel, incomplete_bytes) = (frame.channel, self.incomplete_bytes);
            let (performative, payload) = frame.performative()?;
            match performative {
                Performative::Transfer(transfer) => self.on_transfer(channel, &transfer, payload)?,
                Performative::Disposition(disposition) => self.on_disposition(channel, disposition)?,
                Performative::Flow(flow) => self.on_flow(channel, &flow)?,
                Performative::Attach(attach) => Box::pin(self.on_attach(channel, attach)).await?,
                Performative::Detach(detach) => self.on_detach(channel, detach).await?,
                Performative::Begin(begin) => {
                    self.output.performative(channel, &self.sessions.begin(channel, &begin)?)?;
                }
                Performative::End(end) => self.on_end(channel, &end)?,
                Performative::Close(close) => {
                    return Ok(ControlFlow::Break(Ending::of(close.error.as_ref())));
                }
                Performative::Open(_) => {
                    return Err(Condition::ILLEGAL_STATE.error("the connection is already open"));
                }
            }
            if self.incomplete_bytes < incomplete_bytes {
                reader.release_budget();
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Waits for pending sends and commits, and then closes the provider connection. Closing earlier would
    /// cancel blocked sends that the client considers sent. Returns an error if a send or a commit failed.
    async fn disconnect(&mut self, client: &Client, network: &Network) -> Result<(), Error> {
        let reservation = self
            .receipts
            .send_bytes()
            .try_into()
            .ok()
            .and_then(|bytes| network.reserve_orphaned_sends(bytes));
        let finish = async {
            let mut result = Ok(());
            while let Some((operation, next)) = self.receipts.next().await {
                count_if_lost(&operation, &next);
                result = result.and(next);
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
        while let Some(Some((operation, outcome))) = self.receipts.next().now_or_never() {
            count_if_lost(&operation, &outcome);
        }
        result
    }
}

/// Counts a failed send of a closing connection if the client regards the message as sent.
fn count_if_lost(operation: &Operation, result: &Result<(), Error>) {
    if result.is_err() && matches!(operation, Operation::Send(delivery, _) if delivery.is_settled) {
        DiscardReason::SendFailed.count(1);
    }
}

async fn close(socket: Socket, mut output: Output, error: Option<Error>) {
    let _ = output.performative(0, &Close { error: error.map(Into::into) });
    socket.close(&mut output).await;
}

/// Waits until the broker shuts down, or until the client's user is removed or its groups change. Returns the
/// error with which to close the connection.
async fn interruption(client: &Client) -> Error {
    let (mut stopping, eviction) = (client.stopping(), client.eviction());
    Condition::CONNECTION_FORCED.error(tokio::select! {
        () = shutdown_requested(&mut stopping) => "the broker is shutting down",
        () = eviction.notified() => "the user was removed or the user's groups have changed",
    })
}

async fn stall(deadline: Option<Instant>) -> Option<Error> {
    sleep_until(deadline?).await;
    let reason =
        "the client does not read, or its blocked sends prevent its acknowledgements from being read";
    Some(Condition::RESOURCE_LIMIT_EXCEEDED.error(reason))
}
