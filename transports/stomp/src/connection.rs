//! Runs a connection's event loop, including backpressure and shutdown.

use std::pin::pin;
use std::time::Duration;

use corriere_core::Clock;
use corriere_net::{
    BrokerContext, CLOSE_LINGER, Client, Inbound, Network, Stream, inbound_channel, shutdown_requested,
};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

use crate::codec::Framing;
use crate::codec::websocket::Control;
use crate::error::{Error, Result};
use crate::handshake;
use crate::link::{Reader, Writer};
use crate::options::StompOptions;
use crate::receipts::Receipts;
use crate::session::Session;

/// The connection stops reading from the socket while the frames that the broker has not confirmed, or the
/// responses that have not been written, exceed this size. TCP backpressure then slows the client.
const MAX_BACKLOG_BYTES: usize = 2 * 1024 * 1024;
/// How long sends may stay blocked by flow control before the connection is closed. The timeout applies only
/// while the blocked sends delay an `ERROR` frame or prevent the broker from reading the client's
/// acknowledgements.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn serve(
    broker: &BrokerContext,
    options: &StompOptions,
    stream: Stream,
    framing: Framing,
    client: &Client,
) {
    // The writer batches frames itself. If the socket is broken, the first read reports it.
    let _ = stream.set_nodelay(true);
    let (read, write) = stream.into_split();
    let mut reader = Reader::new(read, framing, broker.network.frame_budget());
    let mut writer = Writer::new(write, framing);
    let (sink, inbound) = inbound_channel();
    let accepted = Box::pin(handshake::accept(broker, options, client, &mut reader, &mut writer, sink)).await;
    let (result, input) = match accepted {
        Ok(Some(upstream)) => {
            let mut connection = Connection {
                session: Session::new(upstream, writer.encoder.version),
                receipts: Receipts::default(),
                writer: &mut writer,
                clock: broker.provider.clock(),
                client,
            };
            let result = connection.run(&mut reader, inbound).await;
            let input = reader.into_stream();
            let finished = connection.finish(&broker.network, result.is_err()).await;
            (result.and_then(|receipt| finished.map(|()| receipt)), input)
        }
        other => (other.map(|_| None), reader.into_stream()),
    };
    match result {
        Ok(Some(receipt)) => writer.encoder.receipt(&receipt),
        Ok(None) => {}
        Err(error) if error.is_silent => {
            tracing::debug!(peer = %client.address(), %error, "closing STOMP connection");
        }
        Err(error) => {
            if !*client.stopping().borrow() {
                tracing::warn!(peer = %client.address(), %error, "closing STOMP connection");
            }
            writer.encoder.error(&error);
        }
    }
    writer.close(input).await;
}

struct Connection<'a> {
    session: Session,
    receipts: Receipts,
    writer: &'a mut Writer,
    clock: Clock,
    client: &'a Client,
}

impl Connection<'_> {
    /// Serves the client until it disconnects. Returns the `receipt` header of its `DISCONNECT` frame.
    async fn run(
        &mut self,
        reader: &mut Reader,
        mut inbound: UnboundedReceiver<Inbound>,
    ) -> Result<Option<String>> {
        let mut interruption = pin!(interruption(self.client));
        let mut stall_deadline = None;
        loop {
            while let Some(raw) = reader.next_buffered()? {
                let frame = raw.parse(self.writer.encoder.version)?;
                let receipt = frame.get("receipt");
                if frame.command == "DISCONNECT" {
                    self.session.record_disconnect();
                    return Ok(receipt.map(str::to_owned));
                }
                let outcome =
                    self.session.handle(&frame).await.map_err(|error| error.with_receipt(receipt))?;
                self.receipts.push(outcome, receipt, raw.size(), frame.command == "SEND");
                self.receipts.encode_completed(&mut self.writer.encoder)?;
            }
            while let Ok(item) = inbound.try_recv() {
                self.session.receive(item)?;
            }
            if self.writer.is_idle() {
                if let Some(payload) = reader.take_ping() {
                    self.writer.encoder.control(Control::Pong, &payload);
                }
                self.session.report_written();
                self.session.encode_deliveries(&mut self.writer.encoder);
            }
            self.writer.start_batch();

            let is_blocked = self.receipts.bytes() > MAX_BACKLOG_BYTES;
            let has_capacity = !is_blocked && self.writer.encoder.buffer.len() <= MAX_BACKLOG_BYTES;
            let may_read = has_capacity || reader.is_reading_large_frame();
            let now = self.clock.now();
            stall_deadline = (is_blocked && self.session.has_unacked())
                .then(|| stall_deadline.unwrap_or(now.saturating_add(STALL_TIMEOUT)));
            tokio::select! {
                error = &mut interruption => return Err(error),
                () = self.writer.advance() => {}
                Some(item) = inbound.recv() => self.session.receive(item)?,
                completed = self.receipts.next() => {
                    stall_deadline = None;
                    if let Some(id) = completed? {
                        self.writer.encoder.receipt(&id);
                    }
                    self.receipts.encode_completed(&mut self.writer.encoder)?;
                }
                is_open = reader.fill(), if may_read => if !is_open? {
                    return Ok(None);
                },
                () = self.clock.sleep(stall_deadline.unwrap_or(now).since(now)), if stall_deadline.is_some() => {
                    return Err(Error::new(
                        "sends are blocked by flow control and prevent the broker from reading this \
                         connection's acknowledgements; use separate connections for sending and receiving",
                    ));
                }
            }
            if !may_read {
                reader.restart_timers();
            }
        }
    }

    /// Requeues the unacknowledged messages, waits for the broker to confirm the client's outstanding frames,
    /// and closes the provider connection. If any of those frames fails, returns the first error.
    ///
    /// `has_error` indicates that the connection is closing because of an error, in which case the wait has a
    /// timeout.
    async fn finish(self, network: &Network, has_error: bool) -> Result {
        let Self { mut session, mut receipts, writer, clock, client } = self;
        if timeout(CLOSE_LINGER, writer.flush()).await.is_ok() && writer.is_idle() {
            session.report_written();
        }
        session.abort_transactions();
        session.close_subscriptions();

        // Closing the provider connection discards blocked sends, so they first get time to complete.
        let permit =
            u32::try_from(receipts.bytes()).ok().and_then(|bytes| network.reserve_orphaned_sends(bytes));
        let patience = if permit.is_some() { STALL_TIMEOUT } else { Duration::ZERO };
        // A client that has simply disconnected regards its messages as sent, so a timeout would lose them.
        let has_timeout = has_error || permit.is_none();
        let (mut closed, mut errors) = (None, Vec::new());
        while !receipts.is_empty() {
            tokio::select! {
                biased;
                completed = receipts.next() => match completed {
                    Ok(Some(id)) => writer.encoder.receipt(&id),
                    Ok(None) => {}
                    Err(error) => errors.push(error),
                },
                () = clock.sleep(patience), if has_timeout && closed.is_none() => closed = Some(session.close()),
                _ = interruption(client), if closed.is_none() => closed = Some(session.close()),
            }
        }
        // The command fails only if the broker has already closed the connection.
        let _ = closed.unwrap_or_else(|| session.close()).await;
        let (peer, count) = (client.address(), errors.len());
        let Some(error) = errors.into_iter().next() else { return Ok(()) };
        tracing::warn!(%peer, count, %error, "pending requests failed while closing the STOMP connection");
        Err(error)
    }
}

/// Waits until the broker stops, or the client's user is modified or removed. Returns the error with which to
/// close the connection.
async fn interruption(client: &Client) -> Error {
    let (mut stopping, eviction) = (client.stopping(), client.eviction());
    tokio::select! {
        () = shutdown_requested(&mut stopping) => Error::silent("the broker is stopping"),
        () = eviction.notified() => Error::new("the user was modified or removed"),
    }
}
