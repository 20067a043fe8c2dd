//! ActiveMQ's `udp://` transport, as an adapter that presents each client to the OpenWire acceptor
//! as a byte stream.
//!
//! The transport has no handshake and no acknowledgements. Both are built from one habit of the
//! Java client: it answers a datagram that is numbered too far ahead by asking for the replay of
//! all that it misses. A *probe* is such a datagram, numbered with a secret cookie. The answer
//! proves the client's address, confirms the datagrams that it has, and reveals by its own sequence
//! number whether the client's last datagrams were lost.
//!
//! An address without a connection gets only a probe, whose cookie is a keyed hash of the address.
//! Its datagram is dropped, and the connection that the answer opens asks for it again.

mod datagram;
mod inbound;
mod link;
mod outbound;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::{Structure, WireFormat};
use corriere_broker_net::{
    Client, DatagramLink, Greeting, LinkedProtocol, ListenOptions, Protocol, Stream,
};
use corriere_core::provider::ProviderError;
use corriere_core::quota::{Charge, Resource};
use corriere_core::url_option::UrlOption;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use self::datagram::{Content, DATAGRAM_BYTES, RESET};
use self::link::{FREE_INPUT_BYTES, Link, RETRY_INTERVAL};
use super::protocol::OpenWire;

/// OpenWire over UDP, for use with [`Protocols`](corriere_broker_net::Protocols).
#[derive(Debug)]
pub struct OpenWireUdp {
    inner: Arc<OpenWire>,
    cookie_key: RandomState,
}

impl OpenWireUdp {
    /// Creates the handler that passes UDP clients to `inner`.
    #[must_use]
    pub fn new(inner: OpenWire) -> Self {
        Self {
            inner: Arc::new(inner),
            cookie_key: RandomState::new(),
        }
    }
}

inventory::submit! {
    LinkedProtocol {
        feature: "broker-udp",
        add: |protocols| {
            protocols.add(|broker, url, options| OpenWireUdp::new(OpenWire::for_broker(broker, url, options)));
        },
    }
}

#[async_trait]
impl Protocol for OpenWireUdp {
    type Options = WireFormatOptions;

    const NAME: &'static str = OpenWire::NAME;
    const SCHEMES: &'static [&'static str] = &["udp"];
    const TLS_SCHEMES: &'static [&'static str] = &[];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<WireFormatOptions>>] =
        OpenWire::URL_OPTIONS;
    const USES_DATAGRAMS: bool = true;

    fn greet(&self, address: SocketAddr, bytes: &[u8]) -> Greeting {
        let cookie = datagram::cookie(self.cookie_key.hash_one(address));
        // Probes and resets do not parse, so two brokers cannot be made to answer each other
        // forever.
        match datagram::parse(bytes) {
            None => Greeting::Ignore,
            Some((_, Content::Replay { first: 1, last })) if last == cookie => {
                let now = Instant::now();
                let cookie = datagram::cookie(self.cookie_key.hash_one((address, now)));
                let link = Link::new(cookie, self.inner.0.wire_options.maximum_inactivity, now);
                Greeting::Accept(Arc::new(Peer {
                    address,
                    link: Mutex::new(link),
                    received: Notify::new(),
                }))
            }
            // The client is in the middle of a connection that has ended, for example in a restart.
            Some((_, Content::Replay { last, .. })) if last == cookie => {
                Greeting::Reply(RESET.to_vec())
            }
            Some(_) => Greeting::Reply(datagram::probe(cookie)),
        }
    }

    async fn serve(self: Arc<Self>, stream: Stream, client: Arc<Client>) {
        Arc::clone(&self.inner).serve(stream, client).await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        Arc::clone(&self.inner).reject(stream, reason).await;
    }
}

#[derive(Debug)]
struct Peer {
    address: SocketAddr,
    link: Mutex<Link>,
    received: Notify,
}

#[async_trait]
impl DatagramLink for Peer {
    fn receive(&self, bytes: &[u8]) {
        self.link.lock().handle_datagram(bytes, Instant::now());
        self.received.notify_one();
    }

    async fn relay(&self, socket: &UdpSocket, pipe: DuplexStream, client: Option<&Client>) {
        let (mut reader, mut writer) = tokio::io::split(pipe);
        // `None` after the end of the input.
        let mut input = Some(Bytes::new());
        let mut output = vec![0_u8; DATAGRAM_BYTES];
        let (mut is_reading, mut is_writing) = (true, true);
        let mut charge: Option<Charge> = None;
        loop {
            let now = Instant::now();
            let (transmit, deadline, wants_output, is_closed) = {
                let mut link = self.link.lock();
                if let Some(client) = client {
                    link.is_authenticated = client.is_authenticated();
                    if let Err(error) = charge_input(client, link.held_input_bytes(), &mut charge) {
                        link.fail(error.to_string(), now);
                    }
                }
                if input.as_ref().is_some_and(Bytes::is_empty) {
                    input = link.poll_input();
                }
                (
                    link.poll_transmit(now),
                    link.deadline(),
                    link.wants_output(),
                    link.is_closed(),
                )
            };
            for bytes in transmit {
                // A datagram that cannot be sent is a lost datagram.
                let _ = socket.send_to(&bytes, self.address).await;
            }
            if is_closed {
                break;
            }
            if input.is_none() {
                // Shutting down a pipe cannot fail, and can be repeated.
                let _ = writer.shutdown().await;
            }
            let unwritten = input.clone().unwrap_or_default();
            tokio::select! {
                () = self.received.notified() => {}
                () = sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => {}
                written = writer.write(&unwritten), if is_writing && !unwritten.is_empty() => {
                    match (written, &mut input) {
                        (Ok(count), Some(input)) => input.advance(count),
                        // The acceptor has gone, which the reader notices too.
                        _ => is_writing = false,
                    }
                }
                read = reader.read(&mut output), if is_reading && wants_output => {
                    let count = read.unwrap_or(0);
                    is_reading = count > 0;
                    self.link.lock().handle_output(&output[..count], Instant::now());
                }
            }
        }

        let link = self.link.lock();
        let discarded_bytes = link.held_input_bytes() + input.map_or(0, |rest| rest.len());
        match &link.error {
            Some(error) => {
                tracing::warn!(peer = %self.address, discarded_bytes, "closed connection: {error}");
            }
            None if discarded_bytes > 0 && link.is_authenticated => {
                tracing::warn!(peer = %self.address, discarded_bytes, "UDP connection closed with unread input");
            }
            None => {}
        }
    }
}

/// Charges the input that a link holds to the client's user.
fn charge_input(
    client: &Client,
    held_bytes: usize,
    charge: &mut Option<Charge>,
) -> Result<(), ProviderError> {
    *charge = None;
    if held_bytes <= FREE_INPUT_BYTES {
        return Ok(());
    }
    let (account, amount) = (client.account(), held_bytes as u64);
    match account.charge(Resource::BufferedBytes, amount) {
        Ok(granted) => {
            *charge = Some(granted);
            Ok(())
        }
        // The input stays in memory until the connection has closed.
        Err(error) => {
            *charge = Some(account.charge_unchecked(Resource::BufferedBytes, amount));
            Err(error)
        }
    }
}

/// Encodes one of the adapter's own short commands.
fn encode(command: impl Into<Structure>) -> Vec<u8> {
    let mut frame = Vec::new();
    WireFormat::default()
        .encode(&command.into(), &mut frame)
        .expect("a short command should encode");
    frame
}

/// Passes datagrams, each preceded by its length in two bytes, to a connection, which gets its
/// input back as output.
///
/// # Panics
/// Panics if the connection sends a datagram that the client cannot receive.
pub fn fuzz_udp(mut bytes: &[u8]) {
    /// The cookie in the seeds.
    const COOKIE: u32 = 0x6000_0000;
    let mut now = Instant::now();
    let mut link = Link::new(COOKIE, None, now);
    link.handle_datagram(&datagram::answer(3, 1, COOKIE), now);
    while let Some((length, rest)) = bytes.split_first_chunk::<2>() {
        let (received, rest) =
            rest.split_at(rest.len().min(usize::from(u16::from_be_bytes(*length))));
        bytes = rest;
        now += RETRY_INTERVAL;
        link.handle_datagram(received, now);
        if let Some(input) = link.poll_input()
            && !input.is_empty()
        {
            link.handle_output(&input, now);
        }
        assert!(
            link.poll_transmit(now)
                .iter()
                .all(|sent| sent.len() <= DATAGRAM_BYTES)
        );
    }
}
