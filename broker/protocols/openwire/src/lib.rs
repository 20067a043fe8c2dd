//! OpenWire, the ActiveMQ wire protocol: versions 9 to 12, with loose encoding and no marshalling cache.
//!
//! The codec performs no I/O. [`FrameDecoder`] splits a byte stream into frames, and [`WireFormat`] converts
//! between frames and [`Structure`]s, which are defined in [`structures`]. [`negotiation`] selects the wire
//! format, and [`conversion`] maps OpenWire messages to and from `corriere-core` messages.
//!
//! [`acceptor`] exposes any provider over TCP. [`extensions`] describes Corriere's protocol extensions.
//!
//! Decoding untrusted input yields a value or a typed error. Every length is checked against the rest of the
//! frame before allocating, nesting depth is limited, and class names are treated as plain strings.
//!
//! ```
//! use corriere_openwire::structures::{ConnectionId, SessionId, SessionInfo};
//! use corriere_openwire::{FrameDecoder, Structure, WireFormat};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let format = WireFormat::default();
//! let session = SessionId { connection_id: "ID:host-1-2-3:1".into(), value: 1 };
//! let sent = Structure::from(SessionInfo { command_id: 7, session_id: session, ..SessionInfo::default() });
//!
//! let mut bytes = Vec::new();
//! format.encode(&sent, &mut bytes)?;
//!
//! let mut frames = FrameDecoder::new(format.maximum_frame_size);
//! frames.buffer_mut().extend_from_slice(&bytes);
//! let frame = frames.next_frame()?.expect("the frame is complete");
//! assert_eq!(format.decode(&frame)?, Some(sent));
//! # Ok(())
//! # }
//! ```

pub mod acceptor;
mod client;
mod codec;
mod dialect;
mod durable;
pub mod extensions;
mod fuzzing;
mod link;
mod number_map;

#[doc(hidden)]
pub use client::backlog;
pub use codec::{
    DEFAULT_MAXIMUM_FRAME_SIZE, DecodeError, DecodeErrorKind, EncodeError, EncodeErrorKind, FrameDecoder,
    FrameError, Structure, Version, WireFormat, conversion, negotiation, primitive, structures,
};
#[doc(hidden)]
pub use fuzzing::fuzz;
