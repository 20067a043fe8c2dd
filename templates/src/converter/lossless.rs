//! Refuses the values that a format would write without complaint, but not read back as they were.

use std::fmt::Display;

use serde::ser::{self, Error, Serialize, Serializer};

use super::ConversionError;

/// The nesting depth at which the readers of JSON and MessagePack give up.
pub(super) const MAX_DEPTH: u8 = 128;

const TOO_DEEP: &str = "it has 128 or more levels of nesting; flatten it";
const NESTED_NULL: &str =
    "`Some` of a null value would arrive as `None`; send `None`, or use an enum";
const NOT_FINITE: &str = "JSON has no NaN and no infinity; send `None` or a string";

/// Returns whether `error` refuses one value of a type that the format otherwise supports.
pub(super) fn is_refusal(error: &ConversionError) -> bool {
    // A serializer's error keeps nothing but the text.
    matches!(error, ConversionError::Write { reason, .. }
        if [TOO_DEEP, NESTED_NULL, NOT_FINITE].contains(&reason.as_str()))
}

/// A value that fails to serialise if it would change on its way through a format.
pub(super) struct Lossless<T> {
    inner: T,
    state: State,
}

/// The formats differ in what they can hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Model {
    /// It has no NaN and no infinity, and a unit struct is null.
    Json,
    #[cfg(feature = "msgpack")]
    MessagePack,
    /// The values of text, bytes and map messages. A unit struct is null.
    Jms,
}

#[derive(Clone, Copy)]
struct State {
    model: Model,
    depth: u8,
    /// Whether the value is directly inside a `Some`, so that null would read as `None`.
    is_in_some: bool,
}

impl<T> Lossless<T> {
    pub(super) fn new(model: Model, value: T) -> Self {
        let state = State {
            model,
            depth: 0,
            is_in_some: false,
        };
        state.wrap(value)
    }
}

impl State {
    #[inline]
    fn wrap<T>(self, inner: T) -> Lossless<T> {
        Lossless { inner, state: self }
    }

    /// Returns the state of the values that are `levels` further inside.
    #[inline]
    fn descend<E: Error>(self, levels: u8) -> Result<Self, E> {
        let depth = self.depth + levels;
        if depth >= MAX_DEPTH {
            return Err(refuse(TOO_DEEP));
        }
        Ok(Self {
            depth,
            is_in_some: false,
            ..self
        })
    }

    #[inline]
    fn check_null<E: Error>(self) -> Result<(), E> {
        if self.is_in_some {
            return Err(refuse(NESTED_NULL));
        }
        Ok(())
    }

    #[inline]
    fn check_float<E: Error>(self, is_finite: bool) -> Result<(), E> {
        if !is_finite && self.model == Model::Json {
            return Err(refuse(NOT_FINITE));
        }
        Ok(())
    }
}

#[cold]
fn refuse<E: Error>(reason: &str) -> E {
    E::custom(reason)
}

impl<T: Serialize> Serialize for Lossless<T> {
    #[inline]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(Checker(serializer, self.state))
    }
}

/// Checks the calls to a serializer, or to the serializer of a compound value.
struct Checker<S>(S, State);

macro_rules! unchecked {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($argument),*)
        }
    )*};
}

/// Defines the methods that begin a compound value of so many levels.
macro_rules! compound {
    ($($method:ident($($argument:ident: $type:ty),*) -> $compound:ident, $levels:literal;)*) => {$(
        type $compound = Checker<S::$compound>;

        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<Self::$compound, S::Error> {
            let state = self.1.descend($levels)?;
            Ok(Checker(self.0.$method($($argument),*)?, state))
        }
    )*};
}

type Name = &'static str;

impl<S: Serializer> Serializer for Checker<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    unchecked! {
        serialize_bool(v: bool);
        serialize_i8(v: i8);
        serialize_i16(v: i16);
        serialize_i32(v: i32);
        serialize_i64(v: i64);
        serialize_i128(v: i128);
        serialize_u8(v: u8);
        serialize_u16(v: u16);
        serialize_u32(v: u32);
        serialize_u64(v: u64);
        serialize_u128(v: u128);
        serialize_char(v: char);
        serialize_str(v: &str);
        serialize_bytes(v: &[u8]);
        serialize_unit_variant(name: Name, index: u32, variant: Name);
    }

    compound! {
        serialize_seq(len: Option<usize>) -> SerializeSeq, 1;
        serialize_tuple(len: usize) -> SerializeTuple, 1;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct, 1;
        serialize_map(len: Option<usize>) -> SerializeMap, 1;
        serialize_struct(name: Name, len: usize) -> SerializeStruct, 1;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeTupleVariant, 2;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeStructVariant, 2;
    }

    #[inline]
    fn serialize_f32(self, v: f32) -> Result<S::Ok, S::Error> {
        self.1.check_float(v.is_finite())?;
        self.0.serialize_f32(v)
    }

    #[inline]
    fn serialize_f64(self, v: f64) -> Result<S::Ok, S::Error> {
        self.1.check_float(v.is_finite())?;
        self.0.serialize_f64(v)
    }

    #[inline]
    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.1.check_null()?;
        self.0.serialize_none()
    }

    #[inline]
    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        self.1.check_null()?;
        self.0.serialize_unit()
    }

    #[inline]
    fn serialize_unit_struct(self, name: Name) -> Result<S::Ok, S::Error> {
        if matches!(self.1.model, Model::Json | Model::Jms) {
            self.1.check_null()?;
        }
        self.0.serialize_unit_struct(name)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let state = State {
            is_in_some: true,
            ..self.1
        };
        self.0.serialize_some(&state.wrap(value))
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_struct(name, &self.1.wrap(value))
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let value = self.1.descend(1)?.wrap(value);
        self.0
            .serialize_newtype_variant(name, index, variant, &value)
    }

    #[inline]
    fn collect_seq<I>(self, items: I) -> Result<S::Ok, S::Error>
    where
        I: IntoIterator<Item: Serialize>,
    {
        let state = self.1.descend(1)?;
        self.0
            .collect_seq(items.into_iter().map(move |item| state.wrap(item)))
    }

    #[inline]
    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.collect_str(value)
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

/// Implements the traits for compound values, whose methods take a value after their arguments.
macro_rules! elements {
    ($($compound:ident { $($method:ident($($key:ident)?);)+ })*) => {$(
        impl<S: ser::$compound> ser::$compound for Checker<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(
                #[inline]
                fn $method<T>(&mut self, $($key: Name,)? value: &T) -> Result<(), S::Error>
                where
                    T: Serialize + ?Sized,
                {
                    self.0.$method($($key,)? &self.1.wrap(value))
                }
            )+

            #[inline]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

elements! {
    SerializeSeq { serialize_element(); }
    SerializeTuple { serialize_element(); }
    SerializeTupleStruct { serialize_field(); }
    SerializeTupleVariant { serialize_field(); }
    SerializeMap { serialize_key(); serialize_value(); }
    SerializeStruct { serialize_field(key); }
    SerializeStructVariant { serialize_field(key); }
}
