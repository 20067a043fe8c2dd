//! Runs a connection's event loop and shuts the connection down.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use corriere_broker_net::driver::{
    self, Demand, Driver, Event, Output, Pending, Reader, SMALL_FRAME_BYTES, Writer,
};
use corriere_broker_net::{
    BrokerContext, Client, Inbound, Stream, inbound_channel, shutdown_requested,
};
use corriere_core::Clock;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::decoder::{Decoder, Frame};
use crate::encoder::Encoder;
use crate::error::{Error, Result};
use crate::handshake;
use crate::link::Link;
use crate::options::XmppOptions;
use crate::session::{Request, Session};

/// The time without output after which the broker sends a space, so that TCP detects a client that
/// has vanished.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) async fn serve(
    broker: &BrokerContext,
    options: &XmppOptions,
    stream: Stream,
    client: &Client,
) {
    // The writer batches stanzas itself. If the socket is broken, the first read reports it.
    let _ = stream.set_nodelay(true);
    let (read, write) = stream.into_split();
    let mut link = Link {
        reader: Reader::new(read),
        decoder: Decoder::new(SMALL_FRAME_BYTES),
        writer: Writer::new(write),
        encoder: Encoder::default(),
    };
    let (limits, (sink, inbound)) = (broker.network.limits(), inbound_channel());
    let login = Box::pin(handshake::accept(broker, options, client, &mut link, sink));
    let login = handshake::limit_time(login).await;
    let result = match login {
        Ok(login) => {
            let mut connection = Connection {
                session: Session::new(login, broker),
                driver: Driver::new(Pending::in_order(), limits, broker.provider.clock()),
                link: &mut link,
                client,
            };
            let result = connection.run(inbound).await;
            connection.finish(broker.provider.clock(), result).await
        }
        Err(error) => Err(error),
    };
    match result {
        Ok(()) => link.encoder.close(),
        Err(error) => report(&error, client.address(), &mut link.encoder),
    }

    driver::close(
        link.reader,
        link.writer,
        link.encoder.buffer,
        limits.close_linger,
    )
    .await;
}

/// Logs the error that ends a stream, and encodes it for the client.
pub(crate) fn report(error: &Error, peer: SocketAddr, encoder: &mut Encoder) {
    if error.condition.is_some() {
        tracing::warn!(%peer, %error, "closing XMPP connection");
    } else {
        tracing::debug!(%peer, %error, "closing XMPP connection");
    }
    encoder.fail(error);
}

struct Connection<'a> {
    session: Session,
    driver: Driver<Request>,
    link: &'a mut Link,
    client: &'a Client,
}

impl Connection<'_> {
    /// Serves the client until it ends the stream or closes the socket.
    async fn run(&mut self, mut inbound: UnboundedReceiver<Inbound>) -> Result {
        let Self {
            session,
            driver,
            link,
            client,
        } = self;
        driver.charge_to(&client.budget());
        link.writer
            .charge_to(client.budget(), driver.limits().stall_timeout);
        link.writer.set_heartbeat_interval(Some(KEEPALIVE_INTERVAL));
        let mut interruption = pin!(interruption(client));
        // A response can be much larger than its request, so the driver must also admit the
        // buffered stanzas.
        let mut is_admitted = true;
        let mut is_writable = true;
        loop {
            while is_admitted && let Some(frame) = link.next_buffered()? {
                let Frame::Stanza(markup) = frame else {
                    return Ok(());
                };
                let stanza = markup.parse()?;
                session.handle(&stanza, driver, &mut link.encoder).await?;
                while let Some((request, outcome)) = driver.try_next_completed() {
                    request.answer(outcome, &mut link.encoder)?;
                }
                driver.pace().await;
                is_admitted = driver.may_continue(link.encoder.buffer.len());
            }
            if !is_writable {
                // Blocked sends can delay the end of the input, and these subscriptions could be
                // what blocks them.
                session.unsubscribe_all();
            }
            while let Ok(item) = inbound.try_recv() {
                session.receive(item, &mut link.encoder)?;
            }
            if link.writer.is_idle() {
                session.encode_deliveries(&mut link.encoder, &mut link.writer);
                link.writer.start_batch(&mut link.encoder.buffer);
            }

            let demand = if is_admitted {
                Demand::Input { assembled: 0 }
            } else {
                Demand::Memory(0)
            };
            let output = Output::Writer(&mut link.writer, &mut link.encoder.buffer);
            tokio::select! {
                error = &mut interruption => return Err(error),
                Some(item) = inbound.recv() => session.receive(item, &mut link.encoder)?,
                event = driver.next(&mut link.reader, demand, output, || false) => match event {
                    Ok(Event::Input) => is_admitted = true,
                    Ok(Event::Completed(request, outcome)) => request.answer(outcome, &mut link.encoder)?,
                    Ok(Event::HeartbeatDue) => link.encoder.buffer.push(b' '),
                    Ok(Event::Writable | Event::Idle) => {}
                    // A client that cannot be written to may have sent messages that the broker has
                    // not read yet.
                    Err(driver::Error::Write(_)) => is_writable = false,
                    Err(driver::Error::Closed | driver::Error::Read(_)) => return Ok(()),
                    Err(error) => return Err(error.into()),
                },
            }
        }
    }

    /// Waits for the broker to confirm the client's messages, and closes the provider connection.
    /// Returns `result`, or the error that has ended the provider connection meanwhile.
    async fn finish(self, clock: Clock, mut result: Result) -> Result {
        let Self {
            mut session,
            mut driver,
            link,
            client,
        } = self;
        driver.stop_reading(&mut link.reader);
        session.unsubscribe_all();

        // Closing the provider connection discards blocked sends, so they first get time to
        // complete.
        let permit = driver.reserve_orphaned_sends();
        let patience = if permit.is_some() {
            driver.limits().stall_timeout
        } else {
            Duration::ZERO
        };
        // A client that has simply disconnected regards its messages as sent, so a timeout would
        // lose them.
        let has_timeout = result.is_err() || permit.is_none();
        let mut closed = None;
        while driver.has_pending() {
            tokio::select! {
                biased;
                Some((request, outcome)) = driver.next_completed() => {
                    // The answer to an `iq` would vouch for earlier messages whose fate may be
                    // unknown.
                    if (result.is_ok() || matches!(request, Request::Message { .. }))
                        && let Err(error) = request.answer(outcome, &mut link.encoder)
                    {
                        result = Err(error);
                    }
                }
                () = clock.sleep(patience), if has_timeout && closed.is_none() => closed = Some(session.close()),
                _ = interruption(client), if closed.is_none() => closed = Some(session.close()),
                never = link.writer.drain(&mut link.encoder.buffer) => match never {},
            }
        }
        // The command fails only if the broker has already closed the connection.
        let _ = closed.unwrap_or_else(|| session.close()).await;
        result
    }
}

/// Waits until the broker stops, or the client's user is modified or removed. Returns the error
/// with which to close the connection.
async fn interruption(client: &Client) -> Error {
    let (mut stopping, eviction) = (client.stopping(), client.eviction());
    tokio::select! {
        () = shutdown_requested(&mut stopping) => Error::silent("the broker is stopping"),
        () = eviction.notified() => {
            Error::new("reset", client.lapse().unwrap_or("the user was modified or removed"))
        }
    }
}
