//! The AMQP 1.0 acceptor of the Corriere broker.
//!
//! [`Amqp`] translates between AMQP frames and the provider SPI, following the AMQP JMS mapping.
//! The network layer supplies authentication, permissions, TLS and connection limits, and the
//! broker makes all delivery decisions. Applications enable the `broker-amqp` feature of `corriere`
//! and add an `amqp://` or `ws://` URL to `broker.listen`.

mod address;
mod codec;
mod connection;
mod error;
mod fuzz;
mod handshake;
mod message;
mod options;
mod protocol;
mod socket;

pub use fuzz::fuzz;
pub use options::AmqpOptions;
pub use protocol::Amqp;
