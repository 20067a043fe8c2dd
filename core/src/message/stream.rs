//! The body of a JMS `StreamMessage`.

use std::sync::Arc;

use super::{FromValue, MessageError, Value};

/// The body of a `StreamMessage`: a sequence of typed values. Cloning is cheap.
///
/// ```
/// use corriere::core::message::StreamBody;
///
/// fn main() -> Result<(), corriere::core::MessageError> {
///     let mut body = StreamBody::new();
///     body.push("A-17").push(3);
///
///     let mut reader = body.reader();
///     assert_eq!(reader.read::<String>()?, "A-17");
///     assert!(reader.read::<bool>().is_err());
///     assert_eq!(reader.read::<i32>()?, 3, "a failed read does not advance");
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamBody {
    items: Arc<Vec<Value>>,
    size: usize,
}

impl StreamBody {
    /// Creates an empty stream.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends an item.
    pub fn push(&mut self, value: impl Into<Value>) -> &mut Self {
        let value = value.into();
        self.size += value.size();
        Arc::make_mut(&mut self.items).push(value);
        self
    }

    /// Returns an independent reader positioned at the first item.
    #[must_use]
    pub fn reader(&self) -> StreamReader {
        StreamReader {
            items: Arc::clone(&self.items),
            position: 0,
            bytes_read: None,
        }
    }

    /// Iterates over the items without converting them.
    pub fn iter(&self) -> impl Iterator<Item = &Value> {
        self.items.iter()
    }

    /// Returns the number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns `true` if the stream has no items.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }
}

/// Reads a [`StreamBody`] item by item. A failed read does not advance the reader, so the item can
/// be read again as another type.
#[derive(Clone, Debug)]
pub struct StreamReader {
    items: Arc<Vec<Value>>,
    position: usize,
    /// Offset into the current `byte[]` item while it is partially read.
    bytes_read: Option<usize>,
}

impl StreamReader {
    /// Reads the next item as `T`. Null can be read as an `Option` or a [`Value`].
    ///
    /// # Errors
    /// Returns [`MessageError::EndOfStream`] after the last item, [`MessageError::PartlyRead`] if
    /// [`StreamReader::read_bytes`] has not finished the current item, or a conversion error.
    pub fn read<T: FromValue>(&mut self) -> Result<T, MessageError> {
        let item = self.item()?;
        if self.bytes_read.is_some() {
            return Err(MessageError::PartlyRead {
                location: self.location(),
            });
        }
        let value = T::from_value(item).map_err(|error| error.at(|| self.location()))?;
        self.position += 1;
        Ok(value)
    }

    /// Reads the next chunk of a `byte[]` item into `buffer` and returns the number of bytes read.
    ///
    /// Equivalent to JMS `StreamMessage.readBytes`.
    ///
    /// To read the whole item, call this method until it returns `None` or a count smaller than
    /// `buffer.len()`. If the item is null, the first call returns `None`. If `buffer` is empty, no
    /// bytes are consumed.
    ///
    /// # Errors
    /// Returns [`MessageError::EndOfStream`] if no items remain, or [`MessageError::Format`] if the
    /// item is not a `byte[]`.
    pub fn read_bytes(&mut self, buffer: &mut [u8]) -> Result<Option<usize>, MessageError> {
        let bytes = match self.item()? {
            Value::Bytes(bytes) => bytes,
            Value::Null => {
                self.position += 1;
                return Ok(None);
            }
            other => return Err(MessageError::conversion(other, "byte[]").at(|| self.location())),
        };
        if buffer.is_empty() {
            return Ok(Some(0));
        }

        let rest = bytes
            .get(self.bytes_read.unwrap_or(0)..)
            .unwrap_or_default();
        if rest.is_empty() && self.bytes_read.is_some() {
            self.advance();
            return Ok(None);
        }

        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        if count == buffer.len() {
            self.bytes_read = Some(self.bytes_read.unwrap_or(0) + count);
        } else {
            self.advance();
        }

        Ok(Some(count))
    }

    /// Returns the number of remaining items, including a partially read one.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.items.len() - self.position
    }

    fn item(&self) -> Result<&Value, MessageError> {
        self.items
            .get(self.position)
            .ok_or(MessageError::EndOfStream)
    }

    fn advance(&mut self) {
        self.position += 1;
        self.bytes_read = None;
    }

    fn location(&self) -> String {
        format!("item {} of the stream", self.position + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_read_does_not_advance_the_reader() {
        let mut body = StreamBody::new();
        body.push("12x").push(None::<i32>).push(7_i64);
        let mut reader = body.reader();
        let error = reader.read::<i32>().unwrap_err().to_string();
        assert_eq!(
            error,
            "item 1 of the stream is a string that is not a valid int"
        );
        assert!(reader.read_bytes(&mut [0; 4]).is_err());
        assert_eq!(reader.read::<String>(), Ok("12x".to_owned()));
        assert!(matches!(
            reader.read::<i32>(),
            Err(MessageError::Format { found: "null", .. })
        ));
        assert_eq!(reader.read::<Option<i32>>(), Ok(None));
        assert!(reader.read::<i32>().is_err());
        assert_eq!(reader.remaining(), 1);
        assert_eq!(reader.read::<i64>(), Ok(7));
        assert_eq!(reader.read::<i64>(), Err(MessageError::EndOfStream));
        assert_eq!(
            reader.read_bytes(&mut [0; 4]),
            Err(MessageError::EndOfStream)
        );
    }

    #[test]
    fn stream_reader_must_finish_a_byte_array_before_reading_the_next_item() {
        let mut body = StreamBody::new();
        body.push(vec![1, 2, 3]).push(9);
        let mut reader = body.reader();
        let mut buffer = [0; 2];
        assert_eq!(reader.read_bytes(&mut buffer), Ok(Some(2)));
        assert_eq!(buffer, [1, 2]);
        assert!(matches!(
            reader.read::<i32>(),
            Err(MessageError::PartlyRead { .. })
        ));
        assert!(matches!(
            reader.read::<Vec<u8>>(),
            Err(MessageError::PartlyRead { .. })
        ));
        assert_eq!(
            reader.read_bytes(&mut buffer),
            Ok(Some(1)),
            "a short read finishes the item"
        );
        assert_eq!(buffer, [3, 2]);
        assert_eq!(reader.read::<i32>(), Ok(9));
    }

    #[test]
    fn read_bytes_must_be_called_again_if_the_array_exactly_fills_the_buffer() {
        let mut body = StreamBody::new();
        body.push(vec![1, 2]).push(9);
        let mut reader = body.reader();
        let mut buffer = [0; 2];
        assert_eq!(reader.read_bytes(&mut buffer), Ok(Some(2)));
        assert!(reader.read::<i32>().is_err());
        assert_eq!(reader.read_bytes(&mut buffer), Ok(None));
        assert_eq!(reader.read::<i32>(), Ok(9));
    }

    #[test]
    fn read_bytes_distinguishes_a_null_value_from_an_empty_array() {
        let mut body = StreamBody::new();
        body.push(Vec::<u8>::new())
            .push(None::<Vec<u8>>)
            .push(vec![1]);
        let mut reader = body.reader();
        assert_eq!(reader.read_bytes(&mut [0; 4]), Ok(Some(0)));
        assert_eq!(reader.read_bytes(&mut [0; 4]), Ok(None));
        assert_eq!(reader.read_bytes(&mut []), Ok(Some(0)));
        assert_eq!(
            reader.read::<Vec<u8>>(),
            Ok(vec![1]),
            "an empty buffer must not start a partial read"
        );
    }

    #[test]
    fn reader_does_not_see_items_appended_after_the_reader_was_created() {
        let mut body = StreamBody::new();
        body.push(1);
        let mut reader = body.reader();
        body.push(2);
        assert_eq!(reader.read::<i32>(), Ok(1));
        assert_eq!(reader.read::<i32>(), Err(MessageError::EndOfStream));
        assert_eq!(body.len(), 2);
    }
}
