//! Maps destinations and subscriptions to subjects, and to the names of streams and consumers.

use corriere_core::Destination;
use corriere_core::provider::{ProviderError, SubscriptionKind};
use corriere_core::schedule::MANAGEMENT_TOPIC;
use corriere_provider_kit::invalid_destination;
use ring::digest::{SHA256, digest};

/// The start of every inbox. A request names its own reply subject, and this keeps it away from all
/// other subjects.
const INBOX: &str = "_INBOX";
pub(crate) const DEFAULT_TOPIC_PREFIX: &str = "topic.";
const QUEUE_PREFIX: &str = "corriere-queue-";
/// The length above which a name ends in a hash. NATS allows 255 bytes, which must hold a prefix
/// and two names.
const MAX_ESCAPED_BYTES: usize = 110;
const MAX_NAME_BYTES: usize = 255;
const HASH_BYTES: usize = 16;

/// The mapping between destinations and subjects.
#[derive(Clone, Debug)]
pub(crate) struct Subjects {
    /// The start of every topic's subject, which is empty or ends with a dot. A wildcard
    /// subscription can read only one stream, so the topics need a part of the subject space that
    /// no queue uses.
    topic_prefix: String,
    /// The start of the subjects under which delayed messages wait, which ends with a dot.
    delay_prefix: String,
    /// The start of the subjects that this process subscribes to, without the dot that follows it.
    inbox_prefix: String,
}

impl Default for Subjects {
    fn default() -> Self {
        Self {
            topic_prefix: DEFAULT_TOPIC_PREFIX.to_owned(),
            delay_prefix: "corriere.delayed.".to_owned(),
            inbox_prefix: INBOX.to_owned(),
        }
    }
}

impl Subjects {
    /// Returns `None` unless `prefix` is empty, or a subject without wildcards followed by a dot.
    pub(crate) fn set_topic_prefix(&mut self, prefix: &str) -> Option<()> {
        (prefix.is_empty() || self.is_free_prefix(prefix))
            .then(|| prefix.clone_into(&mut self.topic_prefix))
    }

    /// Returns `None` unless `prefix` is a subject without wildcards followed by a dot.
    pub(crate) fn set_delay_prefix(&mut self, prefix: &str) -> Option<()> {
        let is_valid = prefix == self.delay_prefix || self.is_free_prefix(prefix);
        is_valid.then(|| prefix.clone_into(&mut self.delay_prefix))
    }

    /// Returns `None` unless `prefix` is an inbox without wildcards.
    pub(crate) fn set_inbox_prefix(&mut self, prefix: &str) -> Option<()> {
        (is_inbox(prefix) && prefix.split('.').all(is_name))
            .then(|| prefix.clone_into(&mut self.inbox_prefix))
    }

    fn is_free_prefix(&self, prefix: &str) -> bool {
        let is_subject = prefix.strip_suffix('.').is_some_and(is_well_formed);
        is_subject && !prefix.contains(['*', '>']) && !self.is_reserved(prefix)
    }

    fn is_reserved(&self, subject: &str) -> bool {
        subject.starts_with('$') || is_inbox(subject) || subject.starts_with(&self.delay_prefix)
    }

    /// Rejects a destination that has no subject of its own. The name may be another client's reply
    /// address, which must not reach the server's API.
    pub(crate) fn check(&self, destination: &Destination) -> Result<(), ProviderError> {
        let subject = self.of(destination);
        let is_among_topics =
            !self.topic_prefix.is_empty() && subject.starts_with(&self.topic_prefix);
        let reason = if !is_well_formed(&subject) {
            "a NATS subject cannot contain whitespace or an empty segment"
        } else if self.is_reserved(&subject) && !destination.is_temporary() {
            "on NATS, names that start with `$`, `_INBOX` or the `nats.delayPrefix` are reserved"
        } else if !destination.is_topic() && matches!(subject.split('.').next(), Some("*" | ">")) {
            "on NATS, the name of a queue cannot start with a wildcard, which would match the server's own subjects"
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
            (true, _) if !is_inbox(name) => format!("{INBOX}.{}", escape(name)),
            (false, true) => format!("{}{name}", self.topic_prefix),
            _ => name.to_owned(),
        }
    }

    /// Returns the sorted filters of a consumer. Unlike in NATS, the topic `a.>` also matches `a`.
    /// A queue does not, because `a` can be a queue with a stream of its own.
    pub(crate) fn filters(&self, destination: &Destination) -> Vec<String> {
        match destination.name().strip_suffix(".>") {
            Some(parent) if destination.is_topic() => {
                vec![
                    format!("{}{parent}", self.topic_prefix),
                    self.of(destination),
                ]
            }
            _ => vec![self.of(destination)],
        }
    }

    /// Returns the topic that has `filter` as its subject.
    pub(crate) fn topic_of(&self, filter: &str) -> Option<Destination> {
        Destination::topic(filter.strip_prefix(&self.topic_prefix)?).ok()
    }

    pub(crate) fn all_topics(&self) -> String {
        format!("{}>", self.topic_prefix)
    }

    /// Returns the queue or topic of a message on `subject`, which a consumer of `subscribed` has
    /// received.
    pub(crate) fn destination(&self, subscribed: &Destination, subject: &str) -> Destination {
        if !subscribed.is_wildcard() {
            return subscribed.clone();
        }
        let name = if subscribed.is_topic() {
            subject.strip_prefix(&self.topic_prefix)
        } else {
            None
        };
        let name = name.unwrap_or(subject);
        let create = if subscribed.is_topic() {
            Destination::topic
        } else {
            Destination::queue
        };
        match create(name) {
            Ok(found) if found.is_physical() && found.name() == name && is_plain(name) => found,
            // A subject can contain characters that have a meaning in a destination, such as a
            // comma.
            _ => create(&escape(subject)).expect("an escaped name is a valid destination"),
        }
    }

    pub(crate) fn inbox_prefix(&self) -> &str {
        &self.inbox_prefix
    }

    /// Returns the name for a new temporary destination. Other processes do not know this one's
    /// inbox prefix, so the name must contain it.
    pub(crate) fn temporary_name(&self, proposed: &str) -> String {
        if self.inbox_prefix == INBOX || is_inbox(proposed) {
            return proposed.to_owned();
        }
        format!("{}.{}", self.inbox_prefix, escape(proposed))
    }

    /// Returns the subject on which the processes that use a consumer answer.
    pub(crate) fn presence(&self, stream: &str, consumer: &str) -> String {
        format!("{}.{stream}.{consumer}", self.inbox_prefix)
    }

    /// Returns the subject on which a process answers while it reclaims a consumer's messages.
    pub(crate) fn reclaiming(&self, stream: &str, consumer: &str) -> String {
        // A further token would need another permission than `_INBOX.*.*`. No consumer has a slash
        // in its name.
        format!("{}/reclaiming", self.presence(stream, consumer))
    }

    /// Returns the subject under which a delayed message waits. NATS keeps one schedule for each
    /// subject.
    pub(crate) fn delayed(&self, stream: &str, id: &str) -> String {
        format!("{}{stream}.{id}", self.delay_prefix)
    }

    /// Returns the name of the consumer that makes an interest stream keep its delayed messages.
    pub(crate) fn delay_consumer(&self) -> String {
        escape(&self.delay_prefix.trim_end_matches('.').replace('.', "-"))
    }

    /// Returns the name and the subject of the stream to create, or `None` if it would capture
    /// every subject.
    pub(crate) fn new_stream(&self, destination: &Destination) -> Option<(String, String)> {
        if destination.is_topic() {
            let prefix = self.topic_prefix.strip_suffix('.')?;
            Some((
                format!("corriere-topics-{}", escape(prefix)),
                self.all_topics(),
            ))
        } else {
            Some((queue(destination), self.of(destination)))
        }
    }
}

/// Returns the name of a queue's stream, and of its consumer.
pub(crate) fn queue(destination: &Destination) -> String {
    format!("{QUEUE_PREFIX}{}", escape(destination.name()))
}

/// Returns whether the provider has created `stream` for a queue.
pub(crate) fn is_queue_stream(stream: &str) -> bool {
    stream.starts_with(QUEUE_PREFIX)
}

/// Splits a listener's `consumer` setting, `NAME` or `STREAM.NAME`.
pub(crate) fn split_consumer(setting: &str) -> Result<(Option<&str>, &str), &'static str> {
    match setting.split_once('.') {
        None if is_name(setting) => Ok((None, setting)),
        Some((stream, name)) if is_name(stream) && is_name(name) => Ok((Some(stream), name)),
        _ => Err(
            "a consumer on NATS is `NAME` or `STREAM.NAME`, without whitespace, wildcards or slashes",
        ),
    }
}

/// Returns the name of a named subscription's consumer.
pub(crate) fn subscription(kind: &SubscriptionKind, client_id: Option<&str>) -> Option<String> {
    match kind {
        SubscriptionKind::Unnamed => None,
        SubscriptionKind::Durable(name) => Some(format!(
            "corriere-client-{}@{}",
            escape(client_id?),
            escape(name)
        )),
        SubscriptionKind::Shared(name) => Some(format!("corriere-shared-{}", escape(name))),
        SubscriptionKind::SharedDurable(name) => Some(format!("corriere-durable-{}", escape(name))),
    }
}

pub(crate) fn is_inbox(subject: &str) -> bool {
    subject.starts_with(INBOX)
}

/// Returns whether `text` is valid as the name of a stream, a consumer or a domain.
pub(crate) fn is_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len())
        && is_plain(text)
        && !text.contains(['.', '*', '>', '/', '\\'])
}

/// Returns whether every subject that matches `filter` also matches `pattern`.
pub(crate) fn covers(pattern: &str, filter: &str) -> bool {
    let mut segments = filter.split('.');
    for wanted in pattern.split('.') {
        match (wanted, segments.next()) {
            (">", Some(_)) => return true,
            ("*", Some(segment)) if segment != ">" => {}
            (_, Some(segment)) if segment == wanted => {}
            _ => return false,
        }
    }
    segments.next().is_none()
}

/// Returns whether some subject matches both filters.
pub(crate) fn overlaps(first: &str, second: &str) -> bool {
    let mut first = first.split('.');
    let mut second = second.split('.');
    loop {
        match (first.next(), second.next()) {
            (None, None) | (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
            (Some(one), Some(other)) if one == other || one == "*" || other == "*" => {}
            _ => return false,
        }
    }
}

fn is_plain(text: &str) -> bool {
    !text.contains(|character: char| character.is_whitespace() || character.is_control())
}

fn is_well_formed(subject: &str) -> bool {
    !subject.contains(char::is_whitespace) && !subject.split('.').any(str::is_empty)
}

/// Turns `name` into one segment of a subject that is also a file name. Different names stay
/// different.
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
        let names = [
            "a.b",
            "a~b",
            "a_b",
            "a=7Eb",
            "a/b",
            &"é".repeat(200),
            &"é".repeat(201),
        ]
        .map(escape);
        assert!(
            names
                .iter()
                .all(|name| name.len() <= MAX_ESCAPED_BYTES && !name.contains(['.', '/']))
        );
        assert_eq!(names.iter().collect::<HashSet<_>>().len(), names.len());
    }

    #[test]
    fn destination_cannot_reach_the_subjects_of_others() {
        let subjects = Subjects::default();
        for name in [
            "a b",
            "a..b",
            "$JS.API.STREAM.PURGE.x",
            "_INBOX.x",
            "topic.x",
            "corriere.delayed.x.1",
        ] {
            assert!(subjects.check(&name.parse().unwrap()).is_err(), "{name}");
        }
        assert_eq!(
            subjects.of(&"temp-queue://$JS.API".parse().unwrap()),
            "_INBOX.=24JS~API"
        );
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
            let subscribed = Destination::topic(">").unwrap();
            assert!(
                Subjects::default()
                    .destination(&subscribed, subject)
                    .is_physical(),
                "{subject}"
            );
        }
    }
}
