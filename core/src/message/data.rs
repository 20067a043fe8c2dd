//! The body of a JMS `BytesMessage`, with a reader and a writer that are compatible with Java's
//! `DataInput` and `DataOutput`.

use bytes::Bytes;

use super::{MessageError, modified_utf8};

/// The body of a `BytesMessage`. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BytesBody(Bytes);

impl BytesBody {
    /// Creates a body from raw bytes.
    #[must_use]
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self(bytes.into())
    }

    /// Returns the raw bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns an independent reader positioned at the first byte.
    #[must_use]
    pub fn reader(&self) -> BytesReader {
        BytesReader::new(self.0.clone())
    }

    /// Returns the length in bytes (`getBodyLength`).
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the body is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Builds a bytes body in the big-endian format of Java's `DataOutput`.
///
/// ```
/// use corriere::core::Message;
/// use corriere::core::message::BytesWriter;
///
/// fn main() -> Result<(), corriere::core::MessageError> {
///     let mut writer = BytesWriter::new();
///     writer.write_i32(17).write_bool(true).write_utf("grüße")?;
///     let message = Message::from_bytes(writer);
///
///     let mut reader = message.as_bytes()?.reader();
///     assert_eq!(reader.read_i32()?, 17);
///     assert!(reader.read_bool()?);
///     assert_eq!(reader.read_utf()?, "grüße");
///     assert!(reader.read_i8().is_err());
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct BytesWriter(Vec<u8>);

impl BytesWriter {
    /// Creates an empty writer.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Writes raw bytes without a length prefix.
    pub fn write_bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    /// Writes a boolean as one byte: 1 for `true` and 0 for `false`.
    pub fn write_bool(&mut self, value: bool) -> &mut Self {
        self.write_bytes(&[value.into()])
    }

    /// Writes a string as modified UTF-8 with a 16-bit length prefix (`writeUTF`).
    ///
    /// # Errors
    /// Returns [`MessageError::TextTooLong`] and writes nothing if the encoding exceeds 65,535
    /// bytes.
    pub fn write_utf(&mut self, text: &str) -> Result<&mut Self, MessageError> {
        let length = modified_utf8::encoded_len(text);
        let prefix = u16::try_from(length).map_err(|_| MessageError::TextTooLong { length })?;
        self.write_u16(prefix);
        modified_utf8::encode(text, &mut self.0);
        Ok(self)
    }

    /// Returns the written bytes.
    #[must_use]
    pub fn finish(self) -> Bytes {
        self.0.into()
    }
}

impl From<BytesWriter> for Bytes {
    fn from(writer: BytesWriter) -> Self {
        writer.finish()
    }
}

/// Reads a bytes body in the big-endian format of Java's `DataInput`. A failed read consumes no
/// input.
#[derive(Clone, Debug)]
pub struct BytesReader {
    bytes: Bytes,
    position: usize,
}

impl BytesReader {
    /// Creates a reader positioned at the first byte.
    #[must_use]
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self {
            bytes: bytes.into(),
            position: 0,
        }
    }

    /// Reads up to `buffer.len()` bytes, like JMS `readBytes`. Returns the number of bytes read, or
    /// `None` at the end of the body.
    pub fn read_bytes(&mut self, buffer: &mut [u8]) -> Option<usize> {
        let rest = self.rest();
        if rest.is_empty() {
            return None;
        }
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        self.position += count;
        Some(count)
    }

    /// Reads one byte and returns `true` if it is non-zero.
    ///
    /// # Errors
    /// Returns [`MessageError::EndOfStream`] at the end of the body.
    pub fn read_bool(&mut self) -> Result<bool, MessageError> {
        self.read_u8().map(|byte| byte != 0)
    }

    /// Reads a modified UTF-8 string with a 16-bit length prefix (`readUTF`).
    ///
    /// # Errors
    /// Returns [`MessageError::EndOfStream`] if it is truncated, or [`MessageError::Encoding`] if
    /// malformed.
    pub fn read_utf(&mut self) -> Result<String, MessageError> {
        let rest = self.rest();
        let (prefix, rest) = rest.split_first_chunk().ok_or(MessageError::EndOfStream)?;
        let length = usize::from(u16::from_be_bytes(*prefix));
        let encoded = rest.get(..length).ok_or(MessageError::EndOfStream)?;

        let start = self.position + prefix.len();
        let text = modified_utf8::decode(encoded).map_err(|error| match error {
            MessageError::Encoding { offset } => MessageError::Encoding {
                offset: start + offset,
            },
            other => other,
        })?;
        let text = text.into_owned();

        self.position = start + length;
        Ok(text)
    }

    /// Returns the number of unread bytes.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.rest().len()
    }

    fn rest(&self) -> &[u8] {
        self.bytes.get(self.position..).unwrap_or_default()
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], MessageError> {
        let array = *self.rest().first_chunk().ok_or(MessageError::EndOfStream)?;
        self.position += N;
        Ok(array)
    }
}

macro_rules! numbers {
    ($($type:ty: $write:ident, $read:ident, $java:literal;)*) => {
        impl BytesWriter {$(
            #[doc = concat!("Writes ", $java, ".")]
            pub fn $write(&mut self, value: $type) -> &mut Self {
                self.write_bytes(&value.to_be_bytes())
            }
        )*}

        impl BytesReader {$(
            #[doc = concat!("Reads ", $java, ".")]
            ///
            /// # Errors
            /// Returns [`MessageError::EndOfStream`] if too few bytes remain.
            pub fn $read(&mut self) -> Result<$type, MessageError> {
                self.array().map(<$type>::from_be_bytes)
            }
        )*}
    };
}

numbers! {
    i8: write_i8, read_i8, "a `byte`";
    u8: write_u8, read_u8, "an unsigned `byte`";
    i16: write_i16, read_i16, "a `short`";
    u16: write_u16, read_u16, "an unsigned `short`, or a `char`, which is one UTF-16 unit";
    i32: write_i32, read_i32, "an `int`";
    i64: write_i64, read_i64, "a `long`";
    f32: write_f32, read_f32, "a `float`, preserving its bit pattern";
    f64: write_f64, read_f64, "a `double`, preserving its bit pattern";
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encoding_matches_java_data_output() {
        let mut writer = BytesWriter::new();
        writer
            .write_bool(true)
            .write_i8(-1)
            .write_i16(0x0102)
            .write_i32(-2)
            .write_i64(3)
            .write_f32(1.0);
        writer
            .write_f64(-2.0)
            .write_u16(0xfffe)
            .write_u8(0xfd)
            .write_utf("aé\0")
            .unwrap()
            .write_bytes(b"xy");
        let expected = b"\x01\xff\x01\x02\xff\xff\xff\xfe\0\0\0\0\0\0\0\x03\x3f\x80\0\0\
            \xc0\0\0\0\0\0\0\0\xff\xfe\xfd\0\x05a\xc3\xa9\xc0\x80xy";
        assert_eq!(writer.finish().as_ref(), expected);
    }

    #[test]
    fn failed_read_does_not_advance_the_reader() {
        let mut reader = BytesReader::new(&b"\0\x05abc"[..]);
        assert_eq!(reader.read_i64(), Err(MessageError::EndOfStream));
        assert_eq!(
            reader.read_utf(),
            Err(MessageError::EndOfStream),
            "the prefix declares five bytes but only three follow"
        );
        assert_eq!(reader.remaining(), 5);
        assert_eq!(reader.read_i16(), Ok(5));
        let mut buffer = [0; 8];
        assert_eq!(reader.read_bytes(&mut buffer), Some(3));
        assert_eq!(&buffer[..4], b"abc\0");
        assert_eq!(reader.read_bytes(&mut buffer), None);
        assert_eq!(reader.read_bool(), Err(MessageError::EndOfStream));
    }

    #[test]
    fn invalid_utf_error_reports_the_offset_from_the_start_of_the_body() {
        let mut reader = BytesReader::new(&b"\x07\0\x03ab\xff\x08"[..]);
        assert_eq!(reader.read_i8(), Ok(7));
        assert_eq!(reader.read_utf(), Err(MessageError::Encoding { offset: 5 }));
        assert_eq!(reader.remaining(), 6);
    }

    #[test]
    fn write_utf_fails_and_writes_nothing_if_the_string_is_too_long() {
        let mut writer = BytesWriter::new();
        assert!(writer.write_utf(&"a".repeat(65_535)).is_ok());
        let mut writer = BytesWriter::new();
        let rejected = writer.write_utf(&"\0".repeat(32_768)).map(|_| ());
        assert_eq!(rejected, Err(MessageError::TextTooLong { length: 65_536 }));
        assert!(writer.finish().is_empty());
    }

    proptest! {
        #[test]
        fn written_values_round_trip(
            boolean: bool, byte: i8, short: i16, unit: u16, int: i32, long: i64, float: u32, double: u64,
            text in prop::collection::vec(any::<char>(), 0..40).prop_map(String::from_iter), tail: Vec<u8>,
        ) {
            let mut writer = BytesWriter::new();
            writer.write_f32(f32::from_bits(float)).write_utf(&text).unwrap().write_bool(boolean).write_i8(byte);
            writer.write_i16(short).write_u16(unit).write_i32(int).write_i64(long);
            writer.write_f64(f64::from_bits(double)).write_bytes(&tail);

            let mut reader = BytesBody::new(writer).reader();
            prop_assert_eq!(reader.read_f32().unwrap().to_bits(), float);
            prop_assert_eq!(reader.read_utf().unwrap(), text);
            prop_assert_eq!(reader.read_bool().unwrap(), boolean);
            prop_assert_eq!(reader.read_i8().unwrap(), byte);
            prop_assert_eq!(reader.read_i16().unwrap(), short);
            prop_assert_eq!(reader.read_u16().unwrap(), unit);
            prop_assert_eq!(reader.read_i32().unwrap(), int);
            prop_assert_eq!(reader.read_i64().unwrap(), long);
            prop_assert_eq!(reader.read_f64().unwrap().to_bits(), double);
            prop_assert_eq!(reader.remaining(), tail.len());
        }

        #[test]
        fn reader_advances_only_on_successful_reads(bytes: Vec<u8>, reads: Vec<u8>) {
            let mut reader = BytesReader::new(bytes);
            for read in reads {
                let before = reader.remaining();
                let failed = match read % 6 {
                    0 => reader.read_utf().is_err(),
                    1 => reader.read_i8().is_err(),
                    2 => reader.read_i16().is_err(),
                    3 => reader.read_f64().is_err(),
                    4 => reader.read_bytes(&mut [0; 3]).is_none(),
                    _ => reader.read_bool().is_err(),
                };
                prop_assert_eq!(failed, reader.remaining() == before);
            }
        }
    }
}
