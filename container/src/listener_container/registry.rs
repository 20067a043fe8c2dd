//! Controls listeners by id.

use std::sync::{Arc, Weak};

use super::container::Owner;
use super::{ContainerError, ListenerContainer, StopReport};

/// A cloneable handle that controls an application's listeners by id, like Spring's
/// `JmsListenerEndpointRegistry`. The registry does not keep the listeners running.
#[derive(Clone, Debug)]
pub struct ListenerRegistry(Arc<[Weak<Owner>]>);

impl ListenerRegistry {
    pub(crate) fn new(containers: &[ListenerContainer]) -> Self {
        Self(containers.iter().map(|container| Arc::downgrade(&container.owner)).collect())
    }

    /// Returns the containers of all listeners.
    #[must_use]
    pub fn all(&self) -> Vec<ListenerContainer> {
        self.0.iter().filter_map(Weak::upgrade).map(|owner| ListenerContainer { owner }).collect()
    }

    /// Returns the container of a listener.
    ///
    /// # Errors
    /// Returns [`ContainerError::Unknown`] if the application has no listener with this id.
    pub fn get(&self, id: &str) -> Result<ListenerContainer, ContainerError> {
        let found = self.all().into_iter().find(|container| container.listener().id == id);
        found.ok_or_else(|| ContainerError::Unknown { listener: id.to_owned() })
    }

    /// Starts a stopped listener. See [`ListenerContainer::restart`].
    ///
    /// # Errors
    /// Fails if the id is unknown or the application is shutting down.
    pub async fn start(&self, id: &str) -> Result<(), ContainerError> {
        self.get(id)?.restart().await
    }

    /// Stops a listener and closes its connection. See [`ListenerContainer::stop`].
    ///
    /// # Errors
    /// Fails if the id is unknown.
    pub async fn stop(&self, id: &str) -> Result<StopReport, ContainerError> {
        Ok(self.get(id)?.stop().await)
    }

    /// Pauses a listener. See [`ListenerContainer::pause`].
    ///
    /// # Errors
    /// Fails if the id is unknown or the listener is stopped.
    pub fn pause(&self, id: &str) -> Result<(), ContainerError> {
        self.get(id)?.pause()
    }

    /// Resumes a paused listener.
    ///
    /// # Errors
    /// Fails if the id is unknown or the listener is stopped.
    pub fn resume(&self, id: &str) -> Result<(), ContainerError> {
        self.get(id)?.resume()
    }
}
