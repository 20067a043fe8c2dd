//! Refuses an action by a message id that several messages of a queue share.
//!
//! A topic's message that fails in two subscriptions becomes two dead letters with the same id.

use corriere_core::{Message, Value, dead_letter};

use crate::service::error::ServiceError;

/// The number of candidates that a refusal names.
const MAX_NAMED: usize = 10;

/// Says where `message` comes from, so that an operator can tell it from others with its id.
pub(super) fn origin_of(message: &Message) -> String {
    let text = |name| message.properties().get(name).and_then(Value::as_str);
    let origin = [
        ("subscription", dead_letter::SUBSCRIPTION),
        ("listener", dead_letter::LISTENER),
        ("destination", dead_letter::ORIGINAL_DESTINATION),
    ]
    .into_iter()
    .find_map(|(kind, name)| Some((kind, text(name)?)));
    match origin {
        Some((kind, name)) => format!("a dead letter of {kind} `{}`", name.escape_debug()),
        None => "a message".to_owned(),
    }
}

pub(super) fn ambiguous(id: &str, candidates: &[String], advice: &str) -> ServiceError {
    ServiceError::Refused(format!(
        "{} messages have the id `{}`: {}; {advice}",
        candidates.len(),
        id.escape_debug(),
        candidates[..candidates.len().min(MAX_NAMED)].join(", ")
    ))
}
