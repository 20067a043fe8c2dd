//! Starts and stops the tasks that claim the occurrences of jobs.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::application::Error;
use crate::internal::ListenerContainerInternals;
use crate::job::{BrokerStore, Job, JobSettings, JobStore, JobStores};
use crate::listener_container::{
    ContainerSet, ContainerSettings, ContainerState, ListenerContainer, WeakContainerSet,
};

pub(super) fn create_job(
    id: &'static str,
    job: &JobSettings,
    listener: &ContainerSettings,
) -> Result<Arc<Job>, Error> {
    let queue = listener.destination.clone();
    let store: Arc<dyn JobStore> = match &job.data_source {
        Some(name) => listener
            .beans
            .named::<dyn JobStores>(name)?
            .job_store(queue),
        None => Arc::new(BrokerStore::new(listener.factory.clone(), queue)),
    };
    Ok(Arc::new(Job::new(
        id,
        job.clone(),
        store,
        listener.clock.clone(),
    )))
}

/// The scheduling task of each job, by listener id. Dropping this value aborts the tasks.
#[derive(Default)]
pub(super) struct JobTasks(Mutex<HashMap<&'static str, AbortOnDropHandle<()>>>);

impl JobTasks {
    /// Starts the scheduling task for the job of `container`. Does nothing if the container runs no
    /// job.
    pub(super) async fn start(&self, container: &ListenerContainer, containers: &ContainerSet) {
        let Some(job) = &container.settings().job else {
            return;
        };

        // Holding the container would keep the beans alive, so the task looks it up in a weak
        // registry.
        let id = container.listener().id;
        let registry = WeakContainerSet::new(containers);
        let is_active = move || {
            registry
                .get(id)
                .is_ok_and(|it| it.status().state == ContainerState::Running)
        };

        job.declare().await;
        let task = tokio::spawn(Arc::clone(job).schedule(is_active));
        self.0.lock().insert(id, AbortOnDropHandle::new(task));
    }

    pub(super) fn stop(&self, id: &str) {
        self.0.lock().remove(id);
    }

    pub(super) fn stop_all(&self) {
        self.0.lock().clear();
    }
}
