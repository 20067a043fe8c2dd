//! The typed values of properties, map entries and stream items.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

/// The value of a property, map entry or stream item.
///
/// Create values with `From` and convert them with [`FromValue`](super::FromValue). Equality
/// compares the type and the bit pattern, so `NaN` equals itself and `-0.0` differs from `0.0`.
///
/// ```
/// use corriere::core::Value;
///
/// fn main() {
///     assert_eq!(Value::from(12), Value::Int(12));
///     assert_eq!(Value::from("twelve").as_str(), Some("twelve"));
///     assert_eq!(Value::from(None::<bool>), Value::Null);
/// }
/// ```
#[derive(Clone, Debug)]
pub enum Value {
    /// No value.
    Null,
    /// A Java `boolean`.
    Boolean(bool),
    /// A Java `byte`.
    Byte(i8),
    /// A Java `short`.
    Short(i16),
    /// A Java `char`, which is one UTF-16 code unit. Allowed in map and stream bodies, but not in
    /// properties.
    Char(u16),
    /// A Java `int`.
    Int(i32),
    /// A Java `long`.
    Long(i64),
    /// A Java `float`.
    Float(f32),
    /// A Java `double`.
    Double(f64),
    /// A Java `String`.
    String(Arc<str>),
    /// A Java `byte[]`. Allowed in map and stream bodies, but not as a property value.
    Bytes(Bytes),
}

impl Value {
    /// Returns the Java name of the value's type, such as `boolean`, `int` or `byte[]`.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean(_) => "boolean",
            Self::Byte(_) => "byte",
            Self::Short(_) => "short",
            Self::Char(_) => "char",
            Self::Int(_) => "int",
            Self::Long(_) => "long",
            Self::Float(_) => "float",
            Self::Double(_) => "double",
            Self::String(_) => "String",
            Self::Bytes(_) => "byte[]",
        }
    }

    /// Returns `true` for [`Value::Null`].
    #[must_use]
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Borrows the string if this is a [`Value::String`]. Other types are not converted.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the estimated memory usage in bytes.
    pub(super) fn size(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::String(text) => text.len(),
                Self::Bytes(bytes) => bytes.len(),
                _ => 0,
            }
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Boolean(this), Self::Boolean(that)) => this == that,
            (Self::Byte(this), Self::Byte(that)) => this == that,
            (Self::Short(this), Self::Short(that)) => this == that,
            (Self::Char(this), Self::Char(that)) => this == that,
            (Self::Int(this), Self::Int(that)) => this == that,
            (Self::Long(this), Self::Long(that)) => this == that,
            (Self::Float(this), Self::Float(that)) => this.to_bits() == that.to_bits(),
            (Self::Double(this), Self::Double(that)) => this.to_bits() == that.to_bits(),
            (Self::String(this), Self::String(that)) => this == that,
            (Self::Bytes(this), Self::Bytes(that)) => this == that,
            _ => false,
        }
    }
}

impl Eq for Value {}

impl fmt::Display for Value {
    /// Writes the value without its type: a string without quotes, bytes in hexadecimal, and null
    /// as `null`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.pad("null"),
            Self::Boolean(value) => value.fmt(f),
            Self::Byte(value) => value.fmt(f),
            Self::Short(value) => value.fmt(f),
            Self::Char(unit) => char::from_u32((*unit).into())
                .unwrap_or(char::REPLACEMENT_CHARACTER)
                .fmt(f),
            Self::Int(value) => value.fmt(f),
            Self::Long(value) => value.fmt(f),
            Self::Float(value) => value.fmt(f),
            Self::Double(value) => value.fmt(f),
            Self::String(text) => f.pad(text),
            Self::Bytes(bytes) => bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}")),
        }
    }
}

macro_rules! value_from {
    ($($type:ty => $kind:ident,)*) => {$(
        impl From<$type> for Value {
            fn from(value: $type) -> Self {
                Self::$kind(value.into())
            }
        }
    )*};
}

value_from! {
    bool => Boolean,
    i8 => Byte,
    i16 => Short,
    i32 => Int,
    i64 => Long,
    f32 => Float,
    f64 => Double,
    &str => String,
    String => String,
    Arc<str> => String,
    Bytes => Bytes,
    Vec<u8> => Bytes,
    &'static [u8] => Bytes,
}

impl From<&String> for Value {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl From<char> for Value {
    /// Converts a character to [`Value::Char`]. Characters above U+FFFF become a [`Value::String`]
    /// instead. Both can be read back as `char`.
    fn from(character: char) -> Self {
        u16::try_from(u32::from(character)).map_or_else(
            |_| Self::String(Arc::from(&*character.encode_utf8(&mut [0; 4]))),
            Self::Char,
        )
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_equal_only_if_they_have_the_same_type_and_bit_pattern() {
        assert_eq!(Value::Float(f32::NAN), Value::Float(f32::NAN));
        assert_ne!(Value::Double(-0.0), Value::Double(0.0));
        assert_ne!(Value::Int(1), Value::Long(1));
        assert_ne!(Value::Null, Value::from(""));
    }

    #[test]
    fn rust_types_convert_to_the_corresponding_jms_types() {
        let cases = [
            (Value::from(true), "boolean"),
            (Value::from(1_i8), "byte"),
            (Value::from(1_i16), "short"),
            (Value::from('A'), "char"),
            (Value::from(1), "int"),
            (Value::from(1_i64), "long"),
            (Value::from(1.0_f32), "float"),
            (Value::from(1.0), "double"),
            (Value::from("a"), "String"),
            (Value::from("a".to_owned()), "String"),
            (Value::from(Arc::<str>::from("a")), "String"),
            (Value::from(vec![1]), "byte[]"),
            (Value::from(Bytes::new()), "byte[]"),
            (Value::from(Some("a")), "String"),
            (Value::from(None::<i32>), "null"),
        ];
        for (value, expected) in cases {
            assert_eq!(value.type_name(), expected);
        }
    }
}
