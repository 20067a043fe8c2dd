//! Encodes the values that contain no other values.

use apache_avro::schema::{DecimalSchema, InnerDecimalSchema, UuidSchema};
use apache_avro::{BigDecimal, Schema, Uuid};
use serde_json::Number;

use super::MAX_DECIMAL_DIGITS;
use super::node::Node;

pub(super) fn put_long(body: &mut Vec<u8>, number: i64) {
    let mut zigzag = ((number << 1) ^ (number >> 63)).cast_unsigned();
    while zigzag >= 0x80 {
        body.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    body.push(zigzag as u8);
}

pub(super) fn put_bytes(body: &mut Vec<u8>, bytes: &[u8]) {
    put_long(body, bytes.len() as i64);
    body.extend_from_slice(bytes);
}

/// Appends a payload's value. Returns `None` if `schema` cannot hold the value exactly.
pub(super) fn put_value(body: &mut Vec<u8>, node: &Node, schema: &Schema) -> Option<()> {
    match (schema, node) {
        (Schema::Null, Node::None | Node::Unit(_)) => {}
        (Schema::Boolean, Node::Bool(flag)) => body.push(u8::from(*flag)),
        (Schema::Int | Schema::Date | Schema::TimeMillis, Node::Long(number)) => {
            put_long(body, i32::try_from(*number).ok()?.into());
        }
        (
            Schema::Long
            | Schema::TimeMicros
            | Schema::TimestampMillis
            | Schema::TimestampMicros
            | Schema::TimestampNanos
            | Schema::LocalTimestampMillis
            | Schema::LocalTimestampMicros
            | Schema::LocalTimestampNanos,
            Node::Long(number),
        ) => put_long(body, *number),
        (Schema::Float, _) => {
            let double = exact_double(node)?;
            let float = double as f32;
            if f64::from(float).to_bits() != double.to_bits() && !double.is_nan() {
                return None;
            }
            body.extend(float.to_le_bytes());
        }
        (Schema::Double, _) => body.extend(exact_double(node)?.to_le_bytes()),
        (Schema::String, _) => put_bytes(body, node.as_text()?.as_bytes()),
        (Schema::Uuid(form), _) => put_uuid(body, node.as_text()?.parse().ok()?, form),
        (Schema::Enum(schema), _) => {
            let text = node.as_text()?;
            let index = schema.symbols.iter().position(|symbol| symbol == text)?;
            put_long(body, index as i64);
        }
        (Schema::Bytes, Node::Bytes(bytes)) => put_bytes(body, bytes),
        (Schema::Fixed(fixed) | Schema::Duration(fixed), Node::Bytes(bytes))
            if bytes.len() == fixed.size =>
        {
            body.extend_from_slice(bytes);
        }
        (Schema::Decimal(schema), _) => put_decimal(body, &unscaled(node, schema)?, schema)?,
        _ => return None,
    }
    Some(())
}

/// Appends a field's default. In a schema, a number stands for the nearest floating-point number,
/// and bytes are a string with one character for each byte.
pub(super) fn put_default(body: &mut Vec<u8>, node: &Node, schema: &Schema) -> Option<()> {
    let bytes =
        |text: &str| -> Option<Vec<u8>> { text.chars().map(|it| u8::try_from(it).ok()).collect() };
    match (schema, node) {
        (Schema::Float, _) => body.extend((nearest_double(node)? as f32).to_le_bytes()),
        (Schema::Double, _) => body.extend(nearest_double(node)?.to_le_bytes()),
        (Schema::Bytes | Schema::Fixed(_) | Schema::Duration(_), Node::Text(text)) => {
            put_value(body, &Node::Bytes(bytes(text)?), schema)?;
        }
        (Schema::Uuid(form @ (UuidSchema::Bytes | UuidSchema::Fixed(_))), Node::Text(text)) => {
            put_uuid(body, Uuid::from_slice(&bytes(text)?).ok()?, form);
        }
        (Schema::Decimal(schema), Node::Text(text)) => put_decimal(body, &bytes(text)?, schema)?,
        _ => put_value(body, node, schema)?,
    }
    Some(())
}

fn nearest_double(node: &Node) -> Option<f64> {
    match node {
        Node::Long(number) => Some(*number as f64),
        // JSON has only strings for NaN and the infinities.
        Node::Text(text) => text.parse().ok().filter(|it: &f64| !it.is_finite()),
        Node::Digits(digits) => digits.parse().ok(),
        _ => exact_double(node),
    }
}

fn exact_double(node: &Node) -> Option<f64> {
    match node {
        Node::Float(number) => Some((*number).into()),
        Node::Double(number) => Some(*number),
        Node::Long(number) => {
            let double = *number as f64;
            (double as i128 == i128::from(*number)).then_some(double)
        }
        Node::Digits(digits) => {
            let double: f64 = digits.parse().ok()?;
            // A literal such as `0.10` means the nearest `double`, but an integer must not change.
            let is_literal = digits.contains(['.', 'e', 'E']) && double.is_finite();
            (is_literal || format!("{double:.0}") == *digits).then_some(double)
        }
        _ => None,
    }
}

fn put_uuid(body: &mut Vec<u8>, uuid: Uuid, form: &UuidSchema) {
    match form {
        UuidSchema::String => {
            let mut buffer = Uuid::encode_buffer();
            put_bytes(body, uuid.hyphenated().encode_lower(&mut buffer).as_bytes());
        }
        UuidSchema::Bytes => put_bytes(body, uuid.as_bytes()),
        UuidSchema::Fixed(_) => body.extend_from_slice(uuid.as_bytes()),
    }
}

/// Appends a decimal's `unscaled` value, which is in two's complement.
fn put_decimal(body: &mut Vec<u8>, unscaled: &[u8], schema: &DecimalSchema) -> Option<()> {
    let sign = if *unscaled.first()? < 0x80 { 0 } else { 0xff };
    let size = match &schema.inner {
        InnerDecimalSchema::Bytes => {
            put_long(body, unscaled.len() as i64);
            unscaled.len()
        }
        InnerDecimalSchema::Fixed(fixed) => fixed.size,
    };
    if size > MAX_DECIMAL_DIGITS {
        return None;
    }
    body.resize(body.len() + size.checked_sub(unscaled.len())?, sign);
    body.extend_from_slice(unscaled);
    Some(())
}

/// Converts `node` to a decimal without rounding. Returns `None` if the number has too many digits.
fn unscaled(node: &Node, schema: &DecimalSchema) -> Option<Vec<u8>> {
    let of_double = |number| unscaled_text(&Number::from_f64(number)?.to_string(), schema);
    match node {
        Node::Long(number) => unscaled_text(&number.to_string(), schema),
        Node::Double(number) => of_double(*number),
        // Both texts are read as the same `f32`. The first is more precise, but often too long.
        Node::Float(number) => {
            of_double((*number).into()).or_else(|| unscaled_text(&number.to_string(), schema))
        }
        Node::Digits(digits) => unscaled_text(digits, schema),
        _ => unscaled_text(node.as_text()?, schema),
    }
}

fn unscaled_text(text: &str, schema: &DecimalSchema) -> Option<Vec<u8>> {
    if text.len().max(schema.scale) > MAX_DECIMAL_DIGITS {
        return None;
    }
    let number: BigDecimal = text.parse().ok()?;
    if number.fractional_digit_count().unsigned_abs() > MAX_DECIMAL_DIGITS as u64 {
        return None;
    }

    let scaled = number.with_scale(schema.scale as i64);
    if scaled != number || scaled.digits() > schema.precision.get() as u64 {
        return None;
    }

    let (unscaled, _scale) = scaled.into_bigint_and_exponent();
    Some(unscaled.to_signed_bytes_be())
}
