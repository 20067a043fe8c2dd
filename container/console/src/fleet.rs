//! What the other instances of the service have published about themselves.

use std::time::{Duration, Instant};

use corriere_container::listener_container::{ContainerState, ListenerContainer};
use corriere_container::service::{Instance, ListenerSummary, Service, ServiceError};

/// How long all requests share one reading.
const MAX_AGE: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Fleet {
    /// Includes this process.
    pub(crate) instances: Vec<Instance>,
    /// The reason why the instances are unknown.
    pub(crate) problem: Option<String>,
    /// The listeners that run nowhere, and would start paused.
    paused: Vec<&'static str>,
    read_at: Instant,
}

impl Fleet {
    pub(crate) async fn read(service: &Service, containers: &[ListenerContainer]) -> Self {
        let mut fleet =
            Self { instances: Vec::new(), problem: None, paused: Vec::new(), read_at: Instant::now() };
        let problem = match tokio::time::timeout(READ_TIMEOUT, fleet.fill(service, containers)).await {
            Ok(result) => result.err().map(|error| error.to_string()),
            Err(_) => Some(format!("the data source did not respond within {READ_TIMEOUT:?}")),
        };
        Self { problem, read_at: Instant::now(), ..fleet }
    }

    async fn fill(
        &mut self,
        service: &Service,
        containers: &[ListenerContainer],
    ) -> Result<(), ServiceError> {
        self.instances = service.instances().await?;
        for container in containers {
            let id = container.listener().id;
            if self.state(container) == ContainerState::Stopped && service.is_paused(id).await? {
                self.paused.push(id);
            }
        }
        Ok(())
    }

    pub(crate) fn is_recent(&self) -> bool {
        self.read_at.elapsed() < MAX_AGE
    }

    /// Returns the counterparts of `container` in the other instances, each with the name of its instance.
    pub(crate) fn others(&self, container: &ListenerContainer) -> Vec<(&str, &ListenerSummary)> {
        let mut others = Vec::new();
        for instance in self.instances.iter().filter(|instance| !instance.is_current) {
            if let Some(listener) = instance.listener(container) {
                others.push((instance.name.as_str(), listener));
            }
        }
        others
    }

    pub(crate) fn runs_elsewhere(&self, container: &ListenerContainer) -> bool {
        self.others(container).iter().any(|(_, it)| it.state != ContainerState::Stopped)
    }

    /// Returns the most active state that the listener has in any instance.
    pub(crate) fn state(&self, container: &ListenerContainer) -> ContainerState {
        let own = container.status().state;
        let states = Vec::from_iter(self.others(container).iter().map(|(_, it)| it.state).chain([own]));
        if states.contains(&ContainerState::Running) {
            ContainerState::Running
        } else if states.contains(&ContainerState::Paused) || self.paused.contains(&container.listener().id) {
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
