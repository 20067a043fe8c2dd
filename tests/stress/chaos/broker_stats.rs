//! A serialisable snapshot of broker statistics, shared by the chaos tests and their broker
//! process.

use corriere::broker::{Broker, DestinationStats};
use corriere_broker::internal::{BrokerInternals, DestinationStatsInternals};
use serde::{Deserialize, Serialize};

/// The statistics of one destination or durable subscription.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct QueueStats {
    pub(crate) name: String,
    /// The number of pending messages. Always zero for a topic, because its subscriptions hold the
    /// messages.
    pub(crate) pending: u64,
    pub(crate) is_conserved: bool,
    /// All counters, formatted for error messages.
    pub(crate) counts: String,
}

impl QueueStats {
    fn new(name: &str, pending: u64, counts: &DestinationStats) -> Self {
        let (is_conserved, counts) = (counts.are_conserved(), format!("{counts:?}"));
        Self {
            name: name.to_owned(),
            pending,
            is_conserved,
            counts,
        }
    }
}

/// Returns the statistics of all destinations and durable subscriptions.
pub(crate) fn collect(broker: &Broker) -> Vec<QueueStats> {
    let destinations = broker.destinations().into_iter().filter_map(|destination| {
        let counts = broker.counts(&destination)?;
        let pending = if destination.is_topic() {
            0
        } else {
            counts.pending
        };
        Some(QueueStats::new(destination.name(), pending, &counts))
    });
    let subscriptions = broker.durable_subscriptions();
    let subscriptions = subscriptions
        .iter()
        .map(|item| QueueStats::new(&item.name, item.counts.pending, &item.counts));
    destinations.chain(subscriptions).collect()
}
