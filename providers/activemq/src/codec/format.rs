//! The negotiated encoding settings.

use crate::codec::version::Version;

/// The default frame size limit: 100 MiB.
pub const DEFAULT_MAXIMUM_FRAME_SIZE: usize = 100 * 1024 * 1024;

/// The encoding settings of a connection, which apply in both directions.
///
/// The initial [`WireFormatInfo`](crate::structures::WireFormatInfo) uses [`WireFormat::default`].
/// Later frames use the result of [`negotiation`](crate::codec::negotiation).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireFormat {
    /// The protocol version, which determines the fields of each structure.
    pub version: Version,
    /// Whether exceptions include their stack trace and cause.
    pub stack_traces: bool,
    /// The frame size limit in bytes, excluding the size prefix.
    pub maximum_frame_size: usize,
}

impl Default for WireFormat {
    fn default() -> Self {
        Self {
            version: Version::MAXIMUM,
            stack_traces: false,
            maximum_frame_size: DEFAULT_MAXIMUM_FRAME_SIZE,
        }
    }
}
