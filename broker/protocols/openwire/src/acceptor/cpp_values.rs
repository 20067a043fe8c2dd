//! Translates bodies and properties to and from the encoding of ActiveMQ-CPP.
//!
//! That client writes the bytes of a `std::string` where Java writes modified UTF-8, and one byte
//! instead of two for a `char` in a `StreamMessage`. ActiveMQ passes the bytes on unread, but
//! Corriere decodes every message.

use std::borrow::Cow;

use bytes::{Buf, BufMut, Bytes};
use corriere_activemq::structures::{Message, MessageKind};
use corriere_core::message::modified_utf8;

const NULL: u8 = 0;
const BOOLEAN: u8 = 1;
const BYTE: u8 = 2;
const CHAR: u8 = 3;
const SHORT: u8 = 4;
const INT: u8 = 5;
const LONG: u8 = 6;
const DOUBLE: u8 = 7;
const FLOAT: u8 = 8;
const STRING: u8 = 9;
const BYTES: u8 = 10;
const BIG_STRING: u8 = 13;

#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    FromCpp,
    ToCpp,
}

/// Translates an uncompressed message. A body or a set of properties stays unchanged if it is
/// malformed, which its decoder will report, or if it has nested values, which the CMS API cannot
/// reach.
pub(super) fn translate(message: &mut Message, direction: Direction) {
    rewrite(
        &mut message.marshalled_properties,
        direction,
        Translator::map,
    );
    match message.kind {
        MessageKind::Text => rewrite(&mut message.content, direction, Translator::text),
        MessageKind::Map => rewrite(&mut message.content, direction, Translator::map),
        MessageKind::Stream => rewrite(&mut message.content, direction, Translator::stream),
        MessageKind::Plain | MessageKind::Bytes | MessageKind::Object | MessageKind::Blob => {}
    }
}

fn rewrite(
    field: &mut Option<Bytes>,
    direction: Direction,
    format: fn(&mut Translator) -> Option<()>,
) {
    let Some(input) = field.clone() else { return };
    let mut translator = Translator {
        output: Vec::with_capacity(input.len()),
        input,
        direction,
    };
    if format(&mut translator).is_some() && translator.input.is_empty() {
        // The broker charges a value's length, so its buffer must not keep spare capacity.
        *field = Some(translator.output.into_boxed_slice().into());
    }
}

/// Each method moves one item from the input to the output, or returns `None` if it cannot read
/// that item.
struct Translator {
    input: Bytes,
    output: Vec<u8>,
    direction: Direction,
}

impl Translator {
    fn text(&mut self) -> Option<()> {
        let length = self.input.try_get_u32().ok()?;
        let bytes = self.take(length)?;
        self.put_with_length(&convert_text(&bytes, self.direction))
    }

    fn map(&mut self) -> Option<()> {
        let count = self.input.try_get_u32().ok()?;
        self.output.put_u32(count);
        for _ in 0..count {
            let name_length = self.input.try_get_u16().ok()?;
            self.output.put_u16(name_length);
            self.copy(name_length.into())?;
            let tag = self.input.try_get_u8().ok()?;
            self.value(tag)?;
        }
        Some(())
    }

    fn stream(&mut self) -> Option<()> {
        while let Ok(tag) = self.input.try_get_u8() {
            match (tag, self.direction) {
                (CHAR, Direction::FromCpp) => {
                    self.output.extend([CHAR, 0, self.input.try_get_u8().ok()?]);
                }
                (CHAR, Direction::ToCpp) => {
                    let unit = self.input.try_get_u16().ok()?;
                    self.output
                        .extend([CHAR, u8::try_from(unit).unwrap_or(b'?')]);
                }
                _ => self.value(tag)?,
            }
        }
        Some(())
    }

    fn value(&mut self, tag: u8) -> Option<()> {
        if tag == STRING {
            return self.short_string();
        }
        self.output.push(tag);
        match tag {
            NULL => Some(()),
            BOOLEAN | BYTE => self.copy(1),
            CHAR | SHORT => self.copy(2),
            INT | FLOAT => self.copy(4),
            LONG | DOUBLE => self.copy(8),
            BIG_STRING => self.text(),
            BYTES => {
                let length = self.input.try_get_u32().ok()?;
                self.output.put_u32(length);
                self.copy(length)
            }
            _ => None,
        }
    }

    fn short_string(&mut self) -> Option<()> {
        let length = self.input.try_get_u16().ok()?;
        let bytes = self.take(length.into())?;
        let text = convert_text(&bytes, self.direction);
        let Ok(length) = i16::try_from(text.len()) else {
            self.output.push(BIG_STRING);
            return self.put_with_length(&text);
        };
        self.output.push(STRING);
        self.output.put_i16(length);
        self.output.put_slice(&text);
        Some(())
    }

    fn put_with_length(&mut self, bytes: &[u8]) -> Option<()> {
        self.output.put_i32(i32::try_from(bytes.len()).ok()?);
        self.output.put_slice(bytes);
        Some(())
    }

    fn copy(&mut self, length: u32) -> Option<()> {
        let bytes = self.take(length)?;
        self.output.put_slice(&bytes);
        Some(())
    }

    fn take(&mut self, length: u32) -> Option<Bytes> {
        let length = usize::try_from(length).ok()?;
        (length <= self.input.len()).then(|| self.input.split_to(length))
    }
}

fn convert_text(bytes: &[u8], direction: Direction) -> Cow<'_, [u8]> {
    match direction {
        Direction::FromCpp => {
            // The application may have converted the text itself.
            let Ok(text) = str::from_utf8(bytes) else {
                return Cow::Borrowed(bytes);
            };
            if text.is_ascii() {
                return Cow::Borrowed(bytes);
            }
            let mut encoded = Vec::new();
            modified_utf8::encode(text, &mut encoded);
            Cow::Owned(encoded)
        }
        Direction::ToCpp => match modified_utf8::decode(bytes) {
            Ok(Cow::Owned(text)) => Cow::Owned(text.into_bytes()),
            Ok(Cow::Borrowed(_)) | Err(_) => Cow::Borrowed(bytes),
        },
    }
}
