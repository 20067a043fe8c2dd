//! Converts between bytes and frames. This module performs no I/O.

mod decoder;
mod encoder;
mod frame;
#[cfg(test)]
mod tests;
pub(crate) mod websocket;

pub(crate) use decoder::FrameDecoder;
pub(crate) use encoder::{Encoder, FrameBuilder, Framing};
pub(crate) use frame::{Frame, RawFrame, Version};
