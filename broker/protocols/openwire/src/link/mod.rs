//! Adapts the connection driver to OpenWire, for both the acceptor and the client: the handshake, and reading and
//! writing commands.

mod error;
mod handshake;
mod outbox;
mod reader;
mod writer;

pub(crate) use error::LinkError;
pub(crate) use handshake::handshake;
pub(crate) use outbox::Outbox;
pub(crate) use reader::CommandReader;
pub(crate) use writer::{CommandWriter, OutboxItem, drain_outbox};

#[cfg(test)]
mod tests;
