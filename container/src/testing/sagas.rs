//! Reads the instances of sagas in a test.

use std::fmt::Display;

use corriere_sql::saga::{Instance, SagaStore, Status};

use super::running_app::RunningTestApp;
use crate::saga::{SagaState, read_state};

impl RunningTestApp {
    /// Waits until the application is [idle](Self::idle), and returns the state of the instance `key` of the saga `S`.
    /// A completed instance keeps its last state. Returns `None` if the instance has not started.
    ///
    /// # Panics
    /// Panics if the test has not started the saga's listeners, or if the state cannot be read.
    pub async fn saga_state<S: SagaState>(&self, key: impl Display) -> Option<S> {
        let instance = self.saga_instance(S::NAME, key.to_string()).await?;
        if instance.version == 0 {
            return None;
        }
        Some(read_state(&instance).unwrap_or_else(|error| panic!("{error}")))
    }

    /// Waits until the application is [idle](Self::idle), and returns whether the instance `key` of the saga `S` has
    /// completed.
    ///
    /// # Panics
    /// Panics if the test has not started the saga's listeners.
    pub async fn is_saga_completed<S: SagaState>(&self, key: impl Display) -> bool {
        let instance = self.saga_instance(S::NAME, key.to_string()).await;
        instance.is_some_and(|instance| instance.record.ending == Some(Status::Completed))
    }

    async fn saga_instance(&self, saga: &str, key: String) -> Option<Instance> {
        self.idle().await;
        let has_saga = |store: &SagaStore| store.sagas().iter().any(|(name, _)| *name == saga);
        let Some(store) = self.application().beans().all::<SagaStore>().find(|store| has_saga(store)) else {
            panic!("saga `{saga}` was not started; pass its `DEFS` to `.listeners(…)`");
        };
        store.find(saga, &key).await.unwrap_or_else(|error| panic!("cannot read saga `{saga}`: {error}"))
    }
}
