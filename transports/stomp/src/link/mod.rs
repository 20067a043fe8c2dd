//! Socket I/O for a STOMP connection.

mod reader;
mod writer;

pub(crate) use reader::Reader;
pub(crate) use writer::Writer;
