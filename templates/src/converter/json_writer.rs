//! Writes the same JSON as `serde_json`, but copies strings that need no escaping in one piece.
//!
//! `serde_json` inspects a string byte by byte, which is most of the cost of encoding text. It has no hook for
//! strings, but its formatter has one for byte arrays. [`Adapter`] therefore presents a plain string as a byte array,
//! which [`BytesAsString`] copies between quotes, and presents a real byte array as a sequence of numbers.

use std::fmt::Display;
use std::io;

use serde::ser::{
    Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};
use serde_json::ser::Formatter;

/// The start of the field names through which `RawValue` and `Number` pass finished JSON to `serde_json`.
const RESERVED_FIELD_PREFIX: &str = "$serde_json::";

/// Appends `value` to `buffer` as compact JSON.
pub(super) fn write_json<T: Serialize + ?Sized>(buffer: &mut Vec<u8>, value: &T) -> serde_json::Result<()> {
    Adapter(value).serialize(&mut serde_json::Serializer::with_formatter(buffer, BytesAsString))
}

fn needs_escaping(text: &str) -> bool {
    // A loop without an early exit is vectorised.
    text.bytes().fold(false, |found, byte| found | (byte < b' ') | (byte == b'"') | (byte == b'\\'))
}

struct BytesAsString;

impl Formatter for BytesAsString {
    fn write_byte_array<W: io::Write + ?Sized>(&mut self, writer: &mut W, text: &[u8]) -> io::Result<()> {
        self.begin_string(writer)?;
        writer.write_all(text)?;
        self.end_string(writer)
    }
}

/// Wraps a value, a serializer or the serializer of a collection, and in turn wraps everything nested in it.
struct Adapter<T>(T);

impl<T: Serialize + ?Sized> Serialize for Adapter<&T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Adapter(serializer))
    }
}

macro_rules! scalars {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($argument),*)
        }
    )*};
}

macro_rules! wrappers {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $($argument: $type,)* value: &T) -> Result<S::Ok, S::Error> {
            self.0.$method($($argument,)* &Adapter(value))
        }
    )*};
}

macro_rules! collections {
    ($($method:ident($($argument:ident: $type:ty),*) -> $collection:ident;)*) => {$(
        type $collection = Adapter<S::$collection>;

        fn $method(self, $($argument: $type),*) -> Result<Self::$collection, S::Error> {
            self.0.$method($($argument),*).map(Adapter)
        }
    )*};
}

impl<S: Serializer> Serializer for Adapter<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_str(self, text: &str) -> Result<S::Ok, S::Error> {
        if needs_escaping(text) {
            self.0.serialize_str(text)
        } else {
            self.0.serialize_bytes(text.as_bytes())
        }
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<S::Ok, S::Error> {
        self.0.collect_seq(bytes)
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.collect_str(value)
    }

    scalars! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_i128(value: i128);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_u128(value: u128);
        serialize_f32(value: f32);
        serialize_f64(value: f64);
        serialize_char(value: char);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(name: &'static str);
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str);
    }

    wrappers! {
        serialize_some();
        serialize_newtype_struct(name: &'static str);
        serialize_newtype_variant(name: &'static str, index: u32, variant: &'static str);
    }

    collections! {
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: &'static str, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeTupleVariant;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_struct(name: &'static str, len: usize) -> SerializeStruct;
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeStructVariant;
    }
}

macro_rules! wrap_elements {
    ($($collection:ident::$method:ident($($key:ident: $type:ty)?);)*) => {$(
        impl<S: $collection> $collection for Adapter<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($key: $type,)? value: &T) -> Result<(), S::Error> {
                self.0.$method($($key,)? &Adapter(value))
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

wrap_elements! {
    SerializeSeq::serialize_element();
    SerializeTuple::serialize_element();
    SerializeTupleStruct::serialize_field();
    SerializeTupleVariant::serialize_field();
    SerializeStructVariant::serialize_field(key: &'static str);
}

impl<S: SerializeStruct> SerializeStruct for Adapter<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    #[inline]
    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        key: &'static str,
        value: &T,
    ) -> Result<(), S::Error> {
        if key.starts_with(RESERVED_FIELD_PREFIX) {
            return self.0.serialize_field(key, value);
        }
        self.0.serialize_field(key, &Adapter(value))
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}

impl<S: SerializeMap> SerializeMap for Adapter<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        // A key is not wrapped, because `serde_json` rejects a byte array as a key.
        self.0.serialize_key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.0.serialize_value(&Adapter(value))
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::write_json;

    #[derive(serde::Serialize)]
    enum Variant<T> {
        Unit,
        Newtype(T),
        Tuple(T, T),
        Struct { field: T },
    }

    #[derive(serde::Serialize)]
    struct Newtype<T>(T);

    #[derive(serde::Serialize)]
    struct Pair<T>(T, T);

    #[derive(serde::Serialize)]
    struct Record<T> {
        field: T,
    }

    fn assert_same_in_every_position<T: serde::Serialize + ?Sized>(it: &T) {
        let variants =
            [Variant::Unit, Variant::Newtype(it), Variant::Tuple(it, it), Variant::Struct { field: it }];
        let structs = (Newtype(it), Pair(it, it), Record { field: it });
        let value = (it, vec![Some(it), None], BTreeMap::from([("key", it)]), variants, structs);
        let mut buffer = Vec::new();
        write_json(&mut buffer, &value).unwrap();
        assert_eq!(String::from_utf8(buffer).unwrap(), serde_json::to_string(&value).unwrap());
    }

    #[test]
    fn output_equals_that_of_serde_json() {
        for character in ('\0'..='\u{ff}').chain(['\u{2028}', '🦀']) {
            assert_same_in_every_position(&format!("before {character} after"));
        }
        assert_same_in_every_position("");
        assert_same_in_every_position(&(u128::MAX, i128::MIN, f64::NAN, 0.1_f32, '"', true, ()));
        // A C string is serialised as a byte array.
        assert_same_in_every_position(c"by\"tes");
        assert_same_in_every_position(c"");
    }
}
