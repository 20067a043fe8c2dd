//! Virtual topics with configured names. [`Destination::virtual_topic`] covers the default names.

use crate::internal::DestinationRoutingInternals;
use crate::{Destination, DestinationKind, DestinationPattern};

/// The default prefix that precedes the topic name in the name of a consumer queue.
pub const DEFAULT_PREFIX: &str = "Consumer.*.";

/// A set of topics whose messages the broker copies to the queues named `prefix` + topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualTopics {
    /// The topics.
    pub topics: DestinationPattern,
    /// The segments that precede the topic in the name of a consumer queue, such as `Consumer.*.`.
    pub prefix: String,
    /// Whether a consumer queue gets only the messages that match the selector of at least one of
    /// its consumers.
    pub is_selector_aware: bool,
}

impl VirtualTopics {
    /// Returns whether the prefix consists of literal and `*` segments, each followed by a dot.
    #[must_use]
    pub fn has_valid_prefix(&self) -> bool {
        let Some(segments) = self.prefix.strip_suffix('.') else {
            return false;
        };
        segments.split('.').all(|it| !it.is_empty() && it != ">")
            && DestinationPattern::queue(segments).is_ok()
    }

    /// Returns the topic whose messages are copied to `queue`. For a wildcard, the result covers
    /// the topics of all matching queues.
    #[must_use]
    pub fn topic_of(&self, queue: &Destination) -> Option<Destination> {
        if queue.is_topic() || queue.is_temporary() || queue.is_composite() {
            return None;
        }

        let mut rest = queue.name();
        for expected in self.prefix.split_terminator('.') {
            if rest.split('.').next() == Some(">") {
                break;
            }
            let (segment, tail) = rest.split_once('.')?;
            if segment != expected && segment != "*" && expected != "*" {
                return None;
            }
            rest = tail;
        }

        Destination::topic(&intersection(rest, self.topics.as_destination().name())?).ok()
    }

    /// Returns the prefix of a consumer queue's name, such as `Consumer.billing.`. Returns `None`
    /// if the prefix contains a wildcard.
    #[must_use]
    pub fn group_of<'a>(&self, queue: &'a Destination) -> Option<&'a str> {
        self.topic_of(queue)?;
        let (end, _) = queue
            .name()
            .match_indices('.')
            .nth(self.prefix.matches('.').count().checked_sub(1)?)?;
        let group = &queue.name()[..=end];
        if group.split('.').any(|it| matches!(it, "*" | ">")) {
            None
        } else {
            Some(group)
        }
    }
}

/// Returns the most specific of the `configured` virtual topics that `queue` belongs to, and its
/// topic.
#[must_use]
pub fn most_specific<'a>(
    configured: &'a [VirtualTopics],
    queue: &Destination,
) -> Option<(&'a VirtualTopics, Destination)> {
    let matching = configured
        .iter()
        .filter_map(|it| Some((it, it.topic_of(queue)?)));
    matching.reduce(|a, b| {
        if b.0.topics.is_more_specific_than(&a.0.topics) {
            b
        } else {
            a
        }
    })
}

/// Like [`Destination::virtual_topic`], for both the `configured` and the default names.
#[must_use]
pub fn topic_of(configured: &[VirtualTopics], queue: &Destination) -> Option<Destination> {
    match most_specific(configured, queue) {
        Some((_, topic)) => Some(topic),
        None => queue.virtual_topic(),
    }
}

/// Returns the patterns of the consumer queues that `topic` can have, under the `configured` and
/// the default names.
#[must_use]
pub fn consumer_queues(configured: &[VirtualTopics], topic: &Destination) -> Vec<Destination> {
    if topic.kind() != DestinationKind::Topic {
        return Vec::new();
    }

    let matching = configured.iter().filter(|it| it.topics.overlaps(topic));
    let mut prefixes: Vec<&str> = matching.map(|it| it.prefix.as_str()).collect();
    let has_default_name = topic.is_wildcard() || topic.name().starts_with("VirtualTopic.");
    if has_default_name && !prefixes.contains(&DEFAULT_PREFIX) {
        prefixes.push(DEFAULT_PREFIX);
    }

    let queues = prefixes
        .into_iter()
        .filter_map(|it| Destination::queue(&format!("{it}{}", topic.name())).ok());
    queues
        .filter(|queue| topic_of(configured, queue).is_some_and(|it| it.overlaps(topic)))
        .collect()
}

/// Returns the pattern for the names that match both patterns, or `None` if there are no such
/// names.
#[must_use]
pub fn intersection(left: &str, right: &str) -> Option<String> {
    let mut left = left.split('.');
    let mut right = right.split('.');
    let mut segments: Vec<&str> = Vec::new();

    loop {
        match (left.next(), right.next()) {
            (None, None) => break,
            (Some(">"), next) => {
                segments.extend(next.into_iter().chain(right));
                break;
            }
            (next, Some(">")) => {
                segments.extend(next.into_iter().chain(left));
                break;
            }
            (Some("*"), Some(segment)) | (Some(segment), Some("*")) => segments.push(segment),
            (Some(segment), Some(other)) if segment == other => segments.push(segment),
            _ => return None,
        }
    }

    Some(segments.join("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_and_group_are_derived_from_the_queue_name() {
        let topics = DestinationPattern::topic("events.*.>").unwrap();
        let names = VirtualTopics {
            topics,
            prefix: "Sub.*.".to_owned(),
            is_selector_aware: false,
        };
        for (name, topic, group) in [
            ("Sub.a.events.x.y", Some("events.x.y"), Some("Sub.a.")),
            ("Sub.a.>", Some("events.*.>"), Some("Sub.a.")),
            ("*.a.*.x", Some("events.x"), None),
            ("Sub.>", Some("events.*.>"), None),
            (">", Some("events.*.>"), None),
            ("Sub.a.events", None, None),
            ("Sub.a.other.x", None, None),
            ("Sub.a", None, None),
            ("orders.>", None, None),
        ] {
            let queue = Destination::queue(name).unwrap();
            assert_eq!(
                names.topic_of(&queue).as_ref().map(Destination::name),
                topic,
                "{name}"
            );
            assert_eq!(names.group_of(&queue), group, "{name}");
        }
    }
}
