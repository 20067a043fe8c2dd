//! Finds a type's serde name: the struct or enum name, or its `#[serde(rename)]` value. The name is
//! captured by running a stub serializer or deserializer. Unlike `std::any::type_name`, the serde
//! name is stable across compiler versions, so it is safe to put in messages.
//!
//! Serde presents a struct that has a `#[serde(flatten)]` field as a map, without its name. Such a
//! struct goes by the name in its Rust declaration.

use std::any::type_name;
use std::cell::Cell;
use std::fmt::Display;

use serde::de::{self, DeserializeOwned, Deserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde::ser::{self, Impossible, Serialize, Serializer};

/// The error that ends a probe. It holds nothing, so that a probe does not allocate.
#[derive(Debug, thiserror::Error)]
#[error("type name probe finished")]
pub(super) struct Stop;

impl ser::Error for Stop {
    fn custom<T: Display>(_: T) -> Self {
        Self
    }
}

impl de::Error for Stop {
    fn custom<T: Display>(_: T) -> Self {
        Self
    }
}

/// Returns the serde type name of `value`, or `None` for unnamed types such as numbers and lists.
pub fn serialized_name<T: Serialize + ?Sized>(value: &T) -> Option<&'static str> {
    match shape_of(value) {
        Shape::Named(name) => Some(name),
        Shape::Flattened | Shape::Unnamed => None,
    }
}

/// Returns the name of `T` if `value` is a struct with a flattened field.
pub(super) fn flattened_name<T: Serialize + ?Sized>(value: &T) -> Option<&'static str> {
    (shape_of(value) == Shape::Flattened).then(declared_name::<T>)
}

fn shape_of<T: Serialize + ?Sized>(value: &T) -> Shape {
    let shape = Cell::new(Shape::Unnamed);
    // The probe aborts at the first call, so the value is not traversed.
    let _ = value.serialize(Probe(&shape));
    shape.get()
}

/// Returns the name in the declaration of `T`, looking through references and wrappers such as
/// `Box` and `Option`.
pub(super) fn declared_name<T: ?Sized>() -> &'static str {
    let paths = type_name::<T>().split(['<', '>', ',', '&', ' ']);
    let mut own = paths.filter(|path| {
        path.contains("::") && !path.starts_with("alloc::") && !path.starts_with("core::")
    });
    own.next()
        .and_then(|path| path.rsplit("::").next())
        .unwrap_or_default()
}

/// Calls `visit` with a stub deserializer (`Probe`), and returns the first serde type name that the
/// stub sees, if any.
pub(super) fn deserialized_name(visit: impl FnOnce(Probe<'_>)) -> Option<&'static str> {
    let shape = Cell::new(Shape::Unnamed);
    visit(Probe(&shape));
    match shape.get() {
        Shape::Named(name) => Some(name),
        Shape::Flattened | Shape::Unnamed => None,
    }
}

/// Returns the serde type name that `T` is deserialised under, if it has one.
pub(super) fn target_name<T: DeserializeOwned>() -> Option<&'static str> {
    let shape = Cell::new(Shape::Unnamed);
    drop(T::deserialize(Probe(&shape)));
    match shape.get() {
        Shape::Named(name) => Some(name),
        Shape::Flattened => Some(declared_name::<T>()),
        Shape::Unnamed => None,
    }
}

/// Returns the name of `T` if it is deserialised as a struct with a flattened field.
pub(super) fn flattened_target_name<T: DeserializeOwned>() -> Option<&'static str> {
    let shape = Cell::new(Shape::Unnamed);
    drop(T::deserialize(Probe(&shape)));
    (shape.get() == Shape::Flattened).then(declared_name::<T>)
}

/// What a probe has seen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Named(&'static str),
    /// A struct with a `#[serde(flatten)]` field.
    Flattened,
    Unnamed,
}

/// A stub serializer and deserializer that records the first type name it sees. It then returns an
/// error to stop the traversal.
#[derive(Clone, Copy)]
pub(super) struct Probe<'a>(&'a Cell<Shape>);

impl Probe<'_> {
    fn found<T>(self, name: &'static str) -> Result<T, Stop> {
        self.0.set(Shape::Named(name));
        Err(Stop)
    }
}

macro_rules! nameless {
    ($($method:ident($($argument:ident: $type:ty),*) -> $ok:ty;)*) => {$(
        fn $method(self, $($argument: $type),*) -> Result<$ok, Stop> {
            $(let _ = $argument;)*
            Err(Stop)
        }
    )*};
}

impl Serializer for Probe<'_> {
    type Ok = ();
    type Error = Stop;
    type SerializeSeq = Impossible<(), Stop>;
    type SerializeTuple = Impossible<(), Stop>;
    type SerializeTupleStruct = Impossible<(), Stop>;
    type SerializeTupleVariant = Impossible<(), Stop>;
    type SerializeMap = Impossible<(), Stop>;
    type SerializeStruct = Impossible<(), Stop>;
    type SerializeStructVariant = Impossible<(), Stop>;

    nameless! {
        serialize_bool(_v: bool) -> ();
        serialize_i8(_v: i8) -> ();
        serialize_i16(_v: i16) -> ();
        serialize_i32(_v: i32) -> ();
        serialize_i64(_v: i64) -> ();
        serialize_i128(_v: i128) -> ();
        serialize_u8(_v: u8) -> ();
        serialize_u16(_v: u16) -> ();
        serialize_u32(_v: u32) -> ();
        serialize_u64(_v: u64) -> ();
        serialize_u128(_v: u128) -> ();
        serialize_f32(_v: f32) -> ();
        serialize_f64(_v: f64) -> ();
        serialize_char(_v: char) -> ();
        serialize_str(_v: &str) -> ();
        serialize_bytes(_v: &[u8]) -> ();
        serialize_none() -> ();
        serialize_unit() -> ();
        serialize_seq(_len: Option<usize>) -> Self::SerializeSeq;
        serialize_tuple(_len: usize) -> Self::SerializeTuple;
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, Stop> {
        // A real map knows its length, whereas a struct with a flattened field does not.
        if len.is_none() {
            self.0.set(Shape::Flattened);
        }
        Err(Stop)
    }

    fn collect_str<T: Display + ?Sized>(self, _value: &T) -> Result<(), Stop> {
        Err(Stop)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Stop> {
        value.serialize(self)
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<(), Stop> {
        self.found(name)
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        _: u32,
        _: &'static str,
    ) -> Result<(), Stop> {
        self.found(name)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: &T,
    ) -> Result<(), Stop> {
        self.found(name)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        _: &'static str,
        _: &T,
    ) -> Result<(), Stop> {
        self.found(name)
    }

    fn serialize_tuple_struct(
        self,
        name: &'static str,
        _: usize,
    ) -> Result<Self::SerializeTupleStruct, Stop> {
        self.found(name)
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self::SerializeTupleVariant, Stop> {
        self.found(name)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Self::SerializeStruct, Stop> {
        self.found(name)
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self::SerializeStructVariant, Stop> {
        self.found(name)
    }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Stop> {
        Err(Stop)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_some(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: V,
    ) -> Result<V::Value, Stop> {
        self.found(name)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: V,
    ) -> Result<V::Value, Stop> {
        self.found(name)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: usize,
        _: V,
    ) -> Result<V::Value, Stop> {
        self.found(name)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Stop> {
        self.found(name)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Stop> {
        self.found(name)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        // The visitor of a real map expects "a map". The visitor of a struct with a flattened field
        // expects "struct NAME".
        if (&visitor as &dyn de::Expected)
            .to_string()
            .starts_with("struct ")
        {
            self.0.set(Shape::Flattened);
        }
        Err(Stop)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit seq tuple
        identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(rename = "shop.Order")]
    struct Order {
        id: u64,
    }

    #[derive(Serialize, Deserialize)]
    enum Event {
        Shipped(u8),
        Lost,
    }

    #[test]
    fn struct_with_a_flattened_field_has_its_declared_name_and_a_map_has_none() {
        #[derive(Serialize, Deserialize)]
        struct Placed<T> {
            #[serde(flatten)]
            order: T,
        }
        let placed = Placed {
            order: Order { id: 1 },
        };
        assert_eq!(flattened_name(&placed), Some("Placed"));
        assert_eq!(flattened_name(&Some(Box::new(&placed))), Some("Placed"));
        assert_eq!(target_name::<Option<Placed<Order>>>(), Some("Placed"));
        assert_eq!(flattened_name(&serde_json::json!({ "id": 1 })), None);
        assert_eq!(
            target_name::<std::collections::HashMap<String, u64>>(),
            None
        );
    }

    #[test]
    fn serializing_and_deserializing_report_the_same_type_name() {
        assert_eq!(serialized_name(&Order { id: 1 }), Some("shop.Order"));
        assert_eq!(target_name::<Order>(), Some("shop.Order"));
        assert_eq!(serialized_name(&Some(&Event::Shipped(1))), Some("Event"));
        assert_eq!(serialized_name(&Event::Lost), Some("Event"));
        assert_eq!(target_name::<Option<Event>>(), Some("Event"));
        assert_eq!(serialized_name(&[1, 2]), None);
        assert_eq!(target_name::<Vec<u8>>(), None);
    }
}
