//! Detects handler return values that are serializable but must not be sent as a reply: `()`,
//! `None` and `Result`.

use std::fmt::{self, Display};

use serde::Serialize;
use serde::ser::{Error, Impossible, Serializer};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyKind {
    /// The handler returned `()` or `None`, so no reply is sent.
    Empty,
    /// A `Result`, which must not be sent as a reply.
    Result,
    /// An ordinary value, which is sent as the reply.
    Value,
}

/// Classifies a handler's return value as empty (`()` or `None`), a `Result` or an ordinary reply.
///
/// The check happens at runtime because the blanket `IntoReply` implementation for `Serialize`
/// types cannot exclude `()`, `Option<T>` and `Result<T, E>`. This function passes the value to a
/// dummy serializer and infers the kind from the first `Serializer` method that is called. The
/// value's contents are not serialized.
pub(super) fn kind_of<T: Serialize + ?Sized>(value: &T) -> ReplyKind {
    match value.serialize(ProbeSerializer) {
        Ok(()) => ReplyKind::Empty,
        Err(NonEmpty::Result) => ReplyKind::Result,
        Err(NonEmpty::Value) => ReplyKind::Value,
    }
}

/// A serializer that returns `Ok` for `()` and `None`, and `Err` for all other values.
struct ProbeSerializer;

#[derive(Debug)]
enum NonEmpty {
    Result,
    Value,
}

impl Display for NonEmpty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Result => "a result",
            Self::Value => "a value",
        })
    }
}

impl std::error::Error for NonEmpty {}

impl Error for NonEmpty {
    fn custom<T: Display>(_: T) -> Self {
        Self::Value
    }
}

macro_rules! non_empty {
    ($($method:ident($($type:ty),*) -> $ok:ty;)*) => {$(
        fn $method(self, $(_: $type),*) -> Result<$ok, NonEmpty> {
            Err(NonEmpty::Value)
        }
    )*};
}

impl Serializer for ProbeSerializer {
    type Ok = ();
    type Error = NonEmpty;
    type SerializeSeq = Impossible<(), NonEmpty>;
    type SerializeTuple = Impossible<(), NonEmpty>;
    type SerializeTupleStruct = Impossible<(), NonEmpty>;
    type SerializeTupleVariant = Impossible<(), NonEmpty>;
    type SerializeMap = Impossible<(), NonEmpty>;
    type SerializeStruct = Impossible<(), NonEmpty>;
    type SerializeStructVariant = Impossible<(), NonEmpty>;

    fn serialize_unit(self) -> Result<(), NonEmpty> {
        Ok(())
    }

    fn serialize_none(self) -> Result<(), NonEmpty> {
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, _: &T) -> Result<(), NonEmpty> {
        Err(NonEmpty::Value)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: &T,
    ) -> Result<(), NonEmpty> {
        Err(NonEmpty::Value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: &T,
    ) -> Result<(), NonEmpty> {
        match (name, variant) {
            // Serde serializes a `Result` as a newtype variant.
            ("Result", "Ok" | "Err") => Err(NonEmpty::Result),
            _ => Err(NonEmpty::Value),
        }
    }

    non_empty! {
        serialize_bool(bool) -> ();
        serialize_i8(i8) -> ();
        serialize_i16(i16) -> ();
        serialize_i32(i32) -> ();
        serialize_i64(i64) -> ();
        serialize_i128(i128) -> ();
        serialize_u8(u8) -> ();
        serialize_u16(u16) -> ();
        serialize_u32(u32) -> ();
        serialize_u64(u64) -> ();
        serialize_u128(u128) -> ();
        serialize_f32(f32) -> ();
        serialize_f64(f64) -> ();
        serialize_char(char) -> ();
        serialize_str(&str) -> ();
        serialize_bytes(&[u8]) -> ();
        serialize_unit_struct(&'static str) -> ();
        serialize_unit_variant(&'static str, u32, &'static str) -> ();
        serialize_seq(Option<usize>) -> Self::SerializeSeq;
        serialize_tuple(usize) -> Self::SerializeTuple;
        serialize_tuple_struct(&'static str, usize) -> Self::SerializeTupleStruct;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> Self::SerializeTupleVariant;
        serialize_map(Option<usize>) -> Self::SerializeMap;
        serialize_struct(&'static str, usize) -> Self::SerializeStruct;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> Self::SerializeStructVariant;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_of_distinguishes_empty_replies_from_payloads_and_results() {
        assert_eq!(kind_of(&()), ReplyKind::Empty);
        assert_eq!(kind_of(&None::<u8>), ReplyKind::Empty);
        assert_eq!(kind_of(&Some(())), ReplyKind::Value);
        assert_eq!(kind_of(&0), ReplyKind::Value);
        assert_eq!(kind_of(""), ReplyKind::Value);
        assert_eq!(kind_of(&Vec::<u8>::new()), ReplyKind::Value);
        let map: std::collections::BTreeMap<_, _> = [(1, 2)].into_iter().collect();
        assert_eq!(kind_of(&map), ReplyKind::Value);
        assert_eq!(kind_of(&Ok::<(), String>(())), ReplyKind::Result);
        assert_eq!(kind_of(&Err::<(), _>("no")), ReplyKind::Result);
    }
}
