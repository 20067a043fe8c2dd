//! Plugs XMPP into the shared network layer.

use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_broker_net::{
    BrokerContext, Client, LinkedProtocol, ListenOptions, Protocol, Stream, parse_max_frame_size,
};
use corriere_core::url_option::UrlOption;
use tokio::net::TcpStream;

use crate::encoder::Encoder;
use crate::error::Error;
use crate::options::XmppOptions;
use crate::{connection, handshake};

/// The highest limit that a URL can set. The XML parser rejects documents that are not much larger.
const MAX_STANZA_BYTES: usize = 16_000_000;
const _: () = assert!(MAX_STANZA_BYTES < corriere_core::xml::MAX_BYTES);

/// XMPP for clients, with STARTTLS or directly over TLS.
#[derive(Debug)]
pub struct Xmpp {
    broker: BrokerContext,
    options: XmppOptions,
}

impl Xmpp {
    /// Creates the XMPP protocol handler for one of the broker's listen URLs.
    #[must_use]
    pub fn new(broker: BrokerContext, options: XmppOptions) -> Self {
        Self { broker, options }
    }
}

inventory::submit! {
    LinkedProtocol {
        feature: "broker-xmpp",
        add: |protocols| protocols.add(|broker, _, options| Xmpp::new(broker, options)),
    }
}

#[async_trait]
impl Protocol for Xmpp {
    type Options = XmppOptions;

    const NAME: &'static str = "XMPP";
    const SCHEMES: &'static [&'static str] = &["xmpp"];
    const TLS_SCHEMES: &'static [&'static str] = &["xmpp+ssl"];
    const HAS_STARTTLS: bool = true;
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<XmppOptions>>] = &[UrlOption {
        name: "wireFormat.maxFrameSize",
        set: |options, value| {
            let bytes = parse_max_frame_size(value)?;
            if bytes > MAX_STANZA_BYTES {
                return Err("at most 16000000 bytes");
            }
            options.protocol.max_stanza_bytes = bytes;
            Ok(())
        },
    }];

    async fn negotiate_tls(&self, mut socket: TcpStream, peer: SocketAddr) -> Option<TcpStream> {
        let mut encoder = Encoder::default();
        let negotiation =
            handshake::limit_time(handshake::negotiate_tls(&mut socket, &mut encoder));
        let Err(error) = negotiation.await else {
            return Some(socket);
        };
        connection::report(&error, peer, &mut encoder);
        Stream::from(socket).close_with(&encoder.buffer).await;
        None
    }

    async fn serve(self: Arc<Self>, stream: Stream, client: Arc<Client>) {
        connection::serve(&self.broker, &self.options, stream, &client).await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        let mut encoder = Encoder::default();
        encoder.fail(&Error::new("resource-constraint", reason));
        stream.close_with(&encoder.buffer).await;
    }
}
