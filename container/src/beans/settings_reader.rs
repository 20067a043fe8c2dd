//! A deserializer for bean settings that keeps their values out of error messages.
//!
//! Serde's default errors quote the offending value, which could leak a secret.

use config::{Map, Value, ValueKind};
use corriere_config::is_substituted;
use serde::de::value::{MapAccessDeserializer, SeqDeserializer, StringDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error as _, Expected, IntoDeserializer,
    MapAccess, Unexpected, Visitor,
};
use serde::forward_to_deserialize_any;

use super::settings_error::{QUOTED, SettingsError};
use crate::config::{boolean, external_redaction, parse_duration, parse_list};

/// Deserializes a bean's table.
pub(super) fn read_settings<C: DeserializeOwned>(table: &Value) -> Result<C, SettingsError> {
    C::deserialize(SettingsReader(table.clone())).map_err(|error| error.locate_buffered(table))
}

/// A serde deserializer for a single value in a bean's settings.
struct SettingsReader(Value);

impl SettingsReader {
    /// Passes the value to `read`. If `read` fails and the value came from an environment variable,
    /// redacts the value in the error.
    fn read<T>(
        self,
        read: impl FnOnce(Value) -> Result<T, SettingsError>,
    ) -> Result<T, SettingsError> {
        let hidden = external_redaction(&self.0);
        read(self.0).map_err(|error| match hidden {
            Some(hidden) => error.redact(hidden),
            None => error,
        })
    }
}

fn as_table(value: &Value) -> Option<&Map<String, Value>> {
    match &value.kind {
        ValueKind::Table(table) => Some(table),
        _ => None,
    }
}

/// A number, possibly parsed from a string.
enum Number {
    Signed(i128),
    Unsigned(u128),
    Float(f64),
}

fn number(value: &Value, expected: &dyn Expected) -> Result<Number, SettingsError> {
    let found = match &value.kind {
        ValueKind::I64(number) => Some(Number::Signed((*number).into())),
        ValueKind::U64(number) => Some(Number::Unsigned((*number).into())),
        ValueKind::I128(number) => Some(Number::Signed(*number)),
        ValueKind::U128(number) => Some(Number::Unsigned(*number)),
        ValueKind::Float(number) => Some(Number::Float(*number)),
        ValueKind::String(text) => {
            let text = text.trim();
            let signed = text.parse().ok().map(Number::Signed);
            signed
                .or_else(|| text.parse().ok().map(Number::Unsigned))
                .or_else(|| text.parse().ok().map(Number::Float))
        }
        _ => None,
    };

    found.ok_or_else(|| SettingsError::invalid_type(unexpected(value), expected))
}

/// Converts a value to serde's `Unexpected` for use in a type error. The error message shows only
/// the value's type, never its contents.
fn unexpected(value: &Value) -> Unexpected<'static> {
    match &value.kind {
        ValueKind::Nil => Unexpected::Unit,
        ValueKind::Boolean(value) => Unexpected::Bool(*value),
        ValueKind::Float(number) => Unexpected::Float(*number),
        ValueKind::String(_) => Unexpected::Str(""),
        ValueKind::Table(_) => Unexpected::Map,
        ValueKind::Array(_) => Unexpected::Seq,
        _ => Unexpected::Signed(0),
    }
}

impl Number {
    /// Passes the number to `visitor`. Integers are passed as 64-bit values if they fit, because
    /// serde's visitors for smaller integer types reject 128-bit values.
    fn visit<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SettingsError> {
        match self {
            Self::Float(number) => visitor.visit_f64(number),
            Self::Signed(number) => match (i64::try_from(number), u64::try_from(number)) {
                (Ok(number), _) => visitor.visit_i64(number),
                (_, Ok(number)) => visitor.visit_u64(number),
                _ => visitor.visit_i128(number),
            },
            Self::Unsigned(number) => match u64::try_from(number) {
                Ok(number) => visitor.visit_u64(number),
                Err(_) => visitor.visit_u128(number),
            },
        }
    }
}

macro_rules! numbers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SettingsError> {
            self.read(|value| number(&value, &visitor)?.visit(visitor))
        }
    )*};
}

macro_rules! strings {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SettingsError> {
            self.read(|value| match &value.kind {
                ValueKind::String(_) | ValueKind::Boolean(_) => {
                    visitor.visit_string(value.to_string())
                }
                ValueKind::Table(_) | ValueKind::Array(_) | ValueKind::Nil => {
                    Err(SettingsError::invalid_type(unexpected(&value), &visitor))
                }
                // The spelling of a number is lost: `1.10` would become "1.1", and `+47` "47".
                _ => Err(SettingsError::invalid_type(unexpected(&value), &QUOTED)),
            })
        }
    )*};
}

impl<'de> Deserializer<'de> for SettingsReader {
    type Error = SettingsError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SettingsError> {
        self.read(|value| match value.kind {
            ValueKind::Nil => visitor.visit_unit(),
            ValueKind::Boolean(value) => visitor.visit_bool(value),
            ValueKind::String(text) => visitor.visit_string(text),
            ValueKind::Array(values) => {
                visitor.visit_seq(SeqDeserializer::new(values.into_iter().map(SettingsReader)))
            }
            ValueKind::Table(table) => {
                reject_queue_location_keys(&table)?;
                visitor.visit_map(TableReader::new(table))
            }
            _ => number(&value, &visitor)?.visit(visitor),
        })
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SettingsError> {
        self.read(|value| match boolean(&value) {
            Some(value) => visitor.visit_bool(value),
            None => Err(SettingsError::invalid_type(unexpected(&value), &visitor)),
        })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SettingsError> {
        match self.0.kind {
            ValueKind::Nil => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, SettingsError> {
        let hidden = external_redaction(&self.0);
        visitor
            .visit_newtype_struct(self)
            .map_err(|error| match hidden {
                Some(hidden) => error.redact(hidden),
                None => error,
            })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, SettingsError> {
        self.read(|value| match value.kind {
            ValueKind::String(text) => {
                StringDeserializer::new(text).deserialize_enum(name, variants, visitor)
            }
            ValueKind::Table(table) => MapAccessDeserializer::new(TableReader::new(table))
                .deserialize_enum(name, variants, visitor),
            _ => Err(SettingsError::invalid_type(unexpected(&value), &visitor)),
        })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SettingsError> {
        // Environment variables and placeholders yield strings. Parse them with the same list
        // syntax as built-in keys.
        self.read(|value| match &value.kind {
            ValueKind::String(text) if is_substituted(&value) => match parse_list(text) {
                Some(items) => visitor.visit_seq(SeqDeserializer::new(
                    items.into_iter().map(|item| Self(Value::new(None, item))),
                )),
                None => Err(SettingsError::invalid_type(unexpected(&value), &visitor)),
            },
            _ => Self(value).deserialize_any(visitor),
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, SettingsError> {
        let unread = as_table(&self.0)
            .and_then(|table| table.keys().find(|key| !fields.contains(&key.as_str())));
        if let Some(key) = unread {
            return Err(SettingsError::unknown_field(key, fields));
        }

        // Serde reads `std::time::Duration` as this struct.
        let is_duration = name == "Duration" && fields == ["secs", "nanos"];
        if let ValueKind::Table(_) = self.0.kind {
            return self.read(|value| {
                visitor.visit_map(TableReader::new(value.into_table().unwrap_or_default()))
            });
        }
        if !is_duration {
            return self.deserialize_any(visitor);
        }

        self.read(|value| {
            let Some(duration) = parse_duration(&value.to_string()) else {
                let expected = "a duration with a unit, such as \"20s\"";
                return Err(SettingsError::invalid_type(unexpected(&value), &expected));
            };
            let parts = [duration.as_secs(), duration.subsec_nanos().into()];
            visitor.visit_seq(SeqDeserializer::new(parts.into_iter()))
        })
    }

    numbers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_f32 deserialize_f64
    }

    strings! { deserialize_char deserialize_str deserialize_string }

    forward_to_deserialize_any! {
        bytes byte_buf unit unit_struct tuple tuple_struct map identifier ignored_any
    }
}

/// Rejects a key that selects where the queues are stored, if the key was put in a bean's table by
/// mistake.
///
/// Unknown keys normally cannot be detected in a map. The same is true of a tagged enum and of a
/// struct with a flattened field, because serde reads both like a map. However, ignoring a
/// misplaced queue location would let the service run without the configured queues. These keys are
/// therefore rejected even in a map.
fn reject_queue_location_keys(table: &Map<String, Value>) -> Result<(), SettingsError> {
    let has = |value: &Value, key| as_table(value).is_some_and(|table| table.contains_key(key));
    let locates_queues = |(name, value): &(&String, &Value)| match name.as_str() {
        "broker" => has(value, "data_directory"),
        "connection_factories" | "data_sources" => {
            as_table(value).is_some_and(|named| named.values().any(|it| has(it, "url")))
        }
        _ => false,
    };

    match table.iter().find(locates_queues) {
        Some((name, _)) => Err(SettingsError::unknown_field(name, &[])),
        None => Ok(()),
    }
}

impl IntoDeserializer<'_, SettingsError> for SettingsReader {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// A serde `MapAccess` over a settings table. If a value is invalid, its key is added to the error.
struct TableReader {
    entries: <Map<String, Value> as IntoIterator>::IntoIter,
    next: Option<(String, Value)>,
}

impl TableReader {
    fn new(table: Map<String, Value>) -> Self {
        Self {
            entries: table.into_iter(),
            next: None,
        }
    }
}

impl<'de> MapAccess<'de> for TableReader {
    type Error = SettingsError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, SettingsError> {
        let Some((key, value)) = self.entries.next() else {
            return Ok(None);
        };
        let read = seed.deserialize(StringDeserializer::new(key.clone()))?;
        self.next = Some((key, value));
        Ok(Some(read))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, SettingsError> {
        let Some((key, value)) = self.next.take() else {
            return Err(SettingsError::custom("value requested before its key"));
        };
        seed.deserialize(SettingsReader(value))
            .map_err(|error| error.at(key))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use corriere_config::internal::DocumentInternals;
    use serde::Deserialize;
    use serde::de::IgnoredAny;

    use super::*;
    use crate::config::Document;

    fn read<T: for<'de> Deserialize<'de>>(toml: &str) -> Result<T, String> {
        let document =
            Document::from_text("config.toml", &format!("[beans.it]\ntype = 'any'\n{toml}"))
                .unwrap();
        let settings = document
            .read(&[])
            .unwrap()
            .beans
            .values()
            .next()
            .unwrap()
            .settings
            .to_value();
        read_settings(&settings).map_err(|error| error.to_string())
    }

    #[test]
    fn struct_refuses_a_key_that_it_does_not_read() {
        #[derive(Debug, Deserialize)]
        struct Mailer {
            #[serde(alias = "from")]
            sender: Option<String>,
        }
        assert!(read::<Mailer>("from = 'shop'").unwrap().sender.is_some());
        assert!(
            read::<Mailer>("sendr = 'shop'")
                .unwrap_err()
                .contains("unknown key `sendr` (did you mean `sender`?)")
        );
    }

    #[test]
    fn map_takes_any_key_except_those_that_say_where_the_queues_are() {
        type Settings = HashMap<String, IgnoredAny>;
        assert_eq!(
            read::<Settings>("broker.host = 'mqtt'\ntemplates.welcome = 'Hello'")
                .unwrap()
                .len(),
            2
        );
        let error =
            read::<Settings>("connection_factories.default.url = 'nats://host'").unwrap_err();
        assert!(
            error.contains("write its keys under `[connection_factories.NAME]`"),
            "{error}"
        );
    }

    #[test]
    fn duration_is_read_from_text_with_a_unit() {
        let read =
            |text: &str| Option::<Duration>::deserialize(SettingsReader(Value::new(None, text)));
        assert_eq!(read("20s").unwrap(), Some(Duration::from_secs(20)));
        assert_eq!(read("1500ms").unwrap(), Some(Duration::from_millis(1500)));
        let error = read("15").unwrap_err().to_string();
        assert!(
            error.contains("expected a duration with a unit") && !error.contains("15"),
            "{error}"
        );
    }

    #[test]
    fn number_is_refused_for_a_string_because_its_spelling_is_lost() {
        let read = read::<HashMap<String, String>>;
        for (number, found) in [("1.10", "a number"), ("+4712345678", "an integer")] {
            assert_eq!(
                read(&format!("name = {number}")).unwrap_err(),
                format!("`name` is {found}; expected a string; put the value in quotes")
            );
        }
        assert_eq!(read("name = '1.10'").unwrap()["name"], "1.10");
    }

    #[test]
    fn list_is_read_from_the_default_of_a_placeholder() {
        let read = |text: &str| read::<HashMap<String, Vec<String>>>(&format!("copies = '{text}'"));
        assert_eq!(read("${env:NO_COPIES:-a,b}").unwrap()["copies"], ["a", "b"]);
        assert!(read("${env:NO_COPIES:-}").unwrap()["copies"].is_empty());
        assert_eq!(
            read("Smith, Jo").unwrap_err(),
            "`copies` is a string; expected a list"
        );
    }

    #[test]
    fn error_in_a_flattened_field_or_tagged_enum_names_the_key_and_says_what_to_write() {
        #[derive(Debug, Default, PartialEq, Deserialize)]
        #[serde(default)]
        struct Server {
            host: String,
            port: u16,
            timeout: Duration,
        }
        #[derive(Debug, PartialEq, Deserialize)]
        #[serde(tag = "kind")]
        enum Transport {
            Smtp(Server),
        }
        #[derive(Debug, PartialEq, Deserialize)]
        struct Mailer {
            #[serde(flatten)]
            server: Server,
            spare: Option<Transport>,
        }

        for (toml, expected) in [
            (
                "port = '${env:NO_PORT:-2525}'",
                "`port` is a string; expected a non-negative integer (u16). A string is not \
                 converted in a `#[serde(flatten)]` field or a tagged enum. Write the value",
            ),
            (
                "spare = { kind = 'Smtp', timeout = '2525s' }",
                "`spare.timeout` is a string; expected a table such as `{ secs = 20, nanos = 0 }`",
            ),
            (
                "host = 2525",
                "`host` is an integer; expected a string; put the value in quotes",
            ),
            (
                "host = '2525'\nport = '2525'",
                "`host` or `port` is a string",
            ),
        ] {
            let error = read::<Mailer>(toml).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
            assert!(!error.contains("2525"), "{error}");
        }

        let mailer = read::<Mailer>("port = 25\ntimeout = { secs = 20, nanos = 0 }").unwrap();
        assert_eq!(mailer.server.timeout, Duration::from_secs(20));
    }
}
