//! Converts between bytes and frames. This module performs no I/O.

mod decoder;
mod encoder;
mod frame;
#[cfg(test)]
mod tests;

pub(crate) use decoder::FrameDecoder;
pub(crate) use encoder::{Encoder, FrameBuilder, first_frame};
pub(crate) use frame::{Frame, RawFrame, Version};
