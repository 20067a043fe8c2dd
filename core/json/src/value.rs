//! The JSON representation of a typed JMS value.

use base64::prelude::{BASE64_STANDARD, Engine};
use corriere_core::Value as JmsValue;
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::value::RawValue;
use serde_json::{Value, json};

/// The value of a property, map entry or stream item.
///
/// Null, `boolean`, `int` and `String` values are written as plain JSON values. Any other value is
/// written as an object whose only key is the type name: `{"byte": 1}`, `{"short": 1}`,
/// `{"char": 65}`, `{"long": "1"}`, `{"float": "1.5"}`, `{"double": "NaN"}` or `{"bytes": "AAE="}`.
/// `long`, `float` and `double` values are encoded as strings, because many JSON parsers would lose
/// precision otherwise.
///
/// In a request, a plain JSON number that does not fit an `int` is parsed as a `long` or a
/// `double`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(into = "Value")]
#[cfg_attr(feature = "openapi", schema(value_type = Value))]
pub struct TypedValue(pub JmsValue);

impl From<TypedValue> for Value {
    fn from(value: TypedValue) -> Self {
        match value.0 {
            JmsValue::Null => Self::Null,
            JmsValue::Boolean(value) => value.into(),
            JmsValue::Int(value) => value.into(),
            JmsValue::String(value) => Self::from(&*value),
            JmsValue::Byte(value) => json!({ "byte": value }),
            JmsValue::Short(value) => json!({ "short": value }),
            JmsValue::Char(value) => json!({ "char": value }),
            JmsValue::Long(value) => json!({ "long": value.to_string() }),
            // `Debug` prints the shortest text that parses to the same value.
            JmsValue::Float(value) => json!({ "float": format!("{value:?}") }),
            JmsValue::Double(value) => json!({ "double": format!("{value:?}") }),
            JmsValue::Bytes(value) => json!({ "bytes": BASE64_STANDARD.encode(value) }),
        }
    }
}

impl TryFrom<Value> for TypedValue {
    type Error = String;

    fn try_from(json: Value) -> Result<Self, String> {
        let value = match &json {
            Value::Null => Some(JmsValue::Null),
            Value::Bool(value) => Some(JmsValue::Boolean(*value)),
            Value::String(value) => Some(value.as_str().into()),
            Value::Number(number) if number.is_f64() => parse("double", &json),
            Value::Number(_) => parse("int", &json).or_else(|| parse("long", &json)),
            Value::Object(entries) if entries.len() == 1 => {
                entries.iter().find_map(|(kind, value)| parse(kind, value))
            }
            Value::Object(_) | Value::Array(_) => None,
        };
        value.map(Self).ok_or_else(|| invalid(&json.to_string()))
    }
}

impl<'de> Deserialize<'de> for TypedValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Box::<RawValue>::deserialize(deserializer)?;
        let text = raw.get();
        // No valid value has several items, and their tree could take 100 times the text's memory.
        if !text.starts_with('"') && text.contains(',') {
            return Err(de::Error::custom(invalid(text)));
        }
        let json: Value = serde_json::from_str(text).map_err(de::Error::custom)?;
        Self::try_from(json).map_err(de::Error::custom)
    }
}

fn invalid(json: &str) -> String {
    format!(
        "invalid value `{json:.80}`: expected a JSON scalar, or a value in the range of its type \
         such as {{\"long\": \"1\"}}"
    )
}

fn parse(kind: &str, value: &Value) -> Option<JmsValue> {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    Some(match kind {
        "byte" => JmsValue::Byte(text.parse().ok()?),
        "short" => JmsValue::Short(text.parse().ok()?),
        "char" => JmsValue::Char(text.parse().ok()?),
        "int" => JmsValue::Int(text.parse().ok()?),
        "long" => JmsValue::Long(text.parse().ok()?),
        "float" => JmsValue::Float(text.parse().ok()?),
        "double" => JmsValue::Double(text.parse().ok()?),
        "bytes" => JmsValue::Bytes(BASE64_STANDARD.decode(value.as_str()?).ok()?.into()),
        _ => return None,
    })
}
