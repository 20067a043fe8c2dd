//! Encodes and decodes frames without doing any I/O.
//!
//! Performatives use the types from `fe2o3-amqp-types`. That crate's decoder trusts length fields
//! and has no depth limit, so all input is first validated as an [`Encoded`] value. Messages,
//! transfers and dispositions are read directly from the `Encoded` value, which avoids allocations.

mod format_code;
mod frame;
mod output;
mod reader;
mod writer;

pub(crate) use frame::{
    Frame, FrameKind, MAX_FRAME_BYTES, MIN_FRAME_BYTES, deserialize, has_symbol, symbols,
};
pub(crate) use output::Output;
pub(crate) use reader::{Descriptor, Encoded, Items, Value};
pub(crate) use writer::{Writer, write_with_content};
