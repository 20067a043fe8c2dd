//! Serialises a payload as XML.

use serde::ser::{self, Serialize, Serializer};

use super::error::Error;
use super::output::Output;
use super::slot::{Compound, Keys, Place, Slot, field_name, field_place};
use crate::converter::type_name::declared_name;

type Name = &'static str;

const JSON_NUMBER: Name = "$serde_json::private::Number";

/// Returns `value` as one element, or an empty string for `None`.
pub(in crate::converter) fn to_string<T: Serialize + ?Sized>(value: &T) -> Result<String, Error> {
    // An erased value has lost the name of its type.
    let is_erased = std::any::type_name::<T>().contains("dyn erased_serde::");
    let name = (!is_erased).then_some(declared_name::<T> as fn() -> Name);
    let mut output = Output::default();
    value.serialize(Slot::new(&mut output, Place::Root(name)))?;
    Ok(output.text)
}

macro_rules! displayed {
    ($($method:ident($type:ty))*) => {$(
        fn $method(self, value: $type) -> Result<(), Error> {
            self.number(&value)
        }
    )*};
}

impl<'a> Serializer for Slot<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Compound<'a>;
    type SerializeTuple = Compound<'a>;
    type SerializeTupleStruct = Compound<'a>;
    type SerializeTupleVariant = Compound<'a>;
    type SerializeMap = Compound<'a>;
    type SerializeStruct = Compound<'a>;
    type SerializeStructVariant = Compound<'a>;

    displayed! {
        serialize_bool(bool) serialize_i8(i8) serialize_i16(i16) serialize_i32(i32)
        serialize_i64(i64) serialize_i128(i128) serialize_u8(u8) serialize_u16(u16)
        serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
    }

    fn serialize_f32(self, value: f32) -> Result<(), Error> {
        // Serde buffers a number as an `f64`. This `f32` alone changes if it is rounded twice.
        if value.abs() == 7.038_531e-26 {
            return self.float(&f64::from(value));
        }
        self.float(&value)
    }

    fn serialize_f64(self, value: f64) -> Result<(), Error> {
        self.float(&value)
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.string(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> Result<(), Error> {
        self.string(value)
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<(), Error> {
        match self.place {
            Place::Field(_) | Place::Element(_) => self.collect_seq(value),
            _ => Err(self.refuse("bytes")),
        }
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.none()
    }

    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Result<(), Error> {
        self.somes = self.somes.saturating_add(1);
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<(), Error> {
        self.unit()
    }

    fn serialize_unit_struct(self, name: Name) -> Result<(), Error> {
        self.unit_struct(name)
    }

    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> Result<(), Error> {
        self.unit_variant(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.named(name)?)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        mut self,
        _: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Result<(), Error> {
        let depth = self.output.depth();
        let place = self.variant(variant)?;
        let mut content = Slot::new(self.output, place);
        // The root has only one element for an `Option` and for the variant inside it.
        if matches!(self.place, Place::Root(_)) {
            content.somes = self.somes;
        }
        value.serialize(content)?;
        self.output.close_to(depth);
        Ok(())
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Compound<'a>, Error> {
        self.list(len)
    }

    fn serialize_tuple(self, len: usize) -> Result<Compound<'a>, Error> {
        self.list(Some(len))
    }

    fn serialize_tuple_struct(self, name: Name, len: usize) -> Result<Compound<'a>, Error> {
        self.named(name)?.list(Some(len))
    }

    fn serialize_tuple_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        len: usize,
    ) -> Result<Compound<'a>, Error> {
        self.compound_variant(variant, Some(len))
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Compound<'a>, Error> {
        match len {
            Some(_) => self.fields(None, Keys::Map),
            None => self.fields(None, Keys::Flattened),
        }
    }

    fn serialize_struct(self, name: Name, _: usize) -> Result<Compound<'a>, Error> {
        if name == JSON_NUMBER {
            return Ok(self.json_number());
        }
        self.fields(Some(name), Keys::Struct)
    }

    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Compound<'a>, Error> {
        self.compound_variant(variant, None)
    }
}

fn write_field<T: Serialize + ?Sized>(
    output: &mut Output,
    key: &str,
    keys: Keys,
    value: &T,
) -> Result<(), Error> {
    let name = field_name(output, key, keys);
    value.serialize(Slot::new(output, field_place(&name)))
}

macro_rules! lists {
    ($($compound:ident::$method:ident)*) => {$(
        impl ser::$compound for Compound<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                value.serialize(self.item())?;
                self.end_item();
                Ok(())
            }

            fn end(self) -> Result<(), Error> {
                self.end_list()
            }
        }
    )*};
}

lists! {
    SerializeSeq::serialize_element
    SerializeTuple::serialize_element
    SerializeTupleStruct::serialize_field
    SerializeTupleVariant::serialize_field
}

macro_rules! structs {
    ($($compound:ident)*) => {$(
        impl ser::$compound for Compound<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T>(&mut self, key: Name, value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                if self.keys == Keys::JsonNumber {
                    return value.serialize(self.item());
                }
                write_field(self.output, key, self.keys, value)
            }

            fn end(self) -> Result<(), Error> {
                self.end_fields()
            }
        }
    )*};
}

structs! { SerializeStruct SerializeStructVariant }

impl ser::SerializeMap for Compound<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        key.serialize(Slot::new(self.output, Place::Key))?;
        std::mem::swap(&mut self.buffer, &mut self.output.word);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        write_field(self.output, &self.buffer, self.keys, value)
    }

    fn end(self) -> Result<(), Error> {
        self.end_fields()
    }
}
