//! Encodes OpenWire structures into frames, and decodes frames into structures.

use bytes::Bytes;

use super::error::{DecodeError, EncodeError, EncodeErrorKind};
use super::format::WireFormat;
use super::frame::MAX_FRAME_BYTES;
use super::loose::{Nested, Reader, Writer};
use super::structures::Structure;

/// The type code of the null command.
const NULL: u8 = 0;

impl WireFormat {
    /// Appends `structure` to `target` as a size-prefixed frame.
    ///
    /// # Errors
    /// Fails if a field cannot be encoded or the frame is too large. `target` is then left
    /// unchanged.
    pub fn encode(&self, structure: &Structure, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        self.encode_with(structure.name(), target, |writer| {
            writer.u8(structure.data_type());
            structure.write_fields(writer)
        })
    }

    /// Like [`WireFormat::encode`], but calls `write` for the type code and the fields of the
    /// structure `name`.
    pub(super) fn encode_with(
        &self,
        name: &'static str,
        target: &mut Vec<u8>,
        write: impl FnOnce(&mut Writer<'_>) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        let start = target.len();
        let result = self
            .append(target, write)
            .map_err(|error| error.within(name));
        if result.is_err() {
            target.truncate(start);
        }
        result
    }

    /// Decodes a frame whose size prefix has been removed. Returns `None` for the null command.
    ///
    /// Byte arrays in the result share memory with `frame`.
    ///
    /// # Errors
    /// Fails if the frame is malformed. The error identifies the field and byte offset.
    pub fn decode(&self, frame: &Bytes) -> Result<Option<Structure>, DecodeError> {
        let mut reader = Reader::new(frame, *self);
        let data_type = reader.u8().map_err(|error| error.within("frame"))?;
        let name = Structure::name_of(data_type).unwrap_or("frame");
        Self::decode_rest(data_type, &mut reader).map_err(|error| error.within(name))
    }

    fn decode_rest(
        data_type: u8,
        reader: &mut Reader<'_>,
    ) -> Result<Option<Structure>, DecodeError> {
        let structure = if data_type == NULL {
            None
        } else {
            Some(Structure::read_as(data_type, reader)?)
        };
        reader.finish()?;
        Ok(structure)
    }

    fn append(
        &self,
        target: &mut Vec<u8>,
        write: impl FnOnce(&mut Writer<'_>) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        let start = target.len();
        target.extend_from_slice(&[0; 4]);
        write(&mut Writer::new(target, *self))?;
        let size = target.len() - start - 4;
        let maximum = self.maximum_frame_size.min(MAX_FRAME_BYTES);
        let prefix = match u32::try_from(size) {
            Ok(prefix) if size <= maximum => prefix,
            _ => return Err(EncodeError::new(EncodeErrorKind::Frame { size, maximum })),
        };
        if let Some(slot) = target.get_mut(start..start + 4) {
            slot.copy_from_slice(&prefix.to_be_bytes());
        }
        Ok(())
    }
}
