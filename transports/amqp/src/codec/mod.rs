//! Encodes and decodes frames without doing any I/O.
//!
//! The performatives are the types of `fe2o3-amqp-types`. Their decoder trusts the lengths in its input and
//! has no depth limit, so all input is first validated as an [`Encoded`] value. An `Encoded` value can also be
//! read in place, which is how messages and the two per-message performatives are decoded.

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
