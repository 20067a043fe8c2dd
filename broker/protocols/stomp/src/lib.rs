//! The server side of STOMP 1.0, 1.1 and 1.2, over TCP and over WebSocket, with ActiveMQ's
//! extensions.
//!
//! Applications enable the `broker-stomp` feature of `corriere` and add a `stomp://` or `ws://` URL
//! to `broker.listen`. The protocol can also be bound directly:
//!
//! ```no_run
//! use corriere_broker_net::{BindError, BrokerContext, Listener, Protocols};
//! use corriere_broker_stomp::Stomp;
//!
//! async fn listen(broker: &BrokerContext) -> Result<Listener, BindError> {
//!     let mut protocols = Protocols::default();
//!     protocols.add(|broker, _url, options| Stomp::new(broker, options));
//!     protocols.bind("stomp://127.0.0.1:61613", broker).await
//! }
//! ```
//!
//! One task serves each connection. The `codec` module converts between bytes and frames without
//! doing I/O, and `session` translates frames to the provider SPI. The event loop in `connection`
//! joins these parts with the connection driver of `corriere-broker-net`.

mod codec;
mod connection;
mod error;
mod fuzzing;
mod handshake;
mod input;
mod message;
mod options;
mod protocol;
mod receipts;
mod send_order;
mod session;

pub use fuzzing::fuzz;
pub use options::StompOptions;
pub use protocol::Stomp;
