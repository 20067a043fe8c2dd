//! A topic and its subscriptions. Each subscription has its own queue, so topics need no separate
//! dispatch path.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_core::internal::{MessageInternals, SelectorInternals};
use corriere_core::{Destination, Message, Selector};

use crate::machine::budget::{VISIT_COST, WorkBudget};
use crate::machine::ids::{ConnectionKey, QueueKey};
use crate::machine::queue::Policy;
use crate::machine::usage::Usage;
use crate::status::stats::DestinationStats;

#[derive(Debug)]
pub(super) struct Topic {
    pub(super) destination: Destination,
    pub(super) policy: Arc<Policy>,
    pub(super) usage: Usage,
    pub(super) non_durable: BTreeMap<QueueKey, Filter<ConnectionKey>>,
    pub(super) durable: BTreeMap<QueueKey, Filter<Arc<str>>>,
    /// Topic-level statistics: the counters carried over from deleted subscriptions, and the number
    /// of dropped duplicate messages.
    pub(super) stats: DestinationStats,
}

/// Decides which published messages a subscription receives. `P` identifies the publisher for
/// `no_local`: a connection key for a non-durable subscription, or a client id for a durable
/// subscription.
#[derive(Debug)]
pub(super) struct Filter<P> {
    /// For a JMS `noLocal` subscription, the publisher whose messages the subscriber must not
    /// receive.
    pub(super) no_local: Option<P>,
    pub(super) selector: Option<Selector>,
    /// Whether the filter rejects all messages, because the subscription is closed or is being
    /// replaced.
    pub(super) is_suspended: bool,
    /// Whether the filter rejects non-persistent messages, because its mailbox or group has no
    /// consumer.
    pub(super) is_offline: bool,
}

impl<P: PartialEq> Filter<P> {
    pub(super) fn new(no_local: bool, subscriber: P, selector: Option<Selector>) -> Self {
        Self {
            no_local: no_local.then_some(subscriber),
            selector,
            is_suspended: false,
            is_offline: false,
        }
    }

    /// Returns the cost of the selector for a message whose headers and properties take
    /// `header_bytes`.
    pub(super) fn cost(&self, header_bytes: usize) -> u64 {
        VISIT_COST
            + self
                .selector
                .as_ref()
                .map_or(0, |selector| selector.cost(header_bytes))
    }

    /// Calls [`Self::accepts`] and charges its cost. Returns `None` if the budget is already spent.
    pub(super) fn try_accepts(
        &self,
        publisher: Option<&P>,
        message: &Message,
        budget: &mut WorkBudget,
    ) -> Option<bool> {
        if budget.is_spent() {
            return None;
        }
        budget.charge(self.cost(message.header_size()));
        Some(self.accepts(publisher, message))
    }

    pub(super) fn accepts(&self, publisher: Option<&P>, message: &Message) -> bool {
        !self.is_suspended
            && (!self.is_offline || message.headers().is_persistent())
            && self
                .no_local
                .as_ref()
                .is_none_or(|subscriber| publisher != Some(subscriber))
            && self
                .selector
                .as_ref()
                .is_none_or(|selector| selector.matches_delivery(message, 1))
    }
}

impl Topic {
    pub(super) fn new(destination: Destination, policy: Arc<Policy>) -> Self {
        Self {
            destination,
            policy,
            usage: Usage::default(),
            non_durable: BTreeMap::new(),
            durable: BTreeMap::new(),
            stats: DestinationStats::default(),
        }
    }

    pub(super) fn unsubscribe(&mut self, queue: QueueKey) {
        self.durable.remove(&queue);
        self.non_durable.remove(&queue);
        // An emptied map keeps its last node, which is larger than the topic.
        if self.queues().next().is_none() {
            self.durable.clear();
            self.non_durable.clear();
        }
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = QueueKey> {
        self.non_durable.keys().chain(self.durable.keys()).copied()
    }
}
