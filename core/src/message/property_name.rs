//! Property name validation (Jakarta Messaging 3.1, sections 3.5.1, 3.5.9 and 3.8.1.1).

use super::{MessageError, RETAIN, Value, modified_utf8};

/// Selector keywords, which cannot be used as property names. The comparison ignores case.
const RESERVED: [&str; 11] = [
    "NULL", "TRUE", "FALSE", "NOT", "AND", "OR", "BETWEEN", "LIKE", "IN", "IS", "ESCAPE",
];

/// The `JMSX` properties that applications may set, with their types.
const SETTABLE: [(&str, &str); 4] = [
    ("JMSXGroupID", "String"),
    ("JMSXGroupSeq", "int"),
    ("JMSXUserID", "String"),
    ("JMSXAppID", "String"),
];

/// The `JMSX` properties that only providers may set.
const PROVIDER_ONLY: [&str; 5] = [
    "JMSXDeliveryCount",
    "JMSXProducerTXID",
    "JMSXConsumerTXID",
    "JMSXRcvTimestamp",
    "JMSXState",
];

/// Maximum length of a property name in bytes. The limit comes from the 16-bit length prefix in the
/// wire format.
pub(super) const MAXIMUM_BYTES: usize = 65_535;

/// Validates a property name supplied by the application.
pub(super) fn check_name(name: &str) -> Result<(), MessageError> {
    validate_name(name).map_or(Ok(()), |reason| Err(MessageError::name(name, reason)))
}

/// Checks that the type of `value` is allowed for the property `name`.
pub(super) fn check_value(name: &str, value: &Value) -> Result<(), MessageError> {
    let reject = |expected| Err(MessageError::property_type(name, value, expected));
    if let Some((_, expected)) = SETTABLE.iter().find(|(known, _)| *known == name) {
        return if value.type_name() == *expected {
            Ok(())
        } else {
            reject(expected)
        };
    }
    match value {
        Value::Char(_) | Value::Bytes(_) => {
            reject("boolean, byte, short, int, long, float, double or String")
        }
        _ => Ok(()),
    }
}

/// Validates a property that is sent as a header, on a broker whose header names do not have to be
/// identifiers.
pub(super) fn check_header(name: &str, value: &Value) -> Result<(), MessageError> {
    if name.is_empty() || name.starts_with("JMS") {
        check_name(name)?;
        return check_value(name, value);
    }

    if name.strip_prefix("x-").unwrap_or(name).starts_with("jms-") {
        return Err(MessageError::name(
            name,
            "names that begin with `jms-` or `x-jms-` are reserved",
        ));
    }
    if name.contains(char::is_control) {
        return Err(MessageError::name(name, "it contains a control character"));
    }
    if modified_utf8::encoded_len(name) > MAXIMUM_BYTES {
        return Err(MessageError::name(name, "it is longer than 65,535 bytes"));
    }

    if matches!(value, Value::Bytes(_)) {
        Ok(())
    } else {
        check_value(name, value)
    }
}

fn validate_name(name: &str) -> Option<&'static str> {
    // ActiveMQ defines this name, although it is not a valid JMS identifier.
    if name == RETAIN {
        return None;
    }

    let mut characters = name.chars();
    let Some(first) = characters.next() else {
        return Some("it is empty");
    };
    if !is_identifier_start(first) {
        return Some("it must begin with a letter, `_` or `$`");
    }
    if !characters.all(is_identifier_part) {
        return Some("it may contain only letters, digits, `_` and `$`");
    }

    if RESERVED.iter().any(|word| word.eq_ignore_ascii_case(name)) {
        return Some("it is a selector keyword");
    }
    if PROVIDER_ONLY.contains(&name) {
        return Some("this property is set by the provider");
    }
    if name.starts_with("JMS") && !SETTABLE.iter().any(|(known, _)| *known == name) {
        return Some(
            "names that begin with JMS are reserved; an application may set JMSXGroupID, JMSXGroupSeq, JMSXUserID and JMSXAppID",
        );
    }
    if modified_utf8::encoded_len(name) > MAXIMUM_BYTES {
        return Some("it is longer than 65,535 bytes");
    }

    None
}

/// Mirrors `Character.isJavaIdentifierStart`.
fn is_identifier_start(character: char) -> bool {
    character == '_' || character == '$' || character.is_alphabetic() || is_currency(character)
}

/// Mirrors `Character.isJavaIdentifierPart`.
fn is_identifier_part(character: char) -> bool {
    is_identifier_start(character) || character.is_numeric() || is_combining(character)
}

fn is_currency(character: char) -> bool {
    matches!(character, '\u{a2}'..='\u{a5}' | '\u{20a0}'..='\u{20c0}')
}

/// Returns `true` for generic Unicode combining marks, such as the accent in a decomposed `é`.
fn is_combining(character: char) -> bool {
    matches!(
        character,
        '\u{300}'..='\u{36f}' | '\u{1ab0}'..='\u{1aff}' | '\u{1dc0}'..='\u{1dff}' | '\u{20d0}'..='\u{20ff}'
            | '\u{3099}' | '\u{309a}' | '\u{fe00}'..='\u{fe0f}' | '\u{fe20}'..='\u{fe2f}'
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn property_name_must_be_a_valid_selector_identifier() {
        for name in [
            "ok_1",
            "_a",
            "$b",
            "日本",
            "Ü",
            "U\u{308}",
            "preis_€",
            "nullable",
            "jmsx",
            "_JMS",
        ] {
            assert_eq!(check_name(name), Ok(()), "`{name}`");
        }

        for name in [
            "",
            "sentry-trace",
            "X.Y",
            "1a",
            "a b",
            " a",
            "a\0",
            "€-",
            "\u{308}U",
            "NULL",
            "true",
            "between",
            "Escape",
            "iS",
        ] {
            assert!(
                matches!(check_name(name), Err(MessageError::Name { .. })),
                "`{name}`"
            );
        }
    }

    #[test]
    fn error_for_an_oversized_property_name_truncates_the_name() {
        assert_eq!(check_name(&"a".repeat(65_535)), Ok(()));
        let error = check_name(&"a".repeat(70_000)).unwrap_err().to_string();
        assert!(
            error.contains("longer than 65,535 bytes") && error.len() < 300,
            "{error}"
        );
    }

    #[test]
    fn jms_prefix_is_reserved_and_jmsx_property_types_are_enforced() {
        for name in [
            "JMSFoo",
            "JMS",
            "JMSXFoo",
            "JMS_vendor",
            "JMSPriority",
            "JMSXDeliveryCount",
            "JMSXState",
        ] {
            assert!(
                matches!(check_name(name), Err(MessageError::Name { .. })),
                "`{name}`"
            );
        }

        assert_eq!(check_name("JMSXGroupID"), Ok(()));
        assert_eq!(check_value("JMSXGroupID", &Value::from("red")), Ok(()));
        assert_eq!(check_value("JMSXGroupSeq", &Value::Int(1)), Ok(()));
        let error = check_value("JMSXGroupID", &Value::Int(1)).unwrap_err();
        assert_eq!(
            error.to_string(),
            "property `JMSXGroupID` cannot hold a value of type int; expected String"
        );
        assert!(check_value("JMSXGroupSeq", &Value::Long(1)).is_err());
        assert!(check_value("JMSXUserID", &Value::Null).is_err());
    }

    #[test]
    fn property_value_can_be_null_but_not_a_byte_array_or_a_char() {
        assert!(matches!(
            check_value("a", &Value::from(vec![1])),
            Err(MessageError::PropertyType {
                found: "byte[]",
                ..
            })
        ));
        assert!(check_value("a", &Value::Char(0x41)).is_err());
        assert_eq!(check_value("a", &Value::Null), Ok(()));
    }
}
