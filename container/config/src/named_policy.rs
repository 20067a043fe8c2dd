//! Replaces `redelivery = "patient"` with the table that it stands for.
//!
//! The name is replaced in each source before the sources are merged. The resulting keys therefore
//! follow the usual rules of precedence and inheritance.

use config::{Map, Value, ValueKind};

/// The key that takes a table or a policy's name.
pub(crate) const KEY: &str = "redelivery";
pub(crate) const PATIENT: &str = "patient";

/// The keys of the `"patient"` policy. Its delays double from 10 s to an hour, and add up to about
/// a day.
pub(crate) const PATIENT_KEYS: [(&str, &str); 6] = [
    ("maximum_redeliveries", "32"),
    ("initial_delay", "10s"),
    ("backoff_multiplier", "2"),
    ("maximum_delay", "1h"),
    ("jitter_percent", "10"),
    ("non_blocking", "true"),
];

/// The tables that have a redelivery policy. `*` stands for any name.
const OWNERS: [&[&str]; 4] = [
    &["listeners", "*"],
    &["listener_containers", "*"],
    &["broker"],
    &["broker", "policies", "*"],
];

pub(crate) fn expand(tree: &mut Map<String, Value>) {
    for path in OWNERS {
        expand_at(tree, path);
    }
}

fn expand_at(table: &mut Map<String, Value>, path: &[&str]) {
    if let [first, rest @ ..] = path {
        for (name, value) in table {
            if (*first == "*" || name == first)
                && let ValueKind::Table(inner) = &mut value.kind
            {
                expand_at(inner, rest);
            }
        }
    } else if let Some(value) = table.get_mut(KEY)
        && matches!(&value.kind, ValueKind::String(name) if name == PATIENT)
    {
        let origin = value.origin().map(str::to_owned);
        let keys =
            PATIENT_KEYS.map(|(key, text)| (key.to_owned(), Value::new(origin.as_ref(), text)));
        value.kind = ValueKind::Table(keys.into_iter().collect());
    }
}
