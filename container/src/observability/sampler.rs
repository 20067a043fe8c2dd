//! Publishes the state of the listeners and of the embedded broker as metrics. Sampling keeps these metrics
//! off the message path.

use std::sync::Arc;
use std::time::Duration;

use metrics::{describe_gauge, gauge};

use super::health::{Health, Phase};
use crate::listener_container::{ContainerState, ListenerContainer};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Sampler {
    health: Health,
    #[cfg(feature = "embedded")]
    broker: parking_lot::Mutex<super::broker_metrics::BrokerMetrics>,
}

impl Sampler {
    pub(super) fn new(health: Health) -> Self {
        Self {
            health,
            #[cfg(feature = "embedded")]
            broker: parking_lot::Mutex::default(),
        }
    }

    /// Takes samples until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.sample();
        }
    }

    pub(super) fn sample(&self) {
        let Phase::Running(components) = self.health.phase() else { return };
        components.listeners.all().iter().for_each(sample_listener);
        #[cfg(feature = "embedded")]
        if let Some(broker) = &components.broker {
            self.broker.lock().sample(broker);
        }
    }
}

fn sample_listener(container: &ListenerContainer) {
    let status = container.status();
    let is_receiving = status.state == ContainerState::Running
        && status.subscribed > 0
        && status.connection_error.is_none()
        && status.suspended.is_none();
    for (name, description, value) in [
        (
            "corriere_listener_receiving",
            "Whether the listener can receive messages.",
            usize::from(is_receiving),
        ),
        ("corriere_listener_workers", "Workers of the listener.", status.workers),
        ("corriere_listener_busy_workers", "Workers that are running the handler.", status.busy),
        (
            "corriere_listener_stalled_workers",
            "Workers whose handler exceeds the stall threshold.",
            status.stalled,
        ),
    ] {
        describe_gauge!(name, description);
        gauge!(name, "listener" => container.listener().id.to_owned()).set(value as f64);
    }
}
