//! Validation of client ids and durable subscription names.

use crate::destination::Destination;

/// Validates a client id or durable subscription name. Returns the reason if the name is invalid.
///
/// A valid name is not blank, is at most 1,024 bytes long and contains no control characters.
#[must_use]
pub fn validate_name(name: &str) -> Option<&'static str> {
    if name.trim().is_empty() {
        Some("it is empty")
    } else if name.len() > Destination::MAXIMUM_NAME_BYTES {
        Some("it is longer than 1,024 bytes")
    } else if name.chars().any(char::is_control) {
        Some("it contains a control character")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_invalid_if_it_is_blank_or_too_long_or_contains_control_characters() {
        let long = "n".repeat(1_024);
        for name in [
            "daily",
            "a b",
            "a.b",
            "*",
            ">",
            "a,b",
            "ünïcode 名前",
            "../x",
            "queue://x",
            "`'\"",
            &long,
        ] {
            assert_eq!(validate_name(name), None, "{name}");
        }

        let longer = "n".repeat(1_025);
        for (name, expected) in [
            ("", "it is empty"),
            (" ", "it is empty"),
            ("a\nb", "it contains a control character"),
            ("a\0b", "it contains a control character"),
            (&longer, "it is longer than 1,024 bytes"),
        ] {
            assert_eq!(validate_name(name), Some(expected), "{name}");
        }
    }
}
