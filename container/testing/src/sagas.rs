//! Reads the instances of sagas in a test.

use std::fmt::Display;

use corriere_container::internal::BeansInternals;
use corriere_core::text::error_chain;
use corriere_sql::harness;
use corriere_sql::saga::{SagaSnapshot, SagaState, SagaStore, Sagas};

use super::running_app::RunningTestApp;

impl RunningTestApp {
    /// Returns the state of the saga `S` for the instance `key`, or `None` if that instance has not
    /// started.
    ///
    /// This method first waits until the application is [idle](Self::idle). A completed instance
    /// keeps its last state.
    ///
    /// # Panics
    /// Panics if the test has not started the saga's listeners, or if the state cannot be read.
    pub async fn saga_state<S: SagaState>(&self, key: impl Display) -> Option<S> {
        Some(self.saga_instance(key.to_string()).await?.state)
    }

    /// Returns whether the instance `key` of the saga `S` has completed.
    ///
    /// This method first waits until the application is [idle](Self::idle).
    ///
    /// # Panics
    /// Panics if the test has not started the saga's listeners.
    pub async fn is_saga_completed<S: SagaState>(&self, key: impl Display) -> bool {
        self.saga_instance::<S>(key.to_string())
            .await
            .is_some_and(|instance| instance.is_completed)
    }

    async fn saga_instance<S: SagaState>(&self, key: String) -> Option<SagaSnapshot<S>> {
        let sagas = Sagas::new(self.idle().await.application().beans())
            .unwrap_or_else(|error| panic!("{error}"));
        sagas
            .find(key)
            .await
            .unwrap_or_else(|error| panic!("{}", error_chain(&error)))
    }

    /// Sends a batch of due timeouts and retries, and returns `false` if there was none. The
    /// listeners must be idle.
    pub(super) async fn release_due_saga_messages(&self) -> bool {
        harness::assume_sagas_caught_up(self.application());
        let stores: Vec<_> = self.application().beans().all::<SagaStore>().collect();
        let mut is_due = false;
        for store in stores {
            is_due |= store.release_due().await.unwrap_or(true);
        }
        is_due
    }
}
