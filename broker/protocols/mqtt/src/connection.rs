//! Runs a connection's event loop and shuts the connection down.

use std::pin::{Pin, pin};
use std::time::Duration;

use corriere_broker_net::driver::{self, Demand, Event, Output, Reader, Writer};
use corriere_broker_net::{
    BrokerContext, CLOSE_LINGER, Client, Inbound, Stream, inbound_channel, shutdown_requested,
};
use corriere_core::Clock;
use corriere_core::provider::Command;
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{ConnectAck, ConnectAckReason, Disconnect, DisconnectReasonCode, Packet};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, timeout, timeout_at};

use crate::codec::Codec;
use crate::error::{Code, Error, Result};
use crate::handshake;
use crate::options::MqttOptions;
use crate::session::Session;

/// How long the at-most-once messages of one read wait for the earlier messages of their topics.
/// The connection does nothing else meanwhile, and a full broker may hold those messages until it
/// has the acknowledgements behind them.
const ORDER_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn serve(
    broker: &BrokerContext,
    options: &MqttOptions,
    stream: Stream,
    client: &Client,
) {
    // The writer batches packets itself. If the socket is broken, the first read reports it.
    let _ = stream.set_nodelay(true);
    let (read, write) = stream.into_split();
    let (mut reader, mut writer, mut codec) =
        (Reader::new(read), Writer::new(write), Codec::default());
    let (sink, inbound) = inbound_channel();

    // The rare steps are boxed, so that they take no memory while a device is idle.
    let accepted = Box::pin(handshake::accept(
        broker,
        options,
        client,
        &mut reader,
        &mut codec,
        sink,
    ))
    .await;
    match accepted {
        Ok(session) => {
            let mut connection = Connection {
                session,
                writer: &mut writer,
                codec: &mut codec,
                client,
                is_interrupted: false,
            };
            let result = connection.run(&mut reader, inbound).await;
            connection.session.link.driver.stop_reading(&mut reader);
            Box::pin(connection.finish(broker.provider.clock())).await;
            if let Err(error) = result
                && report(&error, client)
            {
                let mut packet =
                    Disconnect::new(error.reason(DisconnectReasonCode::UnspecifiedError));
                packet.reason_string = codec.reason_string(&error);
                codec.encode(Packet::Disconnect(packet));
            }
        }
        Err(error) => {
            if report(&error, client) {
                refuse(&error, &mut codec);
            }
        }
    }

    Box::pin(driver::close(
        reader,
        writer,
        codec.output,
        broker.network.limits().close_linger,
    ))
    .await;
}

/// Refuses a client because of a connection limit. The answer depends on the version in its
/// `CONNECT`.
pub(crate) async fn reject(stream: Stream, reason: String) {
    let (read, write) = stream.into_split();
    let (mut reader, mut codec) = (Reader::new(read), Codec::default());
    if handshake::read_connect(&mut reader, &mut codec, CLOSE_LINGER)
        .await
        .is_ok()
    {
        refuse(&Error::new(Code::Busy, reason), &mut codec);
        driver::close(reader, Writer::new(write), codec.output, CLOSE_LINGER).await;
    }
}

fn refuse(error: &Error, codec: &mut Codec) {
    let reason_code = error.reason(ConnectAckReason::UnspecifiedError);
    let ack = ConnectAck {
        reason_code,
        reason_string: codec.reason_string(error),
        ..ConnectAck::default()
    };
    codec.encode(Packet::ConnectAck(Box::new(ack)));
}

/// Logs why a connection is closing. Returns whether to tell the client.
fn report(error: &Error, client: &Client) -> bool {
    let (peer, reason) = (client.address(), error.text.as_str());
    if error.is_silent || matches!(error.code, Code::TakenOver | Code::KeepAliveTimeout) {
        tracing::debug!(%peer, reason, "closing MQTT connection");
    } else {
        tracing::warn!(%peer, reason, "closing MQTT connection");
    }
    !error.is_silent
}

struct Connection<'a> {
    session: Session,
    writer: &'a mut Writer,
    codec: &'a mut Codec,
    client: &'a Client,
    /// Whether the listener is stopping or another connection is waiting for the session.
    is_interrupted: bool,
}

impl Connection<'_> {
    /// Serves the client. Returns `Ok` if it has sent `DISCONNECT`.
    async fn run(
        &mut self,
        reader: &mut Reader,
        mut inbound: UnboundedReceiver<Inbound>,
    ) -> Result {
        self.session.link.driver.charge_to(&self.client.budget());
        self.writer.charge_to(
            self.client.budget(),
            self.session.link.driver.limits().stall_timeout,
        );
        let mut interruption = pin!(interruption(self.client));
        loop {
            let mut order_deadline: Option<Instant> = None;
            while let Some(packet) = self.codec.decode(reader.buffer())? {
                reader.end_frame();
                if let Packet::Publish(publish) = &packet
                    && self.session.inbound.would_overtake(publish)
                {
                    let deadline =
                        *order_deadline.get_or_insert_with(|| Instant::now() + ORDER_TIMEOUT);
                    Box::pin(self.wait_for_turn(publish, deadline)).await?;
                }
                match packet {
                    Packet::Disconnect(packet) => return self.session.disconnect(&packet),
                    packet @ (Packet::Subscribe(_) | Packet::Unsubscribe(_)) => {
                        Box::pin(self.change_subscriptions(packet, interruption.as_mut())).await?;
                    }
                    packet => self.session.handle(packet, self.codec)?,
                }
                self.session.complete_ready(self.codec)?;
                self.session.link.driver.pace().await;
            }
            self.session.outbound.flush_settled(&self.session.link);
            while let Ok(item) = inbound.try_recv() {
                self.session.receive(item)?;
            }
            if self.writer.is_idle() {
                self.session.encode_deliveries(self.codec, self.writer);
                self.writer.start_batch(&mut self.codec.output);
            }
            let (demand, output) = (
                Demand::Input { assembled: 0 },
                Output::Writer(self.writer, &mut self.codec.output),
            );
            let has_unacked = self.session.outbound.has_unacked();
            tokio::select! {
                error = &mut interruption => {
                    self.is_interrupted = true;
                    return Err(error);
                }
                Some(item) = inbound.recv() => self.session.receive(item)?,
                event = self.session.link.driver.next(reader, demand, output, move || has_unacked) => match event {
                    Ok(Event::Completed(operation, outcome)) => {
                        self.session.complete(operation, outcome, self.codec)?;
                        self.session.complete_ready(self.codec)?;
                    }
                    Ok(Event::Idle) => self.session.inbound.free_spare_memory(),
                    // A client that cannot be written to may have sent packets that the broker has
                    // not read yet.
                    Ok(Event::Input | Event::Writable | Event::HeartbeatDue) | Err(driver::Error::Write(_)) => {}
                    Err(error) => return Err(error.into()),
                },
            }
        }
    }

    /// Waits until the broker has stored the messages that `publish` would overtake.
    async fn wait_for_turn(&mut self, publish: &Publish, deadline: Instant) -> Result {
        while self.session.inbound.would_overtake(publish) {
            let completed = timeout_at(deadline, self.session.link.driver.next_completed()).await;
            match completed {
                Ok(Some((operation, outcome))) => {
                    self.session.complete(operation, outcome, self.codec)?;
                }
                Ok(None) | Err(_) => self.session.inbound.mark_overdue(),
            }
        }
        Ok(())
    }

    /// Handles `SUBSCRIBE` or `UNSUBSCRIBE`, which wait for the store.
    async fn change_subscriptions(
        &mut self,
        packet: Packet,
        interruption: Pin<&mut (impl Future<Output = Error> + Send)>,
    ) -> Result {
        let (session, codec) = (&mut self.session, &mut *self.codec);
        let change = async move {
            match packet {
                Packet::Subscribe(packet) => session.subscribe(packet, codec).await,
                Packet::Unsubscribe(packet) => session.unsubscribe(packet, codec).await,
                packet => session.handle(packet, codec),
            }
        };
        let error = tokio::select! {
            result = change => return result,
            error = interruption => error,
        };
        self.is_interrupted = true;
        Err(error)
    }

    /// Requeues the unacknowledged messages, waits for the client's last packets to take effect,
    /// and closes the provider connection. The broker then publishes the will.
    async fn finish(self, clock: Clock) {
        let Self {
            mut session,
            writer,
            codec,
            client,
            is_interrupted,
        } = self;
        session.outbound.close(&mut session.link);
        let limits = *session.link.driver.limits();

        // Closing the provider connection discards blocked sends. A client regards the messages
        // that need no acknowledgement as sent, so they wait for as long as its user has the memory
        // for them.
        let permit = session.link.driver.reserve_orphaned_sends();
        let has_timeout = permit.is_none();
        let mut deadline = pin!(clock.sleep(limits.close_linger));

        // A failure has been counted or will be repeated by the client, so nothing is left to
        // report.
        while !is_interrupted && session.link.driver.has_pending() {
            tokio::select! {
                biased;
                Some((operation, outcome)) = session.link.driver.next_completed() => {
                    let _ = session.complete(operation, outcome, codec);
                }
                () = &mut deadline, if has_timeout => break,
                _ = interruption(client) => break,
                never = writer.drain(&mut codec.output) => match never {},
            }
        }

        let _ = timeout(
            limits.close_linger,
            session.link.upstream.submit(Command::Close),
        )
        .await;
        while let Some((operation, outcome)) = session.link.driver.try_next_completed() {
            let _ = session.complete(operation, outcome, codec);
        }
    }
}

/// Waits until the broker stops, the session is taken over, or the client's user is modified or
/// removed. Returns the error with which to close the connection.
async fn interruption(client: &Client) -> Error {
    let (mut stopping, eviction) = (client.stopping(), client.eviction());
    tokio::select! {
        () = shutdown_requested(&mut stopping) => Error::silent("the broker is stopping"),
        () = eviction.notified() => match client.lapse() {
            Some(reason) => Error::new(Code::NotAuthorized, reason),
            None => Error::new(Code::TakenOver, "the session was taken over, or its user was modified or removed"),
        },
    }
}
