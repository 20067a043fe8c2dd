//! The topics that a subscription has had, which are kept in the metadata of its consumer.
//!
//! A consumer delivers only what its filter selects, and an interest stream deletes the rest. After
//! a change of topic, the filter therefore also selects the former topic until that backlog is
//! settled. The history tells the backlog from the other messages that such a filter lets through.

use async_nats::jetstream::consumer::{Config, Info};
use serde::{Deserialize, Serialize};

use crate::names::{covers, overlaps};

pub(crate) const METADATA_KEY: &str = "corriere.topics";

/// Each topic is a list of subject filters.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct TopicHistory {
    pub(crate) current: Vec<String>,
    /// The topics that may still have messages, oldest first.
    former: Vec<FormerTopic>,
    /// The filters of the former topics whose messages are all settled, oldest first. Their
    /// dead-letter queues can still have letters.
    #[serde(default)]
    settled: Vec<String>,
}

#[derive(Debug, Deserialize, Serialize)]
struct FormerTopic {
    filters: Vec<String>,
    /// The last position in the stream before the subscription has left the topic.
    last_position: u64,
}

/// What a delivered message is to its subscription.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Membership {
    Current,
    /// The subscription has collected the message, but has since left its topic.
    Former,
    /// The subscription had another topic when the message was published.
    Never,
}

impl TopicHistory {
    /// Starts the history of a consumer that has never changed.
    pub(crate) fn new(current: Vec<String>) -> Self {
        Self {
            current,
            former: Vec::new(),
            settled: Vec::new(),
        }
    }

    /// Returns `None` if the consumer has never changed its topic.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        serde_json::from_str(config.metadata.get(METADATA_KEY)?).ok()
    }

    /// Records that the subscription has the topic `filters` after `last_position`.
    pub(crate) fn change(&mut self, filters: Vec<String>, last_position: u64) {
        self.former.push(FormerTopic {
            filters: std::mem::replace(&mut self.current, filters),
            last_position,
        });
    }

    /// Stops selecting the former topics whose messages are all settled. Returns whether there were
    /// any.
    pub(crate) fn forget_settled(&mut self, info: &Info) -> bool {
        let is_empty = info.num_pending == 0 && info.num_ack_pending == 0;
        let count = self.former.len();
        let is_settled = |topic: &mut FormerTopic| {
            is_empty || topic.last_position <= info.ack_floor.stream_sequence
        };
        for filter in self
            .former
            .extract_if(.., is_settled)
            .flat_map(|topic| topic.filters)
        {
            self.settled.retain(|other| *other != filter);
            self.settled.push(filter);
        }
        self.former.len() < count
    }

    /// Returns the filters of all topics that the subscription has had, oldest first.
    pub(crate) fn all_filters(&self) -> impl Iterator<Item = &String> {
        let former = self.former.iter().flat_map(|topic| &topic.filters);
        self.settled.iter().chain(former).chain(&self.current)
    }

    /// Returns sorted filters that select all topics. NATS refuses filters that overlap.
    pub(crate) fn consumer_filters(&self) -> Vec<String> {
        let former = self.former.iter().flat_map(|topic| &topic.filters);
        let mut merged = Vec::<String>::new();
        for filter in self.current.iter().chain(former) {
            let mut filter = filter.clone();
            while let Some(index) = merged.iter().position(|other| overlaps(other, &filter)) {
                filter = common_filter(&merged.remove(index), &filter);
            }
            merged.push(filter);
        }
        merged.sort();
        merged
    }

    pub(crate) fn membership(&self, position: u64, subject: &str) -> Membership {
        let selects = |filters: &[String]| filters.iter().any(|filter| covers(filter, subject));
        let topic_at_the_time = self
            .former
            .iter()
            .find(|topic| position <= topic.last_position)
            .map_or(&self.current, |topic| &topic.filters);
        if !selects(topic_at_the_time) {
            Membership::Never
        } else if selects(&self.current) {
            Membership::Current
        } else {
            Membership::Former
        }
    }
}

/// Returns the narrowest filter that covers two overlapping filters.
fn common_filter(first: &str, second: &str) -> String {
    let mut segments = Vec::new();
    for (one, other) in first.split('.').zip(second.split('.')) {
        if one == ">" || other == ">" {
            segments.push(">");
            break;
        }
        segments.push(if one == other { one } else { "*" });
    }
    segments.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(topics: &[&[&str]]) -> TopicHistory {
        let owned = |filters: &[&str]| Vec::from_iter(filters.iter().map(ToString::to_string));
        let mut history = TopicHistory::new(owned(topics[0]));
        for (filters, last_position) in topics[1..].iter().zip([10, 20]) {
            history.change(owned(filters), last_position);
        }
        history
    }

    #[test]
    fn consumer_filters_cover_all_topics_without_overlapping() {
        let filters = |topics: &[&[&str]]| history(topics).consumer_filters();
        assert_eq!(filters(&[&["b"], &["a"], &["b"]]), ["a", "b"]);
        assert_eq!(filters(&[&["a.b"], &["a", "a.>"]]), ["a", "a.>"]);
        assert_eq!(filters(&[&["a.*"], &["*.b"], &["c.d"]]), ["*.*"]);
    }

    #[test]
    fn message_is_judged_by_the_topic_at_the_time_of_its_publication() {
        let history = history(&[&["a"], &["b"], &["a"]]);
        for (position, subject, expected) in [
            (10, "a", Membership::Current),
            (10, "b", Membership::Never),
            (11, "a", Membership::Never),
            (20, "b", Membership::Former),
            (21, "a", Membership::Current),
            (21, "b", Membership::Never),
        ] {
            assert_eq!(history.membership(position, subject), expected);
        }
    }
}
