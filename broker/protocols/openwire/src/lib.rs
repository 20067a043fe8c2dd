//! The broker's side of OpenWire, the ActiveMQ wire protocol.
//!
//! [`acceptor`] exposes any provider over TCP. The codec and the client are in
//! [`corriere_activemq`].

pub mod acceptor;
