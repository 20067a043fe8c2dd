//! The topic messages that have not been offered to all non-durable subscriptions yet, because a step ran out of
//! its work budget.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use corriere_store::EnqueueReason;

use crate::machine::cache::RoutedMessage;
use crate::machine::ids::{ConnectionKey, QueueKey, TopicKey};

/// A message on its way to the non-durable subscriptions of one topic. It counts towards the memory limit, so flow
/// control slows a publisher that is faster than the topic's selectors.
#[derive(Debug)]
pub(crate) struct Publication {
    /// The message, without copies or forwards.
    pub(crate) routed: RoutedMessage,
    pub(crate) reason: EnqueueReason,
    /// The publisher's connection, for `no_local`.
    pub(crate) from: Option<ConnectionKey>,
    /// The subscriptions that have yet to be visited. Those created after the publication have greater keys.
    pub(crate) remaining: RangeInclusive<QueueKey>,
    /// The scheduler's subscription limit at the time of the publication.
    pub(crate) subscription_limit: Option<QueueKey>,
    /// Whether the message is known to have reached a queue.
    pub(crate) has_recipient: bool,
    /// The number of queue entries that are charged in advance while the publication waits for its turn.
    pub(crate) reserved_entries: u64,
}

/// The unfinished publications of each topic, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Publications(BTreeMap<TopicKey, VecDeque<Publication>>);

impl Publications {
    pub(crate) fn is_pending(&self, topic: TopicKey) -> bool {
        self.0.contains_key(&topic)
    }

    pub(crate) fn push_back(&mut self, topic: TopicKey, publication: Publication) {
        self.0.entry(topic).or_default().push_back(publication);
    }

    pub(crate) fn push_front(&mut self, topic: TopicKey, publication: Publication) {
        self.0.entry(topic).or_default().push_front(publication);
    }

    pub(crate) fn pop_front(&mut self, topic: TopicKey) -> Option<Publication> {
        let pending = self.0.get_mut(&topic)?;
        let first = pending.pop_front();
        if pending.is_empty() {
            self.0.remove(&topic);
        }
        first
    }
}
