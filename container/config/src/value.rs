//! Parsers for configuration values.

use std::time::Duration;

use config::{Value, ValueKind};

pub fn string(value: &Value) -> Option<String> {
    match &value.kind {
        ValueKind::String(text) => Some(text.clone()),
        _ => None,
    }
}

/// Parses an integer. Numeric strings are accepted, because environment variables and placeholders
/// always yield strings.
pub(crate) fn integer(value: &Value) -> Option<i64> {
    match &value.kind {
        ValueKind::I64(number) => Some(*number),
        ValueKind::U64(number) => i64::try_from(*number).ok(),
        ValueKind::String(text) => text.trim().parse().ok(),
        _ => None,
    }
}

pub(crate) fn number(value: &Value) -> Option<f64> {
    match &value.kind {
        ValueKind::Float(number) => Some(*number),
        ValueKind::String(text) => text.trim().parse().ok(),
        _ => integer(value)
            .and_then(|number| i32::try_from(number).ok())
            .map(f64::from),
    }
}

/// Parses a boolean, which may be written as a string.
#[must_use]
pub fn boolean(value: &Value) -> Option<bool> {
    match &value.kind {
        ValueKind::Boolean(value) => Some(*value),
        ValueKind::String(text) => match text.trim() {
            "true" => Some(true),
            "false" => Some(false),
            _ => None,
        },
        _ => None,
    }
}

pub(crate) fn strings(value: &Value) -> Option<Vec<String>> {
    match &value.kind {
        ValueKind::Array(values) => values.iter().map(string).collect(),
        _ => None,
    }
}

/// Parses a duration such as `20s`, `500ms` or `1h30m`. The unit is required.
pub(crate) fn duration(value: &Value) -> Option<Duration> {
    string(value).and_then(|text| parse_duration(&text))
}

pub(crate) fn duration_or_milliseconds(value: &Value) -> Option<Duration> {
    match integer(value) {
        Some(milliseconds) => u64::try_from(milliseconds).ok().map(Duration::from_millis),
        None => duration(value),
    }
}

/// Parses a size such as `64MiB`, `1GB` or `32mb`, or a number of bytes.
pub fn size(value: &Value) -> Option<u64> {
    match &value.kind {
        ValueKind::String(text) => parse_size(text),
        _ => integer(value).and_then(|number| u64::try_from(number).ok()),
    }
}

/// Parses a duration such as `20s`, `500ms` or `1h30m`.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    let mut total = Duration::ZERO;
    if rest.is_empty() {
        return None;
    }

    while !rest.is_empty() {
        let (amount, unit, after) = amount_and_unit(rest)?;
        let unit = match unit {
            "ms" => Duration::from_millis(1),
            "s" => Duration::from_secs(1),
            "m" => Duration::from_mins(1),
            "h" => Duration::from_hours(1),
            "d" => Duration::from_hours(24),
            _ => return None,
        };
        total = total.checked_add(unit.checked_mul(u32::try_from(amount).ok()?)?)?;
        rest = after.trim_start();
    }

    Some(total)
}

fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    if let Ok(bytes) = text.parse() {
        return Some(bytes);
    }

    let (amount, unit, after) = amount_and_unit(text)?;
    let unit: u64 = match unit {
        "B" => 1,
        "kB" | "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        // Lower-case units are binary, as in ActiveMQ.
        "KiB" | "kb" => 1 << 10,
        "MiB" | "mb" => 1 << 20,
        "GiB" | "gb" => 1 << 30,
        _ => return None,
    };

    after.is_empty().then_some(amount)?.checked_mul(unit)
}

/// Splits `text` into a leading number, its unit and the remaining text. For example, `1h30m` gives
/// 1, `h` and `30m`.
fn amount_and_unit(text: &str) -> Option<(u64, &str, &str)> {
    let digits = text.find(|character: char| !character.is_ascii_digit())?;
    let amount = text[..digits].parse().ok()?;
    let after = text[digits..].trim_start();
    let letters = after
        .find(|character: char| !character.is_ascii_alphabetic())
        .unwrap_or(after.len());
    Some((amount, &after[..letters], &after[letters..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_must_have_a_unit() {
        for (text, milliseconds) in [
            ("20s", 20_000),
            ("500ms", 500),
            ("2m", 120_000),
            ("1h30m", 5_400_000),
            ("0s", 0),
        ] {
            assert_eq!(
                parse_duration(text),
                Some(Duration::from_millis(milliseconds)),
                "{text}"
            );
        }

        for text in [
            "",
            " ",
            "20",
            "-5s",
            "s",
            "5 parsecs",
            "1.5s",
            "5s!",
            "99999999999999999999s",
        ] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn size_is_parsed_with_a_unit_or_as_a_number_of_bytes() {
        for (text, bytes) in [
            ("64MiB", 64 << 20),
            ("1 GB", 1_000_000_000),
            ("512", 512),
            ("0B", 0),
            ("32mb", 32 << 20),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for text in ["", "-1", "64 MiBs", "64Mi", "99999999999GiB", "1GB 2"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
