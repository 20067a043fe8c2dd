//! Conversions between JMS value types (Jakarta Messaging 3.1, sections 3.5.4 and 3.11.3).

use std::fmt::LowerExp;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;

use super::{MessageError, Value};
use crate::text::sanitize;

/// A type that a [`Value`] can be converted to.
///
/// | Stored as | Readable as |
/// | --- | --- |
/// | `boolean` | `bool`, `String` |
/// | `byte` | `i8`, `i16`, `i32`, `i64`, `String` |
/// | `short` | `i16`, `i32`, `i64`, `String` |
/// | `char` | `char`, `String` |
/// | `int` | `i32`, `i64`, `String` |
/// | `long` | `i64`, `String` |
/// | `float` | `f32`, `f64`, `String` |
/// | `double` | `f64`, `String` |
/// | `String` | `String`, `bool` (true only for `true`, ignoring case), any numeric type it parses as |
/// | `byte[]` | [`Bytes`], `Vec<u8>` |
///
/// Other conversions fail, so numbers are never narrowed. `Arc<str>` behaves like `String`,
/// [`Value`] accepts any value, and `Option<T>` maps null to `None`. Numbers are formatted as in
/// Java (`1.0`, `1.0E10`).
#[diagnostic::on_unimplemented(
    message = "a message's value cannot be read as `{Self}`",
    note = "values are read as bool, i8, i16, i32, i64, f32, f64, char, String, Arc<str>, Bytes, Vec<u8>, Value or an Option of these"
)]
pub trait FromValue: Sized {
    /// Converts `value` to this type.
    ///
    /// # Errors
    /// Returns [`MessageError::Format`] if the conversion is not allowed, or
    /// [`MessageError::Number`] if a string does not parse as the requested numeric type.
    fn from_value(value: &Value) -> Result<Self, MessageError>;
}

/// Converts a property or map entry to `T`.
///
/// Returns `None` if the value is absent, or if it is null and `T` cannot represent null. `kind`
/// and `name` identify the value in error messages.
pub(super) fn read_named<T: FromValue>(
    value: Option<&Value>,
    kind: &str,
    name: &str,
) -> Result<Option<T>, MessageError> {
    match value {
        None => Ok(None),
        Some(Value::Null) => Ok(T::from_value(&Value::Null).ok()),
        Some(value) => T::from_value(value)
            .map(Some)
            .map_err(|error| error.at(|| format!("{kind} `{}`", sanitize(name)))),
    }
}

impl FromValue for Value {
    fn from_value(value: &Value) -> Result<Self, MessageError> {
        Ok(value.clone())
    }
}

impl<T: FromValue> FromValue for Option<T> {
    fn from_value(value: &Value) -> Result<Self, MessageError> {
        match value {
            Value::Null => Ok(None),
            value => T::from_value(value).map(Some),
        }
    }
}

impl FromValue for bool {
    fn from_value(value: &Value) -> Result<Self, MessageError> {
        match value {
            Value::Boolean(value) => Ok(*value),
            Value::String(text) => Ok(text.eq_ignore_ascii_case("true")),
            other => Err(MessageError::conversion(other, "boolean")),
        }
    }
}

macro_rules! number_from_value {
    ($($type:ty as $name:literal from $($kind:ident),+ or $parse:ident;)*) => {$(
        impl FromValue for $type {
            fn from_value(value: &Value) -> Result<Self, MessageError> {
                match value {
                    $(Value::$kind(value) => Ok(Self::from(*value)),)+
                    Value::String(text) => $parse(text).ok_or_else(|| MessageError::number(text, $name)),
                    other => Err(MessageError::conversion(other, $name)),
                }
            }
        }
    )*};
}

number_from_value! {
    i8 as "byte" from Byte or parse_integer;
    i16 as "short" from Byte, Short or parse_integer;
    i32 as "int" from Byte, Short, Int or parse_integer;
    i64 as "long" from Byte, Short, Int, Long or parse_integer;
    f32 as "float" from Float or parse_float;
    f64 as "double" from Float, Double or parse_float;
}

impl FromValue for char {
    fn from_value(value: &Value) -> Result<Self, MessageError> {
        let character = match value {
            Value::Char(unit) => Self::from_u32((*unit).into()),
            // `Value::from(char)` stores characters above U+FFFF as strings, since a Java `char` is
            // too small.
            Value::String(text) => {
                let mut characters = text.chars();
                characters
                    .next()
                    .filter(|first| first.len_utf16() == 2 && characters.next().is_none())
            }
            _ => None,
        };
        character.ok_or_else(|| MessageError::conversion(value, "char"))
    }
}

impl FromValue for Arc<str> {
    fn from_value(value: &Value) -> Result<Self, MessageError> {
        match value {
            Value::String(text) => Ok(Self::clone(text)),
            other => String::from_value(other).map(Into::into),
        }
    }
}

impl FromValue for String {
    fn from_value(value: &Value) -> Result<Self, MessageError> {
        match value {
            Value::Boolean(value) => Ok(value.to_string()),
            Value::Byte(value) => Ok(value.to_string()),
            Value::Short(value) => Ok(value.to_string()),
            Value::Char(_) => char::from_value(value).map(Into::into),
            Value::Int(value) => Ok(value.to_string()),
            Value::Long(value) => Ok(value.to_string()),
            Value::Float(value) => Ok(format_float(*value, (*value).into())),
            Value::Double(value) => Ok(format_float(*value, *value)),
            Value::String(text) => Ok((**text).to_owned()),
            Value::Null | Value::Bytes(_) => Err(MessageError::conversion(value, "String")),
        }
    }
}

impl FromValue for Bytes {
    fn from_value(value: &Value) -> Result<Self, MessageError> {
        match value {
            Value::Bytes(bytes) => Ok(bytes.clone()),
            other => Err(MessageError::conversion(other, "byte[]")),
        }
    }
}

impl FromValue for Vec<u8> {
    fn from_value(value: &Value) -> Result<Self, MessageError> {
        Bytes::from_value(value).map(Into::into)
    }
}

fn parse_integer<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

/// Parses like Java's `Double.valueOf`: ignores surrounding whitespace, overflows to infinity, and
/// accepts only Java's spellings `NaN` and `Infinity`.
fn parse_float<T: FromStr>(text: &str) -> Option<T> {
    let text = text.trim();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let is_digits = unsigned.starts_with(|first: char| first.is_ascii_digit() || first == '.');
    if is_digits || unsigned == "NaN" || unsigned == "Infinity" {
        text.parse().ok()
    } else {
        None
    }
}

/// Formats like Java's `Double.toString` and `Float.toString`: the shortest form that round-trips,
/// with at least one fractional digit, using scientific notation outside `1e-3..1e7`.
fn format_float<T: LowerExp + std::fmt::Debug>(original: T, value: f64) -> String {
    let magnitude = value.abs();
    if value.is_nan() {
        "NaN".to_owned()
    } else if value.is_infinite() {
        if value > 0.0 {
            "Infinity".to_owned()
        } else {
            "-Infinity".to_owned()
        }
    } else if magnitude == 0.0 || (1e-3..1e7).contains(&magnitude) {
        format!("{original:?}")
    } else {
        let text = format!("{original:e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        let fraction = if digits.contains('.') { "" } else { ".0" };
        format!("{digits}{fraction}E{exponent}")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Tries to convert `value` to each JMS type. Returns one character per type: `x` for success
    /// and `.` for failure.
    fn conversion_row(value: &Value) -> String {
        fn mark<T: FromValue>(value: &Value) -> char {
            if T::from_value(value).is_ok() {
                'x'
            } else {
                '.'
            }
        }
        [
            mark::<bool>(value),
            mark::<i8>(value),
            mark::<i16>(value),
            mark::<char>(value),
            mark::<i32>(value),
            mark::<i64>(value),
            mark::<f32>(value),
            mark::<f64>(value),
            mark::<String>(value),
            mark::<Bytes>(value),
        ]
        .into_iter()
        .collect()
    }

    #[test]
    fn type_conversions_match_the_table_in_the_jms_specification() {
        let table = [
            // boolean, byte, short, char, int, long, float, double, String, byte[]
            (Value::Boolean(true), "x.......x."),
            (Value::Byte(1), ".xx.xx..x."),
            (Value::Short(1), "..x.xx..x."),
            (Value::Char(0x41), "...x....x."),
            (Value::Int(1), "....xx..x."),
            (Value::Long(1), ".....x..x."),
            (Value::Float(1.0), "......xxx."),
            (Value::Double(1.0), ".......xx."),
            (Value::from("1"), "xxx.xxxxx."),
            (Value::from(vec![1]), ".........x"),
            (Value::Null, ".........."),
        ];
        for (value, expected) in table {
            assert_eq!(conversion_row(&value), expected, "a {}", value.type_name());
        }
    }

    #[test]
    fn value_is_preserved_when_read_as_a_wider_type_or_as_a_string() {
        assert_eq!(i64::from_value(&Value::Byte(i8::MIN)), Ok(-128));
        assert_eq!(i32::from_value(&Value::Short(i16::MIN)), Ok(-32_768));
        assert_eq!(i64::from_value(&Value::Long(i64::MIN)), Ok(i64::MIN));
        assert_eq!(
            String::from_value(&Value::Long(i64::MIN)),
            Ok("-9223372036854775808".into())
        );
        assert_eq!(
            String::from_value(&Value::Boolean(false)),
            Ok("false".into())
        );
        assert_eq!(f64::from_value(&Value::Float(0.1)), Ok(f64::from(0.1_f32)));
        assert!(
            f32::from_value(&Value::Float(-0.0))
                .unwrap()
                .is_sign_negative()
        );
        assert!(f64::from_value(&Value::Float(f32::NAN)).unwrap().is_nan());
    }

    #[test]
    fn string_converts_to_number_only_if_well_formed_and_in_range() {
        let number = |text: &str| i32::from_value(&Value::from(text));
        assert_eq!(number("12"), Ok(12));
        assert_eq!(number("+12"), Ok(12));
        for text in ["12x", "", " 12", "1.5", "2147483648", "0x10", "TRUE"] {
            let rejected = Err(MessageError::Number {
                location: "the value".to_owned(),
                text: text.to_owned(),
                expected: "int",
            });
            assert_eq!(number(text), rejected);
        }
        assert!(i8::from_value(&Value::from("128")).is_err());
        assert_eq!(
            i64::from_value(&Value::from("-9223372036854775808")),
            Ok(i64::MIN)
        );

        let float = |text: &str| f64::from_value(&Value::from(text));
        assert_eq!(float(" -1.5e3 "), Ok(-1_500.0));
        assert_eq!(
            float("1e400"),
            Ok(f64::INFINITY),
            "out of range is infinite, as in Java"
        );
        assert_eq!(float("-Infinity"), Ok(f64::NEG_INFINITY));
        assert!(float("NaN").unwrap().is_nan());
        for text in ["", ".", "inf", "nan", "infinity", "+-1", "1,5", "1e"] {
            assert!(float(text).is_err(), "`{text}` is not a valid float");
        }
    }

    #[test]
    fn string_to_bool_conversion_is_a_case_insensitive_comparison_with_true() {
        for (text, expected) in [
            ("true", true),
            ("TRUE", true),
            ("12x", false),
            ("", false),
            ("1", false),
            (" true", false),
        ] {
            assert_eq!(
                bool::from_value(&Value::from(text)),
                Ok(expected),
                "`{text}`"
            );
        }
    }

    #[test]
    fn valid_char_round_trips_but_a_lone_surrogate_fails_to_convert() {
        for character in ['A', '\0', '名', '\u{ffff}', '😀'] {
            let value = Value::from(character);
            assert_eq!(char::from_value(&value), Ok(character));
            assert_eq!(String::from_value(&value), Ok(character.to_string()));
        }
        assert!(char::from_value(&Value::Char(0xd83d)).is_err());
        assert!(String::from_value(&Value::Char(0xd83d)).is_err());
        assert!(
            char::from_value(&Value::from("A")).is_err(),
            "a String must not convert to char"
        );
        assert!(char::from_value(&Value::from("😀😀")).is_err());
    }

    #[test]
    fn null_converts_to_none() {
        assert_eq!(Option::<i32>::from_value(&Value::Null), Ok(None));
        assert_eq!(Option::<i32>::from_value(&Value::Int(1)), Ok(Some(1)));
        assert_eq!(Value::from_value(&Value::Null), Ok(Value::Null));
        assert!(Option::<i32>::from_value(&Value::Boolean(true)).is_err());
    }

    #[test]
    fn conversion_error_includes_the_property_name_and_types() {
        let read = |value: Value| {
            read_named::<i32>(Some(&value), "property", "count")
                .unwrap_err()
                .to_string()
        };
        assert_eq!(
            read(Value::Float(1.0)),
            "property `count` is of type float and cannot be read as int"
        );
        assert_eq!(
            read(Value::from("12x\n")),
            "property `count` is a string that is not a valid int"
        );
    }

    #[test]
    fn float_formatting_matches_java() {
        let double = |value: f64| String::from_value(&Value::Double(value)).unwrap();
        let float = |value: f32| String::from_value(&Value::Float(value)).unwrap();
        assert_eq!(double(1.0), "1.0");
        assert_eq!(double(-0.0), "-0.0");
        assert_eq!(double(0.001), "0.001");
        assert_eq!(double(0.000_1), "1.0E-4");
        assert_eq!(double(9_999_999.5), "9999999.5");
        assert_eq!(double(1e7), "1.0E7");
        assert_eq!(double(1.25e300), "1.25E300");
        assert_eq!(double(f64::NAN), "NaN");
        assert_eq!(double(f64::NEG_INFINITY), "-Infinity");
        assert_eq!(float(0.1), "0.1");
        assert_eq!(float(f32::MAX), "3.4028235E38");
    }

    proptest! {
        #[test]
        fn numbers_round_trip_through_strings(long: i64, double: f64, float: f32) {
            let text = |value: Value| Value::from(String::from_value(&value).unwrap());
            prop_assert_eq!(i64::from_value(&text(long.into())), Ok(long));
            prop_assert_eq!(f64::from_value(&text(double.into())).unwrap().to_bits(), double.to_bits());
            prop_assert_eq!(f32::from_value(&text(float.into())).unwrap().to_bits(), float.to_bits());
        }
    }
}
