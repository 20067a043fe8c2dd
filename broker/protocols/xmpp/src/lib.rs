//! The server side of XMPP (RFC 6120), with chat rooms (XEP-0045) as topics. It does not federate.
//!
//! Applications enable the `broker-xmpp` feature of `corriere` and add an `xmpp://` URL to
//! `broker.listen`. The protocol can also be bound directly:
//!
//! ```no_run
//! use corriere_broker_net::{BindError, BrokerContext, Listener, Protocols};
//! use corriere_broker_xmpp::Xmpp;
//!
//! async fn listen(broker: &BrokerContext) -> Result<Listener, BindError> {
//!     let mut protocols = Protocols::default();
//!     protocols.add(|broker, _url, options| Xmpp::new(broker, options));
//!     protocols.bind("xmpp://127.0.0.1:5222", broker).await
//! }
//! ```
//!
//! One task serves each connection. `decoder` splits the input into stanzas, `encoder` writes the
//! broker's stanzas, and `session` translates stanzas to the provider SPI. The event loop in
//! `connection` joins these parts with the connection driver of `corriere-broker-net`.

mod address;
mod connection;
mod decoder;
mod encoder;
mod error;
mod fuzzing;
mod handshake;
mod link;
mod namespaces;
mod options;
mod protocol;
mod session;

pub use fuzzing::fuzz;
pub use options::XmppOptions;
pub use protocol::Xmpp;
