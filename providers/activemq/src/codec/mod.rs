//! The sans-I/O OpenWire codec, shared by the client and the acceptor.

pub mod conversion;
mod error;
mod format;
mod frame;
mod loose;
mod marshal;
mod memo;
pub mod negotiation;
pub mod primitive;
pub mod structures;
mod version;

pub use error::{DecodeError, DecodeErrorKind, EncodeError, EncodeErrorKind};
pub use format::{DEFAULT_MAXIMUM_FRAME_SIZE, WireFormat};
pub use frame::{FrameDecoder, FrameError};
pub(crate) use frame::{complete_frame_size, split_frame};
pub use structures::Structure;
pub use version::Version;

#[cfg(test)]
mod sample;
#[cfg(test)]
mod tests;
