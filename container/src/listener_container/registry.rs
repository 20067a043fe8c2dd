//! The containers of an application.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{ContainerError, ContainerSettings, ListenerContainer, StopReport};
use crate::internal::ListenerContainerInternals;
use crate::listener::ListenerDef;

/// A view of an application's containers that does not keep them running.
#[derive(Clone, Debug)]
pub(crate) struct WeakContainerSet(Weak<Mutex<Members>>);

impl WeakContainerSet {
    pub(crate) fn new(containers: &ContainerSet) -> Self {
        Self(Arc::downgrade(&containers.0))
    }

    /// Returns the containers of all listeners.
    #[must_use]
    pub(crate) fn all(&self) -> Vec<ListenerContainer> {
        self.0
            .upgrade()
            .map_or_default(|members| ContainerSet(members).all())
    }

    /// Returns the container of a listener.
    ///
    /// # Errors
    /// Returns [`ContainerError::Unknown`] if the application has no listener with this id.
    pub(crate) fn get(&self, id: &str) -> Result<ListenerContainer, ContainerError> {
        let found = self
            .all()
            .into_iter()
            .find(|container| container.listener().id == id);
        found.ok_or_else(|| ContainerError::Unknown {
            listener: id.to_owned(),
        })
    }
}

/// The containers that an application owns. Clones refer to the same set.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerSet(Arc<Mutex<Members>>);

#[derive(Debug, Default)]
struct Members {
    containers: Vec<ListenerContainer>,
    /// The listener ids of `containers`.
    ids: HashSet<&'static str>,
    /// Whether the application has begun to stop. If `true`, new containers are rejected.
    is_sealed: bool,
}

impl ContainerSet {
    pub(crate) fn all(&self) -> Vec<ListenerContainer> {
        self.0.lock().containers.clone()
    }

    /// Starts a container and adds it to the set. The set stays locked throughout, so that a
    /// container is never started and then rejected, and a concurrent shutdown sees every started
    /// container.
    pub(crate) fn start(
        &self,
        listener: ListenerDef,
        settings: ContainerSettings,
    ) -> Result<ListenerContainer, ContainerError> {
        let mut members = self.0.lock();
        if members.is_sealed {
            return Err(ContainerError::ApplicationStopped {
                listener: listener.id.to_owned(),
            });
        }
        if members.ids.contains(listener.id) {
            return Err(ContainerError::DuplicateId {
                listener: listener.id.to_owned(),
            });
        }

        let container = ListenerContainer::start(listener, settings)?;
        members.ids.insert(container.listener().id);
        members.containers.push(container.clone());
        Ok(container)
    }

    /// Stops a container permanently and then removes it. While the container drains, it remains in
    /// the set, so that a concurrent shutdown waits for its handlers.
    pub(crate) async fn remove(&self, container: &ListenerContainer) -> StopReport {
        container.close();
        let report = container.stop().await;

        let mut members = self.0.lock();
        let index = members
            .containers
            .iter()
            .position(|member| Arc::ptr_eq(&member.owner, &container.owner));
        if let Some(index) = index {
            members.containers.remove(index);
            members.ids.remove(container.listener().id);
        }
        report
    }

    /// Prevents further containers from being added.
    pub(crate) fn seal(&self) {
        self.0.lock().is_sealed = true;
    }
}
