//! Tests for parsing and evaluating message selectors.

use std::collections::HashSet;

use proptest::prelude::*;

use super::*;
use crate::internal::{MessageInternals, PropertiesInternals, SelectorInternals};
use crate::{Timestamp, Value};

fn message() -> Message {
    let mut message = Message::from_text("");
    for (name, value) in [
        ("t", Value::Boolean(true)),
        ("f", Value::Boolean(false)),
        ("b", Value::Byte(5)),
        ("h", Value::Short(5)),
        ("i", Value::Int(5)),
        ("l", Value::Long(9_007_199_254_740_993)),
        ("r", Value::Float(0.1)),
        ("d", Value::Double(5.0)),
        ("nan", Value::Double(f64::NAN)),
        ("s", "5".into()),
        ("n", Value::Null),
        ("raw", vec![1].into()),
        ("JMSXGroupID", "g".into()),
    ] {
        message
            .properties_mut_unchecked()
            .set_unchecked(name, value);
    }

    let headers = message.headers_mut();
    headers.message_id = Some("ID:p:7".parse().unwrap());
    headers.correlation_id = Some("it's".into());
    headers.timestamp = Timestamp(1000);
    headers.delivery_count = 2;
    message
}

/// Asserts that every selector evaluates to `expected` for the test message. Each row is a
/// semicolon-separated list of selectors.
#[track_caller]
fn check(expected: Option<bool>, rows: &[&str]) {
    for source in rows.iter().flat_map(|row| row.split(';')) {
        let selector = Selector::parse(source).unwrap_or_else(|error| panic!("{source}: {error}"));
        assert_eq!(selector.0.condition.test(&message()), expected, "{source}");
        assert_eq!(
            selector.matches(&message()),
            expected == Some(true),
            "{source}"
        );
    }
}

fn matches_property(source: &str, name: &str, value: &str) -> bool {
    Selector::parse(source)
        .unwrap()
        .matches(Message::from_text("").set_property(name, value).unwrap())
}

#[test]
fn boolean_operators_use_sql_three_valued_logic() {
    check(
        Some(true),
        &[
            "t AND t; t OR t; t OR f; f OR t; t OR u; u OR t; NOT f; NOT (f AND u)",
            "u IS NULL; n IS NULL; raw IS NOT NULL; i NOT BETWEEN u AND 4",
        ],
    );
    check(
        Some(false),
        &["t AND f; f AND t; f AND f; f AND u; u AND f; f OR f; NOT t; i BETWEEN u AND 4"],
    );
    check(
        None,
        &[
            "t AND u; u AND t; u AND u; f OR u; u OR f; u OR u; NOT u; i; NOT s",
            "NOT (u = 0); u <> 0; 0 = u; u = u; n = 0; u + 1 > 0; -u < 0; i BETWEEN u AND 6",
            "u NOT BETWEEN 1 AND 2; u IN ('a'); u NOT IN ('a'); u LIKE '%'; u NOT LIKE '%'",
        ],
    );
}

#[test]
fn comparison_of_incompatible_types_is_false() {
    check(
        Some(true),
        &[
            "i = d; i = b; h = i; l = 9007199254740993; l = 9007199254740992.0; 16777217 = 16777216f",
            "r = 0.1f; r > 0.1; nan <> nan; 0.0 = -0.0; i BETWEEN 5 AND 5; i <= 5; i >= 5",
            "NOT (i = s); t <> f; (i = 5) = TRUE; s IN ('6', '5')",
        ],
    );
    check(
        Some(false),
        &[
            "i = s; i <> s; s > 1; t = 1; s >= s; t > f; raw = raw; l = 9007199254740992; nan >= nan",
            "s BETWEEN 1 AND 9; s NOT BETWEEN 1 AND 2; i NOT BETWEEN 5 AND 5; i < 5; i > 5",
        ],
    );
}

#[test]
fn arithmetic_follows_java_rules_for_promotion_and_overflow() {
    check(
        Some(true),
        &[
            "i / 2 = 2; -i / 2 = -2; i / 2.0 = 2.5; b * b * b * b = 625; r * 10 = 1; d / 0 > 1e308",
            "2147483647 + 1 < 0; 2147483647 + 1L > 0; 9223372036854775807 + 1 < 0; -2147483648 - 1 > 0",
            "-9223372036854775808 / -1 < 0; -(-9223372036854775808) < 0; -2147483648 / -1 < 0",
        ],
    );
    check(None, &["i / 0 = 1; l / 0 = 1; s + 1 = 6; +s = '5'"]);
}

#[test]
fn parser_applies_operator_precedence_and_accepts_java_literals() {
    check(
        Some(true),
        &[
            "t OR t AND f; NOT t OR t; NOT i = 6; not\tNot\r\n\x0ctrue; i BETWEEN 1 AND 9 AND t; T IS NULL",
            "1 + 2 * 3 = 7; (1 + 2) * 3 = 9; 9-3-2=4; 12 / 3 * 2 = 8; - -i = +5",
            "0x1F = 31; 0XfL = 15; 017 = 15; 0b101 = 5; 1__000 = 1000; 0_7 = 7; 0L = 0; 0xe+1 = 15",
            "0xFFFFFFFF = -1; 0xFFFFFFFFL = 4294967295; 0xFFFFFFFFFFFFFFFFL = -1; 2147483648 > 0",
            "7E3 = 7000; -57.9E2 = -5790; 7. = 7; .5 = 5e-1; 1.e+1 = 10D; 09.5 = 9.5F; 0e9 = 0",
            "0x1.8p1 = 3; 0x.8P-1f = .25; 0x0.0000000000001P-1022 = 4.9e-324; '' <> ''''; '--' <> '%'",
        ],
    );
    for literal in
        "08 0x 0b2 1_ 1_.0 0x_1 1e 1.2.3 1.0L 1LL 1a 0x1.8 0x1p 1e309 1e39f 1e-400".split(' ')
    {
        let error = Selector::parse(&format!("i = {literal}")).unwrap_err();
        assert_eq!(
            error,
            SelectorError::new(
                5,
                format!("number `{literal}` is malformed or out of range")
            )
        );
    }
}

#[test]
fn negated_string_predicates_do_not_match_other_types() {
    check(
        None,
        &["i IN ('5'); i NOT IN ('foo'); NOT (i IN ('foo')); t NOT IN ('x'); raw NOT IN ('x')"],
    );
    check(
        Some(false),
        &["i LIKE '5'; i NOT LIKE 'x'; t NOT LIKE 'x'; t NOT BETWEEN 1 AND 2"],
    );
    check(
        Some(true),
        &["s NOT IN ('foo'); s NOT LIKE 'x'; NOT (i LIKE '5')"],
    );
}

#[test]
fn preserved_id_is_the_message_id_with_or_without_its_amqp_prefix() {
    let mut message = message();
    message.headers_mut().preserved_id = Some("ID:AMQP_NO_PREFIX:order-1".into());
    message.set_property("p", "order-1").unwrap();
    for (source, expected) in [
        (
            "JMSMessageID = 'ID:AMQP_NO_PREFIX:order-1' AND JMSMessageID LIKE 'ID:%'",
            true,
        ),
        (
            "JMSMessageID = 'order-1' AND JMSMessageID IN ('order-1')",
            true,
        ),
        (
            "JMSCorrelationID IN ('ID:AMQP_NO_PREFIX:it''s') AND 'ID:AMQP_NO_PREFIX:it''s' = JMSCorrelationID",
            true,
        ),
        (
            "JMSMessageID = 'ID:p:7' OR JMSMessageID <> 'order-1' OR p = 'ID:AMQP_NO_PREFIX:order-1'",
            false,
        ),
    ] {
        assert_eq!(
            Selector::parse(source).unwrap().matches(&message),
            expected,
            "{source}"
        );
    }
}

#[test]
fn identifiers_refer_to_headers_and_properties() {
    check(
        Some(true),
        &[
            "JMSPriority = 4; JMSDeliveryMode = 'PERSISTENT'; JMSCorrelationID = 'it''s'; JMSType IS NULL",
            "JMSMessageID = 'ID:p:7'; JMSTimestamp = 1000; JMSXGroupID = 'g'; JMSXDeliveryCount = 2",
            "JMS_vendor IS NULL; jmspriority IS NULL",
        ],
    );
    for name in [
        "ok_1",
        "_a",
        "$b",
        "日本",
        "U\u{308}",
        "price_€",
        "nullable",
        "xpath",
        "REGEX",
    ] {
        assert!(
            matches_property(&format!("{name}='x'"), name, "x"),
            "{name}"
        );
    }
}

#[test]
fn like_supports_wildcards_and_escape_characters() {
    let repetitive = format!("'{}'", "%a".repeat(5000));
    let long = "a".repeat(100_000);
    for (pattern, value, expected) in [
        ("'a.b%'", "axbc", false),
        ("'50!%' ESCAPE '!'", "50%", true),
        ("'50!%' ESCAPE '!'", "500", false),
        ("'!_%' ESCAPE '!'", "_foo", true),
        ("'!_%' ESCAPE '!'", "bar", false),
        ("'!!!a!' ESCAPE '!'", "!!a!", true),
        ("'[x](y)*$^+?{}'", "[x](y)*$^+?{}", true),
        (r"'\_x' ESCAPE '\'", "_x", true),
        ("'a%z'", "a\nz", true),
        ("'O''Brien'", "O'Brien", true),
        ("'日_語'", "日本語", true),
        ("'%%'", "", true),
        ("'%'", "", true),
        ("'_'", "", false),
        ("'ab%bc'", "abc", false),
        ("'%a_c%d'", "aa本cd", true),
        (&repetitive, &long, true),
        (&repetitive, &format!("{long}b"), false),
    ] {
        assert_eq!(
            matches_property(&format!("p LIKE {pattern}"), "p", value),
            expected,
            "{pattern:.40}"
        );
        assert_ne!(
            matches_property(&format!("p NOT LIKE {pattern}"), "p", value),
            expected,
            "{pattern:.40}"
        );
    }
}

#[test]
fn selector_parse_errors_include_the_column_and_the_cause() {
    for (source, column, cause) in [
        ("", 1, "expected an expression, found the end"),
        ("日本 = 'a''", 6, "unterminated string"),
        ("a.b = 1", 2, "unexpected character '.'"),
        ("(a", 3, "expected `)`"),
        ("a = b = c", 7, "found `=`"),
        ("a != 1", 3, "use `<>`"),
        ("a = \"x\"", 5, "single quotes"),
        ("a = NULL", 5, "use IS NULL"),
        ("TRUE = 0", 1, "cannot be used as identifiers"),
        ("a + 1", 1, "expected a condition, found a number"),
        ("a OR 'x'", 6, "expected a condition, found a string"),
        ("a > 'x'", 5, "expected a number"),
        ("TRUE * 2 = 2", 1, "expected a number"),
        ("a BETWEEN 1 OR 2", 13, "expected `AND`"),
        ("a NOT NULL", 7, "expected BETWEEN, IN or LIKE"),
        ("a IN ()", 7, "expected a string literal"),
        ("a IN ('x', 1)", 12, "expected a string literal"),
        ("'a' LIKE 'a'", 1, "must be an identifier"),
        ("a LIKE 'x' ESCAPE 'ab'", 19, "one character"),
        ("l = 9223372036854775808", 5, "out of range"),
        ("l = -9223372036854775809", 6, "out of range"),
        ("JMSReplyTo IS NULL", 1, "found `JMSReplyTo`"),
        ("XPATH '/a'", 1, "`XPATH` is an unsupported"),
        ("xquery '/a'", 1, "`xquery` is an unsupported"),
        (
            "t AND REGEX('a', b)",
            7,
            "`REGEX`: functions are an unsupported",
        ),
        ("a % 2 = 0", 3, "`%` operator is an unsupported"),
        ("a + 'x' = b", 1, "concatenation is an unsupported"),
        ("a = 1 -- b", 7, "comments are an unsupported"),
        (&"é".repeat(32_768), 32_768, "length exceeds 65535 bytes"),
        (&"(".repeat(10_000), 66, "nesting exceeds 64"),
        (&"+".repeat(10_000), 66, "nesting exceeds 64"),
        (&"NOT ".repeat(10_000), 261, "nesting exceeds 64"),
        (
            &format!("a LIKE '%{}%'", "_".repeat(257)),
            8,
            "exceeds 256 characters",
        ),
        (&["a LIKE '%x%'"; 65].join(" OR "), 1, "needs 65 scans"),
        (&["a LIKE '%x_%'"; 17].join(" OR "), 1, "needs 68 scans"),
        (&["a = b"; 2_080].join(" OR "), 1, "needs 65 scans"),
    ] {
        let error = Selector::parse(source).unwrap_err();
        assert!(
            error.column == column && error.message.contains(cause),
            "{source:.40}: {error}"
        );
    }
}

#[test]
fn selectors_of_maximum_length_or_depth_do_not_overflow_a_1_mib_stack() {
    let run = || {
        for (link, last) in [
            ("t AND ", "t"),
            ("(f) OR ", "t"),
            ("1+", "1>0"),
            ("1*", "1>0"),
        ] {
            check(Some(true), &[&(link.repeat(65_532 / link.len()) + last)]);
        }
        let nest = |open: &str| format!("{}t{}", open.repeat(64), ")".repeat(64));
        check(Some(true), &[&nest("f OR t AND t = (")]);
        assert!(Selector::parse(&nest("f OR t AND i BETWEEN 1 AND 1 + 1 * (")).is_err());
    };
    std::thread::Builder::new()
        .stack_size(1 << 20)
        .spawn(run)
        .unwrap()
        .join()
        .unwrap();
}

#[test]
fn parse_optional_returns_none_for_a_blank_string() {
    assert_eq!(Selector::parse_optional(""), Ok(None));
    assert_eq!(Selector::parse_optional(" \t\n"), Ok(None));
    assert_eq!(
        Selector::parse_optional(" a").unwrap().unwrap().to_string(),
        " a"
    );
    assert!(Selector::parse_optional("=").is_err());
}

#[test]
fn selectors_are_compared_and_hashed_by_source_text() {
    let [a, b, c] = ["a = 1", "a = 1", "a=1"].map(|source| source.parse::<Selector>().unwrap());
    assert!(a == b && b < c);
    assert_eq!(HashSet::from([a, b, c]).len(), 2);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// The padding moves the interesting part of the pattern across the words of the search's bit
    /// set.
    #[test]
    fn like_agrees_with_backtracking(
        head in "[aé_]{0,5}", tail in "[aé_]{0,2}%?[aé_]{0,3}", start in "[aé]{0,6}", end in "[aé]{0,6}",
        padding in prop::sample::select(vec![0_usize, 60, 62, 125, 190, 246]),
    ) {
        fn backtrack(pattern: &[char], value: &[char]) -> bool {
            match pattern.split_first() {
                None => value.is_empty(),
                Some(('%', rest)) => (0..=value.len()).any(|skipped| backtrack(rest, &value[skipped..])),
                Some((first, rest)) => {
                    value.first().is_some_and(|it| *first == '_' || first == it) && backtrack(rest, &value[1..])
                }
            }
        }
        let padding = "x".repeat(padding);
        let pattern = format!("%{head}{padding}{tail}%");
        let value = format!("{start}{padding}{end}");
        let expected = backtrack(&Vec::from_iter(pattern.chars()), &Vec::from_iter(value.chars()));
        prop_assert_eq!(matches_property(&format!("p LIKE '{pattern}'"), "p", &value), expected);
    }

    #[test]
    fn arbitrary_input_does_not_panic(
        source in "(i = )?([-+*/()',=<> ]|[tiuls]|0[xb]?[0-9.efpL_]{0,5}| (NOT|AND|IN|IS|LIKE|BETWEEN) |.){0,8}",
    ) {
        match Selector::parse(&source) {
            Ok(selector) => _ = selector.matches(&message()),
            Err(error) => prop_assert!((1..=source.chars().count() + 1).contains(&error.column)),
        }
    }
}

#[test]
fn string_conversion_lets_a_selector_compare_strings_with_numbers_and_booleans() {
    let matches = |source| {
        Selector::parse_converting(source)
            .unwrap()
            .unwrap()
            .matches(&message())
    };
    assert!(matches(
        "s = 5 AND 4.5 < s AND s BETWEEN 1 AND 10 AND t = 'true' AND s = '5'"
    ));
    assert!(!matches("s = '5.0' OR JMSXGroupID <> 1 OR s = TRUE"));
}

#[test]
fn string_conversion_allows_a_long_list_of_numbers_but_not_a_long_string() {
    let source = format!(
        "convert_string_expressions:{}p = 5",
        "p = 1 OR ".repeat(1_000)
    );
    assert!(matches_property(
        &source,
        "p",
        &format!("{}5", "0".repeat(511))
    ));
    assert!(!matches_property(
        &source,
        "p",
        &format!("{}5", "0".repeat(512))
    ));
}
