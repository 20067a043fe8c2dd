//! Reads and writes the socket of a connection.

mod reader;
mod writer;

pub(crate) use reader::Reader;
pub(crate) use writer::Writer;
