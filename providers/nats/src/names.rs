//! Maps destinations and subscriptions to subjects, and to the names of streams and consumers.

use corriere_core::Destination;
use corriere_core::provider::{ProviderError, SubscriptionKind};
use corriere_core::schedule::MANAGEMENT_TOPIC;
use corriere_provider_kit::invalid_destination;
use ring::digest::{SHA256, digest};

const INBOX_PREFIX: &str = "_INBOX.";
const DELAYED_PREFIX: &str = "corriere.delayed.";
/// The length above which a name ends in a hash. NATS allows 255 bytes, which must hold a prefix and two names.
const MAX_ESCAPED_BYTES: usize = 110;
const HASH_BYTES: usize = 16;

/// The mapping between destinations and subjects.
#[derive(Clone, Debug)]
pub(crate) struct Subjects {
    /// The start of every topic's subject, which is empty or ends with a dot. A wildcard subscription can read only
    /// one stream, so the topics need a part of the subject space that no queue uses.
    topic_prefix: String,
}

impl Default for Subjects {
    fn default() -> Self {
        Self { topic_prefix: "topic.".to_owned() }
    }
}

impl Subjects {
    /// Returns `None` unless `prefix` is empty, or a subject without wildcards followed by a dot.
    pub(crate) fn with_topic_prefix(prefix: &str) -> Option<Self> {
        let is_subject = prefix.strip_suffix('.').is_some_and(is_well_formed);
        let is_valid =
            prefix.is_empty() || (is_subject && !prefix.contains(['*', '>']) && !is_reserved(prefix));
        is_valid.then(|| Self { topic_prefix: prefix.to_owned() })
    }

    /// Rejects a destination that has no subject of its own. The name may be another client's reply address, which
    /// must not reach the server's API.
    pub(crate) fn check(&self, destination: &Destination) -> Result<(), ProviderError> {
        let subject = self.of(destination);
        let is_among_topics = !self.topic_prefix.is_empty() && subject.starts_with(&self.topic_prefix);
        let reason = if !is_well_formed(&subject) {
            "a NATS subject cannot contain whitespace or an empty segment"
        } else if is_reserved(&subject) && !destination.is_temporary() {
            "on NATS, names that start with `$`, `_INBOX.` or `corriere.delayed.` are reserved"
        } else if is_among_topics && !destination.is_topic() {
            "the name starts with the prefix of the topics; rename the queue or set `nats.topicPrefix`"
        } else if destination.name() == MANAGEMENT_TOPIC {
            "the NATS provider cannot list or cancel scheduled messages"
        } else {
            return Ok(());
        };
        Err(invalid_destination(destination, reason))
    }

    pub(crate) fn of(&self, destination: &Destination) -> String {
        let name = destination.name();
        match (destination.is_temporary(), destination.is_topic()) {
            (true, _) if !is_inbox(name) => format!("{INBOX_PREFIX}{}", escape(name)),
            (false, true) => format!("{}{name}", self.topic_prefix),
            _ => name.to_owned(),
        }
    }

    /// Returns the sorted filters of a consumer. Unlike in NATS, the wildcard `a.>` also matches `a`.
    pub(crate) fn filters(&self, destination: &Destination) -> Vec<String> {
        match destination.name().strip_suffix(".>") {
            Some(parent) => vec![format!("{}{parent}", self.topic_prefix), self.of(destination)],
            None => vec![self.of(destination)],
        }
    }

    pub(crate) fn all_topics(&self) -> String {
        format!("{}>", self.topic_prefix)
    }

    /// Returns the topic of a message that matched a wildcard.
    pub(crate) fn topic(&self, subject: &str) -> Destination {
        let name = subject.strip_prefix(&self.topic_prefix).unwrap_or(subject);
        match Destination::topic(name) {
            Ok(topic) if topic.is_physical() && topic.name() == name => topic,
            // A subject can contain characters that have a meaning in a destination, such as a comma.
            _ => Destination::topic(&escape(subject)).expect("an escaped name is a valid topic"),
        }
    }

    /// Returns the name and the subject of the stream to create, or `None` if it would capture every subject.
    pub(crate) fn new_stream(&self, destination: &Destination) -> Option<(String, String)> {
        if destination.is_topic() {
            let prefix = self.topic_prefix.strip_suffix('.')?;
            Some((format!("corriere-topics-{}", escape(prefix)), self.all_topics()))
        } else {
            Some((queue(destination), self.of(destination)))
        }
    }
}

/// Returns the name of a queue's stream, and of its consumer.
pub(crate) fn queue(destination: &Destination) -> String {
    format!("corriere-queue-{}", escape(destination.name()))
}

/// Returns the name of a named subscription's consumer.
pub(crate) fn subscription(kind: &SubscriptionKind, client_id: Option<&str>) -> Option<String> {
    match kind {
        SubscriptionKind::Unnamed => None,
        SubscriptionKind::Durable(name) => {
            Some(format!("corriere-client-{}@{}", escape(client_id?), escape(name)))
        }
        SubscriptionKind::Shared(name) => Some(format!("corriere-shared-{}", escape(name))),
        SubscriptionKind::SharedDurable(name) => Some(format!("corriere-durable-{}", escape(name))),
    }
}

/// Returns the subject on which the processes that use a consumer answer.
pub(crate) fn presence(stream: &str, consumer: &str) -> String {
    format!("{INBOX_PREFIX}{stream}.{consumer}")
}

/// Returns the subject under which a delayed message waits. NATS keeps one schedule for each subject.
pub(crate) fn delayed(stream: &str, id: &str) -> String {
    format!("{DELAYED_PREFIX}{stream}.{id}")
}

pub(crate) fn is_inbox(subject: &str) -> bool {
    subject.starts_with(INBOX_PREFIX)
}

fn is_well_formed(subject: &str) -> bool {
    !subject.contains(char::is_whitespace) && !subject.split('.').any(str::is_empty)
}

fn is_reserved(subject: &str) -> bool {
    ["$", INBOX_PREFIX, DELAYED_PREFIX].iter().any(|prefix| subject.starts_with(prefix))
}

/// Turns `name` into one segment of a subject that is also a file name. Different names stay different.
fn escape(name: &str) -> String {
    let mut escaped = String::new();
    for byte in name.bytes() {
        match byte {
            b'.' => escaped.push('~'),
            b'-' | b'_' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => escaped.push(char::from(byte)),
            _ => escaped += &format!("={byte:02X}"),
        }
    }
    if escaped.len() > MAX_ESCAPED_BYTES {
        escaped.truncate(MAX_ESCAPED_BYTES - 2 * HASH_BYTES - 1);
        escaped.push('+');
        for byte in &digest(&SHA256, name.as_bytes()).as_ref()[..HASH_BYTES] {
            escaped += &format!("{byte:02X}");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn escaped_names_are_short_and_distinct() {
        let names = ["a.b", "a~b", "a_b", "a=7Eb", "a/b", &"é".repeat(200), &"é".repeat(201)].map(escape);
        assert!(names.iter().all(|name| name.len() <= MAX_ESCAPED_BYTES && !name.contains(['.', '/'])));
        assert_eq!(names.iter().collect::<HashSet<_>>().len(), names.len());
    }

    #[test]
    fn destination_cannot_reach_the_subjects_of_others() {
        let subjects = Subjects::default();
        for name in ["a b", "a..b", "$JS.API.STREAM.PURGE.x", "_INBOX.x", "topic.x", "corriere.delayed.x.1"] {
            assert!(subjects.check(&name.parse().unwrap()).is_err(), "{name}");
        }
        assert_eq!(subjects.of(&"temp-queue://$JS.API".parse().unwrap()), "_INBOX.=24JS~API");
    }

    #[test]
    fn trailing_wildcard_includes_its_parent() {
        assert_eq!(
            Subjects::default().filters(&Destination::topic("a.>").unwrap()),
            ["topic.a", "topic.a.>"]
        );
    }

    #[test]
    fn every_subject_is_a_single_topic() {
        for subject in ["topic.a,b", "topic.a?b", "topic.*"] {
            assert!(Subjects::default().topic(subject).is_physical(), "{subject}");
        }
    }
}
