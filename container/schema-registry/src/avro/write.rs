//! Writes the JSON form of a value as Avro.

use std::collections::HashMap;

use apache_avro::schema::{DecimalSchema, RecordField, RecordSchema, SchemaKind, UnionSchema};
use apache_avro::types::Value;
use apache_avro::writer::datum::GenericDatumWriter;
use apache_avro::{BigDecimal, Decimal, Schema};
use serde_json::{Map, Value as Json};

use super::{AvroSchema, DEFAULT_ATTRIBUTE, MAX_DECIMAL_DIGITS};

/// The reason why a value does not fit its schema. The reason never quotes the value.
struct Mismatch {
    /// The path of the field, such as `.lines[2].price`.
    path: String,
    reason: String,
}

impl Mismatch {
    fn new(reason: impl Into<String>) -> Self {
        Self {
            path: String::new(),
            reason: reason.into(),
        }
    }

    fn within(mut self, parent: &str) -> Self {
        self.path.insert_str(0, parent);
        self
    }
}

impl AvroSchema {
    /// Appends `json` to `body`.
    pub(crate) fn write(&self, json: &Json, body: &mut Vec<u8>) -> Result<(), String> {
        let value = self
            .convert(json, &self.root)
            .map_err(|Mismatch { path, reason }| {
                let path = path.trim_start_matches('.');
                let subject = if path.is_empty() {
                    "it".to_owned()
                } else {
                    format!("`{path}`")
                };
                format!("{subject} does not fit the Avro schema: {reason}")
            })?;
        match value {
            Value::Bytes(bytes) if self.is_raw() => body.extend(bytes),
            value => self
                .encode(&value, body)
                .map_err(|error| error.to_string())?,
        }
        Ok(())
    }

    fn encode(&self, value: &Value, body: &mut Vec<u8>) -> Result<(), apache_avro::Error> {
        let writer = GenericDatumWriter::builder(&self.root)
            .schemata(self.parts())?
            .validate(false)
            .build()?;
        writer.write_value_ref(body, value).map(drop)
    }

    fn convert(&self, json: &Json, schema: &Schema) -> Result<Value, Mismatch> {
        match (self.definition(schema).map_err(Mismatch::new)?, json) {
            (Schema::Union(union), _) => self.convert_union(json, union),
            (Schema::Record(record), Json::Object(fields)) => self.convert_record(fields, record),
            // In JSON, a variant without data is only its name, and a struct without data is null.
            (Schema::Record(record), Json::String(variant)) if variant == record.name.name() => {
                self.convert_record(&Map::new(), record)
            }
            (Schema::Record(record), Json::Null) if record.fields.is_empty() => {
                Ok(Value::Record(Vec::new()))
            }
            (Schema::Array(array), Json::Array(items)) => {
                let mut values = Vec::with_capacity(items.len());
                for (index, item) in items.iter().enumerate() {
                    values.push(
                        self.convert(item, &array.items)
                            .map_err(|it| it.within(&format!("[{index}]")))?,
                    );
                }
                Ok(Value::Array(values))
            }
            (Schema::Map(map), Json::Object(entries)) => {
                let mut values = HashMap::with_capacity(entries.len());
                for (key, entry) in entries {
                    values.insert(
                        key.clone(),
                        self.convert(entry, &map.types)
                            .map_err(|it| it.within(".*"))?,
                    );
                }
                Ok(Value::Map(values))
            }
            (schema, _) => convert_scalar(json, schema).ok_or_else(|| {
                Mismatch::new(format!(
                    "{} is not a valid `{:?}`",
                    describe(json),
                    SchemaKind::from(schema)
                ))
            }),
        }
    }

    /// Selects the first branch of the union that takes the value unchanged, or else the branch
    /// that rounds the value least.
    fn convert_union(&self, json: &Json, union: &UnionSchema) -> Result<Value, Mismatch> {
        let mut mismatches = Vec::new();
        let mut rounded = None;
        for (index, branch) in union.variants().iter().enumerate() {
            if json.is_null() != matches!(branch, Schema::Null) {
                continue;
            }
            match self.convert(json, branch) {
                Ok(value) if is_rounded(json, &value) => {
                    if rounded.is_none() || matches!(value, Value::Double(_)) {
                        rounded = Some(Value::Union(index as u32, Box::new(value)));
                    }
                }
                Ok(value) => return Ok(Value::Union(index as u32, Box::new(value))),
                Err(mismatch) => mismatches.push(mismatch),
            }
        }

        if let Some(value) = rounded {
            return Ok(value);
        }
        match <[Mismatch; 1]>::try_from(mismatches) {
            Ok([only]) => Err(only),
            Err(_) => Err(Mismatch::new(format!(
                "{} fits no branch of the union",
                describe(json)
            ))),
        }
    }

    fn convert_record(
        &self,
        fields: &Map<String, Json>,
        record: &RecordSchema,
    ) -> Result<Value, Mismatch> {
        let name = record.name.name();
        // The variant of an enum stands for the record that has its name.
        let fields = match fields.get(name) {
            Some(Json::Object(content))
                if fields.len() == 1 && !record.lookup.contains_key(name) =>
            {
                content
            }
            _ => fields,
        };
        if let Some(unknown) = fields
            .keys()
            .find(|field| !record.lookup.contains_key(*field))
        {
            return Err(Mismatch::new(format!(
                "the record `{name}` has no field `{unknown}`"
            )));
        }

        let mut values = Vec::with_capacity(record.fields.len());
        for field in &record.fields {
            let value = match fields.get(&field.name) {
                Some(json) => self.convert(json, &field.schema),
                None => self.default_of(field),
            };
            values.push((
                field.name.clone(),
                value.map_err(|it| it.within(&format!(".{}", field.name)))?,
            ));
        }

        Ok(Value::Record(values))
    }

    fn default_of(&self, field: &RecordField) -> Result<Value, Mismatch> {
        let default = field.custom_attributes.get(DEFAULT_ATTRIBUTE).cloned();
        let default = default.ok_or_else(|| Mismatch::new("it is missing, and has no default"))?;
        let value = Value::try_from(default)
            .and_then(|value| value.resolve_with_names(&field.schema, &self.definitions));
        value.map_err(|error| Mismatch::new(format!("its default is invalid: {error}")))
    }
}

/// Converts `json` to a scalar of `schema`. Returns `None` if the value has another type or is out
/// of range.
fn convert_scalar(json: &Json, schema: &Schema) -> Option<Value> {
    Some(match schema {
        Schema::Null if json.is_null() => Value::Null,
        Schema::Boolean => Value::Boolean(json.as_bool()?),
        Schema::Int | Schema::Date | Schema::TimeMillis => {
            Value::Int(json.as_i64()?.try_into().ok()?)
        }
        Schema::Long
        | Schema::TimeMicros
        | Schema::TimestampMillis
        | Schema::TimestampMicros
        | Schema::TimestampNanos
        | Schema::LocalTimestampMillis
        | Schema::LocalTimestampMicros
        | Schema::LocalTimestampNanos => Value::Long(json.as_i64()?),
        Schema::Float => {
            Value::Float(Some(json.as_f64()? as f32).filter(|number| number.is_finite())?)
        }
        Schema::Double => Value::Double(json.as_f64()?),
        Schema::String => Value::String(json.as_str()?.to_owned()),
        Schema::Uuid(_) => Value::Uuid(json.as_str()?.parse().ok()?),
        Schema::Enum(schema) => {
            let index = schema
                .symbols
                .iter()
                .position(|symbol| json.as_str() == Some(symbol.as_str()))?;
            Value::Enum(index as u32, schema.symbols[index].clone())
        }
        Schema::Bytes => Value::Bytes(bytes(json)?),
        Schema::Fixed(fixed) | Schema::Duration(fixed) => Value::Fixed(
            fixed.size,
            bytes(json).filter(|bytes| bytes.len() == fixed.size)?,
        ),
        Schema::Decimal(schema) => Value::Decimal(decimal(json, schema)?),
        _ => return None,
    })
}

fn is_rounded(json: &Json, value: &Value) -> bool {
    let written = match value {
        Value::Float(number) => f64::from(*number),
        Value::Double(number) => *number,
        _ => return false,
    };
    match json.as_number().and_then(serde_json::Number::as_i128) {
        Some(integer) => integer != written as i128,
        None => json.as_f64().map(f64::to_bits) != Some(written.to_bits()),
    }
}

fn bytes(json: &Json) -> Option<Vec<u8>> {
    json.as_array()?
        .iter()
        .map(|byte| u8::try_from(byte.as_u64()?).ok())
        .collect()
}

/// Converts `json` to a decimal without rounding. Returns `None` if the number has too many digits.
fn decimal(json: &Json, schema: &DecimalSchema) -> Option<Decimal> {
    let number: BigDecimal = match json {
        Json::String(text) if text.len() <= MAX_DECIMAL_DIGITS => text.parse().ok()?,
        Json::Number(number) => number.to_string().parse().ok()?,
        _ => return None,
    };

    if number
        .fractional_digit_count()
        .unsigned_abs()
        .max(schema.scale as u64)
        > MAX_DECIMAL_DIGITS as u64
    {
        return None;
    }

    let scaled = number.with_scale(schema.scale as i64);
    if scaled != number || scaled.digits() > schema.precision as u64 {
        return None;
    }

    let (unscaled, _scale) = scaled.into_bigint_and_exponent();
    Some(Decimal::from(unscaled.to_signed_bytes_be()))
}

fn describe(json: &Json) -> &'static str {
    match json {
        Json::Null => "null",
        Json::Bool(_) => "a boolean",
        Json::Number(_) => "the number",
        Json::String(_) => "the string",
        Json::Array(_) => "the sequence",
        Json::Object(_) => "the struct or map",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn written(schema: &Json, value: &Json) -> Vec<u8> {
        let mut body = Vec::new();
        AvroSchema::parse(&schema.to_string(), &[])
            .unwrap()
            .write(value, &mut body)
            .unwrap();
        body
    }

    #[test]
    fn union_selects_the_branch_that_keeps_the_number() {
        let all = json!(["int", "long", "float", "double"]);
        for (schema, number, branch) in [
            (&all, json!(7), 0),
            (&all, json!(0.5), 2),
            (&all, json!(1_234_567.89), 3),
            (&all, json!(u64::MAX), 3),
            (
                &json!(["float", "double", "long"]),
                json!((1_i64 << 53) + 1),
                2,
            ),
            (&json!(["null", "float"]), json!(0.1), 1),
        ] {
            assert_eq!(
                written(schema, &number)[0],
                2 * branch,
                "{number} in {schema}"
            );
        }
    }

    #[test]
    fn names_need_not_be_identifiers() {
        let state = json!({ "type": "enum", "name": "2nd-state", "symbols": ["new", "on-hold"] });
        let fields = json!([
            { "name": "before-änderung", "type": state },
            { "name": "after", "type": "shop-db.public.orders.2nd-state" },
        ]);
        let schema = json!({ "type": "record", "name": "Envelope", "namespace": "shop-db.public.orders", "fields": fields });
        assert_eq!(
            written(
                &schema,
                &json!({ "before-änderung": "new", "after": "on-hold" })
            ),
            [0, 2]
        );
    }
}
