//! The topic messages that have not been offered to all non-durable subscriptions yet, because a
//! step ran out of its work budget.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use corriere_broker_store::EnqueueReason;
use corriere_core::collections::LookupMap;

use crate::machine::cache::RoutedMessage;
use crate::machine::ids::{ConnectionKey, QueueKey, TopicKey};

/// A message on its way to the non-durable subscriptions of one topic. It counts towards the memory
/// limit, so flow control slows a publisher that is faster than the topic's selectors.
#[derive(Debug)]
pub(crate) struct Publication {
    /// The message, without copies or forwards.
    pub(crate) routed: RoutedMessage,
    pub(crate) reason: EnqueueReason,
    /// The publisher's connection, for `no_local`.
    pub(crate) from: Option<ConnectionKey>,
    /// The subscriptions that have yet to be visited. Those created after the publication have
    /// greater keys.
    pub(crate) remaining: RangeInclusive<QueueKey>,
    /// The subscription limit at the time of the publication.
    pub(crate) subscription_limit: Option<QueueKey>,
    /// Whether the message is known to have reached a queue.
    pub(crate) has_recipient: bool,
    /// The number of queue entries that are charged in advance while the publication waits for its
    /// turn.
    pub(crate) reserved_entries: u64,
}

/// The unfinished publications of each topic, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Publications {
    pending: LookupMap<TopicKey, VecDeque<Publication>>,
    /// The newest subscription that may receive the message being enqueued, if that was sent with a
    /// delivery delay.
    subscription_limit: Option<QueueKey>,
}

impl Publications {
    pub(crate) fn subscription_limit(&self) -> Option<QueueKey> {
        self.subscription_limit
    }

    pub(crate) fn set_subscription_limit(&mut self, newest: Option<QueueKey>) {
        self.subscription_limit = newest;
    }

    /// Returns whether `subscription` was created too late to receive the message being enqueued.
    pub(crate) fn excludes(&self, subscription: QueueKey) -> bool {
        self.subscription_limit
            .is_some_and(|newest| subscription > newest)
    }

    pub(crate) fn is_pending(&self, topic: TopicKey) -> bool {
        self.pending.contains_key(&topic)
    }

    pub(crate) fn push_back(&mut self, topic: TopicKey, publication: Publication) {
        self.pending
            .entry(topic)
            .or_default()
            .push_back(publication);
    }

    pub(crate) fn push_front(&mut self, topic: TopicKey, publication: Publication) {
        self.pending
            .entry(topic)
            .or_default()
            .push_front(publication);
    }

    pub(crate) fn pop_front(&mut self, topic: TopicKey) -> Option<Publication> {
        let pending = self.pending.get_mut(&topic)?;
        let first = pending.pop_front();
        if pending.is_empty() {
            self.pending.remove(&topic);
        }
        first
    }
}
