//! The server side of MQTT 3.1, 3.1.1 and 5, over TCP and over WebSocket, with ActiveMQ's topic
//! mapping.
//!
//! Applications enable the `broker-mqtt` feature of `corriere` and add an `mqtt://` or `ws://` URL
//! to `broker.listen`. The protocol can also be bound directly:
//!
//! ```no_run
//! use corriere_broker_mqtt::Mqtt;
//! use corriere_broker_net::{BindError, BrokerContext, Listener, Protocols};
//!
//! async fn listen(broker: &BrokerContext) -> Result<Listener, BindError> {
//!     let mut protocols = Protocols::default();
//!     protocols.add(|broker, _url, options| Mqtt::new(broker, options));
//!     protocols.bind("mqtt://127.0.0.1:1883", broker).await
//! }
//! ```
//!
//! An MQTT session is a [mailbox](corriere_core::provider::MailboxCommand) in the broker, which
//! routes its messages, publishes its will and expires it. This crate keeps nothing between
//! connections.
//!
//! One task serves each connection. `codec` converts between bytes and MQTT 5 packets, whichever
//! version the client speaks. `session` translates the packets to the provider SPI: `inbound`
//! handles what the client publishes, and `outbound` what it receives. The event loop in
//! `connection` joins these parts with the connection driver of `corriere-broker-net`.

mod codec;
mod connection;
mod error;
mod filters;
mod fuzzing;
mod handshake;
mod inbound;
mod link;
mod message;
mod options;
mod outbound;
mod protocol;
mod session;
mod topic;

pub use fuzzing::fuzz;
pub use options::MqttOptions;
pub use protocol::Mqtt;
