//! The names of topics and consumer groups.

use corriere_core::Destination;
use corriere_core::provider::{ProviderError, SubscriptionKind};
use corriere_provider_kit::invalid_destination;

const MAX_TOPIC_BYTES: usize = 249;
const MAX_GROUP_BYTES: usize = 255;
const TEMPORARY_PREFIX: &str = "corriere.temp.";
/// The length of the longest prefix of a dead-letter topic.
const RESERVED_BYTES: usize = "DLQ.topic.".len();

pub(crate) fn check(destination: &Destination) -> Result<(), ProviderError> {
    let name = topic(destination);
    let limit = if is_dead_letter_topic(&name) {
        MAX_TOPIC_BYTES
    } else {
        MAX_TOPIC_BYTES - RESERVED_BYTES
    };
    if name.len() > limit || !name.chars().all(is_allowed) {
        let reason = format!(
            "a Kafka topic's name has at most {limit} ASCII letters, digits, `.`, `_` and `-`"
        );
        return Err(invalid_destination(destination, &reason));
    }
    Ok(())
}

pub(crate) fn check_group(group: &str) -> Result<(), String> {
    if group.trim().is_empty() || group.len() > MAX_GROUP_BYTES || group.contains(char::is_control)
    {
        return Err(format!(
            "`consumer_group` must have 1 to {MAX_GROUP_BYTES} bytes, and no control characters"
        ));
    }
    Ok(())
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-')
}

pub(crate) fn is_dead_letter_topic(topic: &str) -> bool {
    topic.starts_with("DLQ.")
}

pub(crate) fn is_temporary_topic(topic: &str) -> bool {
    topic.starts_with(TEMPORARY_PREFIX)
}

pub(crate) fn topic(destination: &Destination) -> String {
    if destination.is_temporary() {
        format!(
            "{TEMPORARY_PREFIX}{}",
            destination
                .name()
                .replace(|character| !is_allowed(character), "-")
        )
    } else {
        destination.name().to_owned()
    }
}

pub(crate) fn queue_group(topic: &str) -> String {
    format!("corriere.queue.{topic}")
}

/// Returns the group of a topic subscription. An unnamed one needs none, because nobody continues
/// from its position.
pub(crate) fn subscription_group(
    kind: &SubscriptionKind,
    client_id: Option<&str>,
) -> Option<String> {
    Some(match kind {
        SubscriptionKind::Unnamed => return None,
        SubscriptionKind::Durable(name) => {
            // Unescaped, client `a.b` with subscription `c` would share the group of client `a`
            // with `b.c`.
            let client = client_id
                .unwrap_or_default()
                .replace('%', "%25")
                .replace('.', "%2E");
            format!("corriere.durable.{client}.{name}")
        }
        SubscriptionKind::Shared(name) => format!("corriere.shared.{name}"),
        SubscriptionKind::SharedDurable(name) => format!("corriere.shared-durable.{name}"),
    })
}
