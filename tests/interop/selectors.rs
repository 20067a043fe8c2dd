//! Differential tests that compare Corriere's selector evaluator with ActiveMQ's.
//!
//! [`DIFFERENCES`] lists the constructs on which the two evaluators intentionally disagree.
//! Randomly generated selectors avoid these constructs, so both evaluators must return the same
//! result for them.
//!
//! `CORRIERE_SEED` sets the random seed, and `CORRIERE_CASES` sets how many selectors are
//! generated.

use std::io::Write;
use std::process::Stdio;

use corriere_core::internal::PropertiesInternals;
use corriere_core::{DeliveryMode, Message, Priority, Selector, Timestamp, Value};
use corriere_tests::java;
use corriere_tests::random::{Random, env_u64};

/// The intentional differences from ActiveMQ, as
/// `(name, selector, corriere_result, activemq_result)`. Each result is a one-letter code defined
/// in `EvaluateSelectors.java`.
const DIFFERENCES: &[(&str, &str, &str, &str)] = &[
    ("NULL on the right", "5 <> u", "U", "T"),
    ("NULL on both sides", "u = u", "U", "T"),
    ("unlike types", "i <> s", "F", "T"),
    ("string ordering", "s >= s", "F", "T"),
    ("boolean ordering", "t >= t", "F", "T"),
    ("NOT LIKE on a non-string", "i NOT LIKE '5'", "F", "T"),
    ("non-boolean condition", "NOT i", "U", "T"),
    ("NOT precedence", "NOT i = 6", "T", "F"),
    ("narrow right operand", "i = b", "T", "F"),
    ("double against float", "d > f", "T", "E"),
    ("negated byte", "-b = -5", "T", "E"),
    ("integer division", "i / 2 = 2", "T", "F"),
    ("integer division by zero", "i / 0 > 1", "U", "T"),
    ("float arithmetic", "f * 10 = 1", "T", "F"),
    ("negative zero", "-0.0 = 0.0", "T", "F"),
    ("NaN", "0.0 / 0.0 > 1", "F", "T"),
    ("arithmetic on a string", "s * 2 = 10", "U", "E"),
    ("hexadecimal sign bit", "0xFFFFFFFF = -1", "T", "F"),
    ("long suffix", "2147483647 + 1L > 0", "T", "F"),
    ("Java literals", "1_0 + 0b1 = 11f", "T", "I"),
    ("non-ASCII identifier", "日本 IS NULL", "T", "I"),
    ("unset group sequence", "JMSXGroupSeq = 0", "U", "T"),
    ("other headers", "JMSReplyTo IS NULL", "I", "T"),
    ("expression before IS NULL", "u + 1 IS NULL", "I", "T"),
    ("chained comparison", "i = 5 = TRUE", "I", "T"),
    ("remainder", "i % 2 = 1", "I", "T"),
    ("literal concatenation", "s + 'x' = '5x'", "I", "T"),
    ("property concatenation", "s + s = '55'", "U", "T"),
    ("functions", "REGEX('5', s)", "I", "T"),
    ("comments", "t /* c */", "I", "T"),
];

#[test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
fn selector_results_differ_from_activemq_in_the_known_cases() {
    let mut message = Message::from_text("");
    let numbers = [
        ("b", Value::Byte(5)),
        ("i", 5.into()),
        ("f", Value::Float(0.1)),
        ("d", 5.0.into()),
    ];
    for (name, value) in numbers
        .into_iter()
        .chain([("s", "5".into()), ("t", true.into())])
    {
        message.set_property(name, value).unwrap();
    }

    let messages = [message];
    let sources: Vec<String> = DIFFERENCES.iter().map(|row| row.1.into()).collect();
    let changed: Vec<_> = DIFFERENCES
        .iter()
        .zip(activemq(&sources, &messages))
        .map(|(row, theirs)| (row, corriere(row.1, &messages), theirs))
        .filter(|(row, ours, theirs)| row.2 != ours || row.3 != theirs)
        .collect();
    assert!(changed.is_empty(), "{changed:?}");
}

#[test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
fn random_selectors_evaluate_to_the_same_result_as_in_activemq() {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    let cases = env_u64("CORRIERE_CASES").unwrap_or(5000);
    println!("CORRIERE_SEED={seed} CORRIERE_CASES={cases}");
    let random = &mut Random::new(seed);
    let messages: Vec<_> = (0..100).map(|_| message(random)).collect();
    let sources: Vec<_> = (0..cases)
        .map(|_| expand(random, "{condition}", 0))
        .collect();
    let results = activemq(&sources, &messages);
    for (source, theirs) in sources.iter().zip(&results) {
        let ours = corriere(source, &messages);
        for ((ours, theirs), message) in ours.chars().zip(theirs.chars()).zip(&messages) {
            assert_eq!(
                ours, theirs,
                "Corriere (left) and ActiveMQ differ on `{source}` for {message:?}"
            );
        }
    }

    let results = results.concat();
    let counts = ['T', 'F', 'U'].map(|letter| results.matches(letter).count());
    println!("true, false, unknown: {counts:?}");
    assert_eq!(
        counts.iter().sum::<usize>(),
        sources.len() * messages.len(),
        "invalid selector generated"
    );
    assert!(
        cases < 1000 || counts.iter().all(|&count| count > results.len() / 20),
        "results are skewed"
    );
}

fn corriere(source: &str, messages: &[Message]) -> String {
    let Ok(selector) = Selector::parse(source) else {
        return "I".repeat(messages.len());
    };
    let negation = Selector::parse(&format!("NOT ({source})")).unwrap();
    let letter = |message| match (selector.matches(message), negation.matches(message)) {
        (true, false) => 'T',
        (false, true) => 'F',
        (false, false) => 'U',
        (true, true) => panic!("both `{source}` and its negation match"),
    };
    messages.iter().map(letter).collect()
}

fn activemq(sources: &[String], messages: &[Message]) -> Vec<String> {
    let mut command = java::command(
        "EvaluateSelectors",
        &messages.iter().map(encode).collect::<Vec<_>>(),
    );
    let mut child = java::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
    child
        .stdin
        .take()
        .unwrap()
        .write_all(sources.join("\n").as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "EvaluateSelectors failed: {}",
        output.status
    );

    let results: Vec<_> = String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(String::from)
        .collect();
    assert_eq!(results.len(), sources.len());
    results
}

fn encode(message: &Message) -> String {
    let headers = message.headers();
    let headers = [
        ("JMSPriority", Value::Int(headers.priority.level().into())),
        (
            "JMSTimestamp",
            Value::Long(headers.timestamp.0.cast_signed()),
        ),
        (
            "JMSDeliveryMode",
            Value::Int(if headers.is_persistent() { 2 } else { 1 }),
        ),
        ("JMSType", headers.message_type.as_deref().into()),
        ("JMSCorrelationID", headers.correlation_id.as_deref().into()),
    ];
    let mut fields = message.properties().clone();
    for (name, value) in headers {
        fields.set_unchecked(name, value);
    }

    let field = |(name, value): (&str, &Value)| {
        let text = match value {
            // Percent-encoded, because the encoding of Java's arguments depends on the locale.
            Value::String(text) => text.bytes().map(|byte| format!("%{byte:02x}")).collect(),
            _ => fields.read::<String>(name).unwrap().unwrap_or_default(),
        };
        format!("{name},{},{text};", value.type_name())
    };
    fields.iter().map(field).collect()
}

/// Generates a message with random properties. The properties named `i`, `l` and `s` always have a
/// value. Any other property may be NULL or missing.
fn message(random: &mut Random) -> Message {
    let text = |random: &mut Random| expand(random, "{text}", 0).replace("''", "'");
    let small = |random: &mut Random| random.below(9) as i8 - 3;
    let mut message = Message::from_text("");
    let optional = [
        ("b", Value::Byte(small(random))),
        ("h", Value::Short(small(random).into())),
        ("j", Value::Int(small(random).into())),
        ("f", Value::Float(f32::from(small(random)) / 10.0)),
        ("d", Value::Double(f64::from(small(random)) / 2.0)),
        ("p", random.one_in(2).into()),
        ("q", random.one_in(2).into()),
        ("t", text(random).into()),
    ];
    message
        .set_property("any", random.pick(&optional).1.clone())
        .unwrap();
    for (name, value) in optional {
        if !random.one_in(5) {
            message
                .set_property(
                    name,
                    if random.one_in(10) {
                        Value::Null
                    } else {
                        value
                    },
                )
                .unwrap();
        }
    }

    message
        .set_property("i", *random.pick(&[-1, 0, 1, 2, 3, i32::MIN, i32::MAX]))
        .unwrap();
    message
        .set_property(
            "l",
            *random.pick(&[-1, 0, 2, (1 << 53) + 1, i64::MIN, i64::MAX]),
        )
        .unwrap();
    message.set_property("s", text(random)).unwrap();
    let headers = message.headers_mut();
    headers.priority = Priority::new(random.below(10) as u8).unwrap();
    headers.timestamp = Timestamp(random.below(5));
    headers.delivery_mode = *random.pick(&[DeliveryMode::Persistent, DeliveryMode::NonPersistent]);
    headers.message_type = random.one_in(2).then(|| text(random).into());
    headers.correlation_id = random.one_in(2).then(|| text(random).into());
    message
}

/// Recursively replaces each `{rule}` placeholder in `template` with a random alternative from the
/// grammar. Beyond a depth limit, a recursive rule always expands to its first alternative, which
/// must not recurse indefinitely.
fn expand(random: &mut Random, template: &str, depth: u32) -> String {
    let Some((before, rest)) = template.split_once('{') else {
        return template.into();
    };
    let (rule, after) = rest.split_once('}').unwrap();
    let alternatives: Vec<_> = grammar(rule).split('|').collect();
    let recursive = matches!(rule, "condition" | "sum" | "integer");
    let choice = if recursive && depth > 4 {
        alternatives[0]
    } else {
        random.pick(&alternatives)
    };
    format!(
        "{before}{}{}",
        expand(random, choice, depth + 1),
        expand(random, after, depth)
    )
}

fn grammar(rule: &str) -> &'static str {
    match rule {
        "condition" => {
            "{test}|{test}|{test}|{test}|NOT ({condition})|({condition})|\
             {condition} AND {condition}|{condition} or {condition}"
        }
        "test" => {
            "{flag}|NOT {flag}|{flag} {equal} {truth}|{name} IS {not}NULL|{name} = {right}|{name} = '{text}'|\
             {left} {equal} {right}|{left} {order} {bound}|any {order} {bound}|\
             {left} {not}BETWEEN {bound} AND {bound}|any {not}BETWEEN {bound} AND {bound}|\
             {string} {equal} '{text}'|{string} {equal} s|{name} {not}IN ('{text}', '{text}', '{text}')|\
             {name} LIKE '{pattern}'|s {not}like '{pattern}'|{string} {not}LIKE '{pattern}' ESCAPE '!'|\
             JMSDeliveryMode {equal} 'PERSISTENT'|JMSDeliveryMode IN ('NON_PERSISTENT')"
        }
        // Adding 0 avoids "negative zero", and `f` stays out of sums because of "float arithmetic".
        "left" => "b|h|f|d|{integer}|{sum} + 0|{sum} + 0",
        // Avoids "NULL on the right", "narrow right operand" and "double against float".
        "right" => "{integer}|{integer}|{double}",
        "bound" => "{right}|{right}|j|d",
        // Dividing by a non-zero double avoids "integer division" and "NaN".
        "sum" => "{term}|{term}|{sum} {operator} {sum}|({sum}) * {term}|{sum} / {double}",
        "term" => "b|h|j|d|-j|-d|{exact}|{double}",
        "integer" => "{exact}|{exact}|{exact}|{integer} {operator} {integer}|-({integer})",
        "exact" => "i|l|JMSPriority|JMSTimestamp|0|1|2|+3|-1|010|0xA|2147483647|9007199254740992L",
        "double" => "0.1|.5|2.|-1.5|1E0|25e-1|9007199254740992.0",
        "name" => "any|any|missing|b|f|p|{string}",
        "string" => "s|t|JMSType|JMSCorrelationID",
        "flag" => "p|q|p|q|missing|{truth}",
        "truth" => "TRUE|false",
        "not" => "|NOT ",
        "equal" => "=|<>",
        "order" => "<|<=|>|>=",
        "operator" => "+|-|*",
        "text" => "|{char}|{char}|{char}{char}|{char}{char}{char}{text}",
        "pattern" => "{part}|{part}{part}|{part}{part}{pattern}|%{part}{part}%",
        "part" => "%|%|_|{char}|{char}|!{char}",
        "char" => "a|a|a|a|b|A|%|_|!|.|\\|''|é|日",
        _ => panic!("unknown rule {rule}"),
    }
}
