//! Adapts `corriere-socket` to OpenWire, for both the acceptor and the client: the handshake, and
//! reading and writing commands.

mod error;
mod handshake;
mod outbox;
mod reader;
mod writer;

pub use error::LinkError;
pub use handshake::handshake;
pub use outbox::Outbox;
pub use reader::CommandReader;
pub use writer::{CommandWriter, OutboxItem, drain_outbox};

#[cfg(test)]
mod tests;
