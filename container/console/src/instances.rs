//! What the other instances of the service have published about themselves.

use std::time::{Duration, Instant};

use corriere_container::listener_container::{ContainerState, Hold, HoldReason, ListenerContainer};
use corriere_container::service::{Instance, ListenerSummary, Service};

/// How long all requests reuse one reading of the instances.
const MAX_AGE: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Instances {
    /// The summary of each instance, including this process.
    pub(crate) all: Vec<Instance>,
    /// The reason why the instances are unknown.
    pub(crate) problem: Option<String>,
    read_at: Instant,
}

impl Instances {
    pub(crate) async fn read(service: &Service) -> Self {
        let (instances, problem) =
            match tokio::time::timeout(READ_TIMEOUT, service.instances()).await {
                Ok(Ok(instances)) => (instances, None),
                Ok(Err(error)) => (Vec::new(), Some(error.to_string())),
                Err(_) => (
                    Vec::new(),
                    Some(format!(
                        "the data source did not respond within {READ_TIMEOUT:?}"
                    )),
                ),
            };
        Self {
            all: instances,
            problem,
            read_at: Instant::now(),
        }
    }

    /// Returns the pause of the listener as this process knows it, even if the listener runs
    /// nowhere.
    pub(crate) fn pause_of(&self, container: &ListenerContainer) -> Option<&Hold> {
        let own = self
            .all
            .iter()
            .find(|instance| instance.is_current)?
            .listener(container)?;
        own.hold
            .as_ref()
            .filter(|hold| hold.reason == HoldReason::Paused)
    }

    pub(crate) fn is_recent(&self) -> bool {
        self.read_at.elapsed() < MAX_AGE
    }

    /// Returns the counterparts of `container` in the other instances, each with the name of its
    /// instance.
    pub(crate) fn others(&self, container: &ListenerContainer) -> Vec<(&str, &ListenerSummary)> {
        let mut others = Vec::new();
        for instance in self.all.iter().filter(|instance| !instance.is_current) {
            if let Some(listener) = instance.listener(container) {
                others.push((instance.name.as_str(), listener));
            }
        }
        others
    }

    pub(crate) fn runs_elsewhere(&self, container: &ListenerContainer) -> bool {
        self.others(container)
            .iter()
            .any(|(_, it)| it.state != ContainerState::Stopped)
    }

    /// Returns the most active state that the listener has in any instance.
    pub(crate) fn state(&self, container: &ListenerContainer) -> ContainerState {
        let own = container.status().state;
        let states = Vec::from_iter(
            self.others(container)
                .iter()
                .map(|(_, it)| it.state)
                .chain([own]),
        );
        if states.contains(&ContainerState::Running) {
            ContainerState::Running
        } else if states.contains(&ContainerState::Paused) || self.pause_of(container).is_some() {
            ContainerState::Paused
        } else {
            own
        }
    }

    /// Returns a problem that the listener has in any instance.
    pub(crate) fn problem_of(&self, container: &ListenerContainer) -> Option<String> {
        container.status().problem().or_else(|| {
            self.others(container)
                .iter()
                .find_map(|(name, it)| Some(format!("{} ({name})", it.problem.as_ref()?)))
        })
    }
}
