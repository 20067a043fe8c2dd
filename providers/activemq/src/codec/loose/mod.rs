//! OpenWire's loose encoding. Unlike the tight encoding, it does not pack booleans into a bit
//! stream. The marshalling cache is not used.
//!
//! - `reader.rs` and `writer.rs` read and write scalars.
//! - `field.rs` encodes each field type.
//! - `nested.rs` encodes nested structures.
//! - `describe.rs` generates the codec of each structure.

mod describe;
mod field;
mod nested;
mod reader;
mod writer;

pub(crate) use describe::describe;
pub(crate) use field::Field;
pub(crate) use nested::{Described, Fields, Nested};
pub(crate) use reader::Reader;
pub(crate) use writer::Writer;

/// Maximum nesting depth of structures. ActiveMQ's own commands are nested at most 5 levels deep.
pub(crate) const MAXIMUM_DEPTH: usize = 16;
