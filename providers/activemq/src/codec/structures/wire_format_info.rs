//! Defines `WireFormatInfo`, the handshake frame that each peer sends first to negotiate the wire
//! format.

use bytes::Bytes;

use crate::codec::error::{DecodeError, DecodeErrorKind, EncodeError};
use crate::codec::loose::{Field, Reader, Writer, describe};
use crate::codec::primitive::{PrimitiveLimits, PrimitiveMap};

describe! {
    /// The wire format settings that a peer proposes. This frame is sent before negotiation, so its
    /// encoding is the same in all versions.
    structure 1 WireFormatInfo {
        /// The magic bytes that identify OpenWire.
        magic: Magic,
        /// The highest version that the sender supports.
        version: i32,
        /// The sender's options, encoded as a primitive map.
        marshalled_properties: Option<Bytes>,
    }
}

impl WireFormatInfo {
    /// The maximum size of a `WireFormatInfo` frame in bytes. The same limit applies to the decoded
    /// size of its properties.
    pub const MAXIMUM_FRAME_SIZE: usize = 128 * 1024;

    const LIMITS: PrimitiveLimits = PrimitiveLimits {
        entries: 64,
        bytes: 512,
        depth: 1,
        memory: Self::MAXIMUM_FRAME_SIZE,
    };

    /// Creates a `WireFormatInfo` with the given version and properties.
    ///
    /// # Errors
    /// Fails if a property cannot be encoded.
    pub fn new(version: i32, properties: &PrimitiveMap) -> Result<Self, EncodeError> {
        Ok(Self {
            magic: Magic,
            version,
            marshalled_properties: Some(properties.encode()?),
        })
    }

    /// Decodes the properties.
    ///
    /// # Errors
    /// Fails if the property map is malformed, contains nested values or has more than 64 entries.
    /// Also fails if a name or value exceeds 512 bytes.
    pub fn properties(&self) -> Result<PrimitiveMap, DecodeError> {
        let Some(bytes) = &self.marshalled_properties else {
            return Ok(PrimitiveMap::default());
        };
        PrimitiveMap::decode(bytes, Self::LIMITS)
            .map(Option::unwrap_or_default)
            .map_err(|error| {
                error
                    .within("marshalled_properties")
                    .within("WireFormatInfo")
            })
    }
}

/// The magic bytes that identify the OpenWire protocol: the ASCII string `ActiveMQ`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Magic;

impl Magic {
    /// The magic bytes as they appear on the wire.
    pub const BYTES: &'static [u8; 8] = b"ActiveMQ";
}

impl Field for Magic {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if reader.array()? == *Self::BYTES {
            return Ok(Self);
        }
        Err(reader.error_at(Self::BYTES.len(), DecodeErrorKind::Magic))
    }

    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        writer.bytes(Self::BYTES);
        Ok(())
    }

    #[cfg(test)]
    fn sample(_source: &mut crate::codec::sample::Source) -> Self {
        Self
    }
}
