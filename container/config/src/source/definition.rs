//! Supplies the settings of a `#[jms_listener]` attribute or a `ListenerDef` as defaults for the
//! `[listeners.ID]` table.
//!
//! These settings are merged into the configuration tree, so they use the same parsers,
//! placeholders and error messages as settings from a file.

use std::borrow::Cow;

use config::{Map, Value, ValueKind};

use super::environment;
use crate::diagnostics::origin;
use crate::key_path;
use crate::named_policy;
use crate::schema::{self, KeyKind};

/// Pairs of keys that exclude each other. If the configuration sets the first key of a pair, the
/// second key is ignored in the listener's definition.
const REPLACEMENTS: [(&str, &str); 5] = [
    ("queue", "topic"),
    ("topic", "queue"),
    ("cron", "every"),
    ("every", "cron"),
    ("every", "zone"),
];

/// The settings of one listener that are specified in source code. Every other configuration source
/// overrides them.
#[derive(Clone, Debug)]
pub struct ListenerDefaults {
    /// The listener id.
    pub id: &'static str,
    /// The position of the listener's definition, as `file:line:column`.
    pub location: &'static str,
    /// The dotted keys and their values, with unexpanded placeholders.
    pub settings: Cow<'static, [(&'static str, Cow<'static, str>)]>,
}

impl ListenerDefaults {
    /// Merges these defaults into the configuration `tree` without overwriting existing values.
    pub(crate) fn apply_to(&self, tree: &mut Map<String, Value>) {
        let origin = origin::definition(self.location);

        // Even a listener without settings needs a table, because it inherits its container's
        // settings through that table.
        if !is_set(tree, &["listeners", self.id]) {
            key_path::put(
                tree,
                &["listeners", self.id],
                Value::new(Some(&origin), Map::<String, Value>::new()),
            );
        }

        let mut replaced = Vec::new();
        for (configured, other) in REPLACEMENTS {
            if is_set(tree, &["listeners", self.id, configured]) {
                replaced.push(other);
            }
        }

        let mut settings: Vec<(String, &str)> = Vec::new();
        let mut from_policy = Vec::new();
        for (key, text) in &*self.settings {
            if *key == named_policy::KEY && text == named_policy::PATIENT {
                from_policy.extend(
                    named_policy::PATIENT_KEYS
                        .map(|(inner, text)| (format!("{key}.{inner}"), text)),
                );
            } else {
                settings.push(((*key).to_owned(), text));
            }
        }

        // The first value for a key wins. The definition's own keys therefore come first, so that
        // they override the keys of a named policy.
        for (key, text) in settings.into_iter().chain(from_policy) {
            let key = key.as_str();
            let path: Vec<&str> = ["listeners", self.id]
                .into_iter()
                .chain(key.split('.'))
                .collect();
            if is_set(tree, &path) || replaced.contains(&key) {
                continue;
            }

            let kind = if is_list(key) {
                environment::list(&origin, text)
            } else {
                text.into()
            };
            key_path::put(tree, &path, Value::new(Some(&origin), kind));
        }
    }
}

/// Returns whether inserting a value at `path` would overwrite an existing value in `table`.
fn is_set(table: &Map<String, Value>, path: &[&str]) -> bool {
    let Some((first, rest)) = path.split_first() else {
        return true;
    };
    table.get(*first).is_some_and(|value| match &value.kind {
        ValueKind::Table(inner) => is_set(inner, rest),
        _ => true,
    })
}

fn is_list(key: &str) -> bool {
    let mut keys = schema::table("listeners")
        .into_iter()
        .flat_map(|table| table.keys);
    keys.any(|known| known.name == key && matches!(known.kind, KeyKind::List(_)))
}
