//! Matches conditions against what an operator sees of a message.
//!
//! A value counts as masked if a redactor has changed it in any way. A masked value never equals
//! the value in a condition.
//!
//! If conditions matched the secret, an operator could discover it by searching for guesses. If
//! they matched the mask, one condition would select messages with many different secrets.

use std::collections::{BTreeMap, VecDeque};

use corriere_container::service::condition::{Condition, property_text};
use corriere_core::Message;
use serde_json::value::RawValue;

use crate::redactor::{MASK, text_of};

/// The maximum number of fields of one payload that are offered as conditions.
const MAX_OFFERED_FIELDS: usize = 5_000;
/// The size of the largest payload whose fields are offered. The console's dialog does not format
/// larger payloads either.
const MAX_OFFERED_PAYLOAD_BYTES: usize = 200_000;
/// The length of the longest offered value. Conditions must fit into a URL.
const MAX_OFFERED_VALUE_BYTES: usize = 1_000;
const MAX_OFFERED_POINTER_BYTES: usize = 200;

/// A decoded message before and after the redactors.
pub(crate) struct View {
    pub(crate) shown: Message,
    unredacted: Message,
    /// Whether the payload is unreadable because the schema registry is unavailable.
    lacks_schema: bool,
}

impl View {
    pub(crate) fn new(shown: Message, unredacted: Message, lacks_schema: bool) -> Self {
        Self {
            shown,
            unredacted,
            lacks_schema,
        }
    }

    pub(crate) fn meets(&self, condition: &Condition) -> bool {
        match condition {
            // A search must not read the unredacted message. Its results would otherwise reveal
            // which characters of the mask also occur in the secret.
            Condition::Search(text) => {
                !text.to_ascii_lowercase().contains(MASK) && condition.matches(&self.shown)
            }
            _ => condition.matches(&self.shown) && condition.matches(&self.unredacted),
        }
    }

    /// Returns whether the message might meet `conditions`, but cannot be checked because its
    /// schema is unavailable.
    pub(crate) fn could_meet_with_schema(&self, conditions: &[Condition]) -> bool {
        let reads_payload =
            |it: &Condition| matches!(it, Condition::Search(_) | Condition::Field { .. });
        self.lacks_schema
            && conditions
                .iter()
                .all(|it| reads_payload(it) || self.meets(it))
    }

    /// Returns a condition for each value that an operator can click.
    pub(crate) fn exact_conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::from_iter(
            self.shown
                .group_id()
                .map(|it| Condition::Group(it.to_owned())),
        );
        for (name, _) in self.shown.properties().iter() {
            if let Some(text) = property_text(&self.shown, name)
                && text.len() <= MAX_OFFERED_VALUE_BYTES
            {
                conditions.push(Condition::Property {
                    name: name.to_owned(),
                    text,
                });
            }
        }
        conditions.retain(|condition| self.meets(condition));

        if let (Some(shown), Some(unredacted)) = (json_of(&self.shown), json_of(&self.unredacted))
            && shown.len() <= MAX_OFFERED_PAYLOAD_BYTES
        {
            conditions.extend(unmasked_fields(shown, unredacted));
        }
        conditions.retain(|condition| condition.check().is_ok());
        conditions
    }
}

fn json_of(message: &Message) -> Option<&str> {
    serde_json::from_str::<&RawValue>(text_of(message.body())?)
        .ok()
        .map(RawValue::get)
}

/// Returns the scalars that both payloads have in the same place, the outermost first. Calling
/// [`View::meets`] instead would parse the payloads again for each scalar.
fn unmasked_fields(shown: &str, unredacted: &str) -> Vec<Condition> {
    let mut fields = Vec::new();
    let mut pending = VecDeque::from([(String::new(), shown, unredacted)]);
    while fields.len() < MAX_OFFERED_FIELDS
        && let Some((pointer, shown, unredacted)) = pending.pop_front()
    {
        if !shown.starts_with(['{', '[']) {
            if shown.len() <= MAX_OFFERED_VALUE_BYTES && is_same_scalar(shown, unredacted) {
                fields.push(Condition::Field {
                    pointer,
                    json: shown.to_owned(),
                });
            }
            continue;
        }

        let originals = children(unredacted);
        for (key, child) in children(shown) {
            let pointer = format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"));
            if let Some(original) = originals.get(&key)
                && pointer.len() <= MAX_OFFERED_POINTER_BYTES
            {
                pending.push_back((pointer, child.get(), original.get()));
            }
        }
    }

    fields
}

/// Returns the fields of an object, or the elements of an array by their index.
fn children(json: &str) -> BTreeMap<String, &RawValue> {
    match serde_json::from_str::<Vec<&RawValue>>(json) {
        Ok(elements) => elements
            .into_iter()
            .enumerate()
            .map(|(index, it)| (index.to_string(), it))
            .collect(),
        Err(_) => serde_json::from_str(json).unwrap_or_default(),
    }
}

/// Compares two scalars. A redactor that serializes the payload again may escape the same string
/// differently, so comparing the JSON text is not enough.
fn is_same_scalar(left: &str, right: &str) -> bool {
    match (
        serde_json::from_str::<String>(left),
        serde_json::from_str::<String>(right),
    ) {
        (Ok(left), Ok(right)) => left == right,
        _ => left == right,
    }
}
