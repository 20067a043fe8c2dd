//! Runs a connection's event loop and shuts the connection down.

use std::pin::pin;
use std::time::Duration;

use corriere_broker_net::driver::{
    self, Cost, Demand, Driver, Event, Outcome, Output, Pending, Writer,
};
use corriere_broker_net::{
    BrokerContext, Client, Inbound, Stream, inbound_channel, shutdown_requested,
};
use corriere_core::Clock;
use corriere_core::internal::CauseInternals;
use corriere_core::provider::{Cause, Confirmation, ProviderError, Receipt};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

use crate::codec::{Encoder, Frame};
use crate::error::{Error, Result};
use crate::handshake;
use crate::input::Input;
use crate::options::StompOptions;
use crate::receipts::{Kind, Receipts, Request};
use crate::send_order::PendingWrites;
use crate::session::{PreparedSend, Session};

pub(crate) async fn serve(
    broker: &BrokerContext,
    options: &StompOptions,
    stream: Stream,
    client: &Client,
) {
    // The writer batches frames itself. If the socket is broken, the first read reports it.
    let _ = stream.set_nodelay(true);
    let mut encoder = Encoder::new();
    encoder.adds_line_feed = !stream.is_websocket();
    let (read, write) = stream.into_split();
    let (mut input, mut writer) = (Input::new(read), Writer::new(write));
    let (limits, (sink, inbound)) = (broker.network.limits(), inbound_channel());
    let accepted = Box::pin(handshake::accept(
        broker,
        options,
        client,
        &mut input,
        &mut writer,
        &mut encoder,
        sink,
    ))
    .await;
    let result = match accepted {
        Ok(Some(upstream)) => {
            let mut connection = Connection {
                session: Session::new(upstream, broker.network.clone(), encoder.version),
                driver: Driver::new(Pending::in_order(), limits, broker.provider.clock()),
                receipts: Receipts::new(client.address()),
                writes: PendingWrites::default(),
                held_send: None,
                writer: &mut writer,
                encoder: &mut encoder,
                client,
            };
            let result = connection.run(&mut input, inbound).await;
            connection.driver.stop_reading(&mut input.reader);
            let finished = connection
                .finish(broker.provider.clock(), result.is_err())
                .await;
            result.and_then(|receipt| finished.map(|()| receipt))
        }
        other => other.map(|_| None),
    };
    match result {
        Ok(Some(receipt)) => encoder.receipt(&receipt),
        Ok(None) => {}
        Err(error) if error.is_silent => {
            tracing::debug!(peer = %client.address(), %error, "closing STOMP connection");
        }
        Err(error) => {
            if !*client.stopping().borrow() {
                tracing::warn!(peer = %client.address(), %error, "closing STOMP connection");
            }
            encoder.error(&error);
        }
    }
    driver::close(input.reader, writer, encoder.buffer, limits.close_linger).await;
}

struct Connection<'a> {
    session: Session,
    driver: Driver<Request>,
    receipts: Receipts,
    writes: PendingWrites,
    /// A send that would overtake one of `writes`. No later frame is handled before it.
    held_send: Option<Box<PreparedSend>>,
    writer: &'a mut Writer,
    encoder: &'a mut Encoder,
    client: &'a Client,
}

impl Connection<'_> {
    /// Serves the client until it disconnects. Returns the `receipt` header of its `DISCONNECT`
    /// frame.
    async fn run(
        &mut self,
        input: &mut Input,
        mut inbound: UnboundedReceiver<Inbound>,
    ) -> Result<Option<String>> {
        self.driver.charge_to(&self.client.budget());
        self.writer
            .charge_to(self.client.budget(), self.driver.limits().stall_timeout);
        let mut interruption = pin!(interruption(self.client));
        let mut is_paused = false;
        loop {
            if let Some(send) = self.held_send.take() {
                self.send_in_order(*send);
            }
            while !is_paused
                && self.held_send.is_none()
                && let Some(raw) = input.next_buffered()?
            {
                let frame = raw.parse(self.encoder.version)?;
                if frame.command == "DISCONNECT" {
                    self.session.record_disconnect();
                    return Ok(frame.get("receipt").map(str::to_owned));
                }
                if let Err(error) = self.submit(&frame, raw.size()).await {
                    self.refuse(&frame, raw.size(), error);
                    // An `ERROR` can be many times as large as the frame that causes it.
                    is_paused = !self.driver.may_continue(self.encoder.buffer.len());
                }
                // The completion that frees a held send must come as an event.
                if self.held_send.is_none() {
                    self.confirm_completed()?;
                }
                self.driver.pace().await;
            }
            while let Ok(item) = inbound.try_recv() {
                self.session.receive(item)?;
            }
            if self.writer.is_idle() {
                self.session.report_written();
                self.session.encode_deliveries(self.encoder, self.writer);
                self.writer.start_batch(&mut self.encoder.buffer);
            }

            let demand = if let Some(send) = &self.held_send {
                Demand::Completion(send.cost.bytes)
            } else if is_paused {
                Demand::Memory(0)
            } else {
                Demand::Input { assembled: 0 }
            };
            let output = Output::Writer(self.writer, &mut self.encoder.buffer);
            let has_unacked = || self.session.has_unacked();
            tokio::select! {
                error = &mut interruption => return Err(error),
                Some(item) = inbound.recv() => self.session.receive(item)?,
                event = self.driver.next(&mut input.reader, demand, output, has_unacked) => match event {
                    Ok(Event::Completed(request, outcome)) => {
                        self.confirm(request, outcome)?;
                        self.confirm_completed()?;
                    }
                    Ok(Event::Input) => is_paused = false,
                    Ok(Event::HeartbeatDue) => self.encoder.heartbeat(),
                    // A client that cannot be written to may have sent messages that the broker has
                    // not read yet.
                    Ok(Event::Writable | Event::Idle) | Err(driver::Error::Write(_)) => {}
                    Err(error) => return input.check_disconnect(&error).map(|()| None),
                },
            }
        }
    }

    async fn submit(&mut self, frame: &Frame<'_>, frame_bytes: usize) -> Result {
        let (receipt, kind) = (frame.get("receipt"), self.kind_of(frame));
        if matches!(kind, Kind::Send) {
            let send = self.session.prepare_send(frame).await?;
            self.send_in_order(send);
            return Ok(());
        }

        let outcome = match self.session.handle(frame).await? {
            Some(outcome) => outcome,
            None if receipt.is_some() => Receipt::ready(Ok(Confirmation::Done)),
            None => return Ok(()),
        };
        let is_write = matches!(kind, Kind::Commit(_));
        if is_write {
            self.writes.on_submitted(None);
        }
        let request = Request {
            receipt: receipt.map(str::to_owned),
            kind,
            is_write,
            refusal: None,
        };
        let cost = Cost {
            bytes: frame_bytes,
            ..Cost::default()
        };
        self.driver.track(request, outcome, cost);
        Ok(())
    }

    /// Submits `send`, or holds it if it would overtake an earlier message.
    fn send_in_order(&mut self, send: PreparedSend) {
        let headers = send.message.headers();
        let destination = headers.destination.as_ref();
        if !headers.is_persistent() && self.writes.could_be_overtaken(destination) {
            self.held_send = Some(Box::new(send));
            return;
        }

        let is_write = headers.is_persistent() && send.transaction.is_none();
        if is_write {
            self.writes.on_submitted(destination);
        }
        let request = Request {
            receipt: send.receipt,
            kind: Kind::Send,
            is_write,
            refusal: None,
        };
        let has_no_timeout = send.cost.has_no_timeout;
        let outcome = self
            .session
            .send(send.message, send.transaction, has_no_timeout);
        self.driver.track(request, outcome, send.cost);
    }

    /// Answers `frame` with `error`, after the frames before it.
    fn refuse(&mut self, frame: &Frame<'_>, frame_bytes: usize, error: Error) {
        self.session.fail_transaction(frame, &error);
        let cost = Cost {
            bytes: frame_bytes + error.message.len(),
            ..Cost::default()
        };
        let request = Request {
            receipt: frame.get("receipt").map(str::to_owned),
            kind: self.kind_of(frame),
            is_write: false,
            refusal: Some(Box::new(error)),
        };
        self.driver
            .track(request, Receipt::ready(Ok(Confirmation::Done)), cost);
    }

    fn kind_of(&self, frame: &Frame<'_>) -> Kind {
        match frame.command {
            "SEND" => Kind::Send,
            "ACK" | "NACK" => Kind::Settlement,
            "COMMIT" => Kind::Commit(self.session.deliveries_at_stake(frame)),
            _ => Kind::Other,
        }
    }

    fn confirm_completed(&mut self) -> Result {
        while let Some((request, outcome)) = self.driver.try_next_completed() {
            self.confirm(request, outcome)?;
        }
        Ok(())
    }

    fn confirm(&mut self, request: Request, outcome: Outcome) -> Result {
        if request.is_write {
            self.writes.on_completed();
        }
        if let (
            Kind::Commit(deliveries),
            Err(ProviderError::RolledBack {
                reason, is_full, ..
            }),
        ) = (&request.kind, &outcome)
        {
            self.session
                .redeliver(deliveries, &Cause::failed_commit(reason.as_str(), *is_full));
        }
        self.receipts.confirm(request, outcome, self.encoder)
    }

    /// Requeues the unacknowledged messages, waits for the broker to confirm the client's
    /// outstanding frames, and closes the provider connection. Returns the first error that would
    /// have ended the connection.
    ///
    /// `has_error` indicates that the connection is closing because of an error, in which case the
    /// wait has a timeout.
    async fn finish(self, clock: Clock, has_error: bool) -> Result {
        let Self {
            mut session,
            mut driver,
            mut receipts,
            writer,
            encoder,
            client,
            ..
        } = self;
        let limits = *driver.limits();
        if matches!(
            timeout(limits.close_linger, writer.flush(&mut encoder.buffer)).await,
            Ok(Ok(()))
        ) {
            session.report_written();
        }
        session.abort_transactions();
        session.close_subscriptions();

        // Closing the provider connection discards blocked sends, so they first get time to
        // complete.
        let permit = driver.reserve_orphaned_sends();
        let patience = if permit.is_some() {
            limits.stall_timeout
        } else {
            Duration::ZERO
        };
        // A client that has simply disconnected regards its messages as sent, so a timeout would
        // lose them.
        let has_timeout = has_error || permit.is_none();
        let (mut closed, mut errors) = (None, Vec::new());
        while driver.has_pending() {
            tokio::select! {
                biased;
                Some((request, outcome)) = driver.next_completed() => {
                    errors.extend(receipts.confirm(request, outcome, encoder).err());
                }
                () = clock.sleep(patience), if has_timeout && closed.is_none() => closed = Some(session.close()),
                _ = interruption(client), if closed.is_none() => closed = Some(session.close()),
                never = writer.drain(&mut encoder.buffer) => match never {},
            }
        }
        // The command fails only if the broker has already closed the connection.
        let _ = closed.unwrap_or_else(|| session.close()).await;
        let (peer, count) = (client.address(), errors.len());
        let Some(error) = errors.into_iter().next() else {
            return Ok(());
        };
        tracing::warn!(%peer, count, %error, "pending requests failed while closing the STOMP connection");
        Err(error)
    }
}

/// Waits until the broker stops, or the client's user is modified or removed. Returns the error
/// with which to close the connection.
async fn interruption(client: &Client) -> Error {
    let (mut stopping, eviction) = (client.stopping(), client.eviction());
    tokio::select! {
        () = shutdown_requested(&mut stopping) => Error::silent("the broker is stopping"),
        () = eviction.notified() => Error::new(client.lapse().unwrap_or("the user was modified or removed")),
    }
}
