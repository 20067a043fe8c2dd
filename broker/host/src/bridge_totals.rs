//! The state of bridges, as the metrics report it.

use std::collections::BTreeMap;

use corriere_broker_bridge::BridgeStatus;

/// The sum of any number of bridges.
#[derive(Clone, Debug, Default)]
#[cfg_attr(
    not(feature = "metrics"),
    allow(dead_code, reason = "only the metrics read the totals")
)]
pub(crate) struct BridgeTotals {
    running: usize,
    failing: usize,
    forwarded: u64,
    not_forwarded: BTreeMap<&'static str, u64>,
}

impl BridgeTotals {
    /// Adds a running bridge.
    pub(crate) fn add(&mut self, bridge: &BridgeStatus) {
        self.running += 1;
        self.failing += usize::from(bridge.problem().is_some());
        self.add_counts(bridge);
    }

    /// Adds only the message counts. A counter must not decrease when a bridge is removed.
    pub(crate) fn add_counts(&mut self, bridge: &BridgeStatus) {
        self.forwarded += bridge.forwarded();
        for (reason, count) in bridge.not_forwarded() {
            *self.not_forwarded.entry(reason).or_default() += count;
        }
    }

    /// Publishes the totals with the label `name`.
    #[cfg(feature = "metrics")]
    pub(crate) fn record(&self, name: &str) {
        use metrics::{counter, describe_counter, describe_gauge, gauge};

        let is_up = self.running > 0 && self.failing == 0;
        describe_gauge!(
            "corriere_bridge_up",
            "Whether the bridge is connected and all of its routes work."
        );
        gauge!("corriere_bridge_up", "bridge" => name.to_owned()).set(f64::from(is_up));
        describe_counter!(
            "corriere_bridge_forwarded_total",
            "Messages that the bridge forwarded."
        );
        counter!("corriere_bridge_forwarded_total", "bridge" => name.to_owned())
            .absolute(self.forwarded);
        describe_counter!(
            "corriere_bridge_not_forwarded_total",
            "Messages that the bridge skipped, dead-lettered or had to send again."
        );
        for (&reason, &count) in &self.not_forwarded {
            counter!("corriere_bridge_not_forwarded_total", "bridge" => name.to_owned(), "reason" => reason)
                .absolute(count);
        }
    }
}

/// The bridges to discovered brokers.
#[cfg(feature = "discovery")]
#[derive(Debug, Default)]
pub(crate) struct DiscoveredBridges {
    /// Each bridge, with its component name in health reports.
    pub(crate) statuses: Vec<(String, BridgeStatus)>,
    /// The totals of each `discovery:` URL, with its name in the configuration. A `metrics`
    /// recorder never forgets a label, and any machine can announce new names, so it does not get
    /// the single bridges.
    #[cfg_attr(
        not(feature = "metrics"),
        allow(dead_code, reason = "only the metrics read the totals")
    )]
    pub(crate) totals: Vec<(String, BridgeTotals)>,
}
