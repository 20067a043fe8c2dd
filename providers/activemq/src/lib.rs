//! The client and the codec for OpenWire, the ActiveMQ wire protocol: versions 9 to 12, with loose
//! encoding and no marshalling cache.
//!
//! Linking this crate registers the provider for `tcp:` and `nio:` URLs, which connects to ActiveMQ
//! or to Corriere's broker. `ssl:` and `nio+ssl:` URLs need the `tls` feature.
//!
//! The codec performs no I/O. [`FrameDecoder`] splits a byte stream into frames, and [`WireFormat`]
//! converts between frames and [`Structure`]s, which are defined in [`structures`]. [`negotiation`]
//! selects the wire format, and [`conversion`] maps OpenWire messages to and from `corriere-core`
//! messages.
//!
//! [`extensions`] describes Corriere's protocol extensions. The hidden modules are shared with the
//! broker's acceptor.
//!
//! Decoding untrusted input yields a value or a typed error. Every length is checked against the
//! rest of the frame before allocating, nesting depth is limited, and class names are treated as
//! plain strings.
//!
//! ```
//! use corriere_activemq::structures::{ConnectionId, SessionId, SessionInfo};
//! use corriere_activemq::{FrameDecoder, Structure, WireFormat};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let format = WireFormat::default();
//! let session = SessionId {
//!     connection_id: "ID:host-1-2-3:1".into(),
//!     value: 1,
//! };
//! let sent = Structure::from(SessionInfo {
//!     command_id: 7,
//!     session_id: session,
//!     ..SessionInfo::default()
//! });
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

mod client;
mod codec;
pub mod dialect;
pub mod durable;
pub mod extensions;
mod fuzzing;
#[doc(hidden)]
pub mod link;
#[doc(hidden)]
pub mod number_map;
#[doc(hidden)]
pub mod topic_query;

pub use client::backlog;
pub use codec::{
    DEFAULT_MAXIMUM_FRAME_SIZE, DecodeError, DecodeErrorKind, EncodeError, EncodeErrorKind,
    FrameDecoder, FrameError, Structure, Version, WireFormat, conversion, negotiation, primitive,
    structures,
};
pub use fuzzing::fuzz;
