//! Appends AMQP values to a buffer, without intermediate allocations.

use super::format_code::*;
use super::reader::{Descriptor, Encoded};

/// An encoder that counts the values it writes, so that it can fill in the element count of a list
/// or map.
pub(crate) struct Writer<'a> {
    buffer: &'a mut Vec<u8>,
    count: u32,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(buffer: &'a mut Vec<u8>) -> Self {
        Self { buffer, count: 0 }
    }

    /// Writes a descriptor, which applies to the next value.
    pub(crate) fn described(&mut self, descriptor: Descriptor) -> &mut Self {
        self.buffer
            .extend_from_slice(&[DESCRIBED, SMALL_ULONG, descriptor.0]);
        self
    }

    /// Writes a descriptor that is already encoded.
    pub(super) fn described_by(&mut self, descriptor: Encoded<'_>) -> &mut Self {
        self.buffer.push(DESCRIBED);
        self.buffer.extend_from_slice(descriptor.as_bytes());
        self
    }

    pub(crate) fn encoded(&mut self, value: Encoded<'_>) {
        self.count += 1;
        self.buffer.extend_from_slice(value.as_bytes());
    }

    /// Writes `value` with `write`, or writes null if there is no value.
    pub(crate) fn optional<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        match value {
            Some(value) => write(self, value),
            None => self.null(),
        }
    }

    pub(crate) fn null(&mut self) {
        self.fixed(NULL, &[]);
    }

    pub(crate) fn boolean(&mut self, value: bool) {
        self.fixed(if value { TRUE } else { FALSE }, &[]);
    }

    pub(crate) fn binary(&mut self, value: &[u8]) {
        self.variable(BINARY8, value);
    }

    pub(crate) fn string(&mut self, value: &str) {
        self.variable(STRING8, value.as_bytes());
    }

    pub(crate) fn symbol(&mut self, value: &str) {
        self.variable(SYMBOL8, value.as_bytes());
    }

    pub(crate) fn list(&mut self, write_elements: impl FnOnce(&mut Writer<'_>)) {
        self.compound(LIST32, write_elements);
    }

    pub(crate) fn map(&mut self, write_entries: impl FnOnce(&mut Writer<'_>)) {
        self.compound(MAP32, write_entries);
    }

    fn fixed(&mut self, code: u8, bytes: &[u8]) {
        self.count += 1;
        self.buffer.push(code);
        self.buffer.extend_from_slice(bytes);
    }

    fn variable(&mut self, code: u8, bytes: &[u8]) {
        match u8::try_from(bytes.len()) {
            Ok(length) if code & WIDE == 0 => self.fixed(code, &[length]),
            _ => self.fixed(code | WIDE, &(bytes.len() as u32).to_be_bytes()),
        }
        self.buffer.extend_from_slice(bytes);
    }

    fn compound(&mut self, code: u8, write: impl FnOnce(&mut Writer<'_>)) {
        self.fixed(code, &[0; 8]);
        let start = self.buffer.len();
        let mut elements = Writer::new(self.buffer);
        write(&mut elements);
        let count = elements.count;
        let size = (self.buffer.len() - start + 4) as u32;
        self.buffer[start - 8..start - 4].copy_from_slice(&size.to_be_bytes());
        self.buffer[start - 4..start].copy_from_slice(&count.to_be_bytes());
    }
}

macro_rules! numbers {
    ($($name:ident: $type:ty = $code:ident;)*) => {
        impl Writer<'_> {$(
            pub(crate) fn $name(&mut self, value: $type) {
                self.fixed($code, &value.to_be_bytes());
            }
        )*}
    };
}

numbers! {
    ubyte: u8 = UBYTE;
    uint: u32 = UINT;
    ulong: u64 = ULONG;
    byte: i8 = BYTE;
    short: i16 = SHORT;
    int: i32 = INT;
    long: i64 = LONG;
    float: f32 = FLOAT;
    double: f64 = DOUBLE;
    char: u32 = CHAR;
    timestamp: u64 = TIMESTAMP;
    uuid: u128 = UUID;
}

/// Appends `content` as a string or binary value, using the same AMQP format code as `template`.
pub(crate) fn write_with_content(buffer: &mut Vec<u8>, template: Encoded<'_>, content: &[u8]) {
    Writer::new(buffer).variable(template.as_bytes()[0], content);
}
