//! Socket I/O shared by the acceptor and the client: the handshake, reading and writing commands, keep-alives
//! and inactivity timeouts.

mod error;
mod handshake;
mod outbox;
mod reader;
mod writer;

pub(crate) use error::LinkError;
pub(crate) use handshake::handshake;
pub(crate) use outbox::Outbox;
pub(crate) use reader::CommandReader;
pub(crate) use writer::{CommandWriter, drain_outbox};

#[cfg(test)]
mod tests;
