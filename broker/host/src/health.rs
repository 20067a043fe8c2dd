//! The health and the metrics of a running broker and its bridges.

use corriere_broker::Broker;
use corriere_broker::internal::BrokerInternals;
use corriere_container::internal::ComponentHealthInternals;
use corriere_container::observability::{
    ComponentHealth, HealthIndicator, HealthProbe, HealthStatus,
};

#[derive(Debug)]
pub(crate) struct BrokerHealth {
    pub(crate) broker: Broker,
    /// The configured bridges, with their component names.
    #[cfg(feature = "bridge")]
    pub(crate) bridges: Vec<(String, corriere_broker_bridge::BridgeStatus)>,
    #[cfg(feature = "discovery")]
    pub(crate) discovered_bridges:
        std::sync::Arc<parking_lot::Mutex<crate::bridge_totals::DiscoveredBridges>>,
    #[cfg(feature = "metrics")]
    pub(crate) metrics: parking_lot::Mutex<crate::metrics::BrokerMetrics>,
}

#[cfg(feature = "bridge")]
impl BrokerHealth {
    /// Returns the configured and the discovered bridges, with their component names.
    pub(crate) fn all_bridges(&self) -> Vec<(String, corriere_broker_bridge::BridgeStatus)> {
        let bridges = self.bridges.iter().cloned();
        #[cfg(feature = "discovery")]
        let bridges = bridges.chain(self.discovered_bridges.lock().statuses.clone());
        bridges.collect()
    }
}

impl HealthIndicator for BrokerHealth {
    fn check(&self, probe: HealthProbe<'_>, is_running: bool) -> Vec<(String, ComponentHealth)> {
        let mut components = Vec::new();
        if !is_running || matches!(probe, HealthProbe::Named(_)) {
            return components;
        }
        let degraded = |problem| ComponentHealth::new(HealthStatus::Degraded, problem);
        let problems = self.broker.problems();
        let details = Vec::from_iter(problems.iter().map(|it| it.detail.as_str())).join("; ");
        let health = if problems.is_empty() {
            ComponentHealth::UP
        } else if problems.iter().any(|it| it.is_fatal) {
            ComponentHealth::new(HealthStatus::Down, details)
        } else {
            degraded(details)
        };
        components.push(("broker".to_owned(), health));
        // A broker still serves its own clients while another broker is unreachable.
        #[cfg(feature = "bridge")]
        for (name, bridge) in self.all_bridges() {
            components.push((name, bridge.problem().map_or(ComponentHealth::UP, degraded)));
        }
        components
    }

    #[cfg(feature = "metrics")]
    fn sample_metrics(&self, is_running: bool) {
        if !is_running {
            return;
        }
        #[cfg(feature = "bridge")]
        for (component, bridge) in &self.bridges {
            let mut totals = crate::bridge_totals::BridgeTotals::default();
            totals.add(bridge);
            totals.record(component.strip_prefix("bridges.").unwrap_or(component));
        }
        #[cfg(feature = "discovery")]
        for (name, totals) in &self.discovered_bridges.lock().totals {
            totals.record(name);
        }
        self.metrics.lock().sample(&self.broker);
    }
}
