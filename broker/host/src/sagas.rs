//! Gives the admin API access to the instances of the application's sagas.

use std::error::Error;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use corriere_admin::ManagedSaga;
use corriere_admin::model::{SagaCount, SagaEvent, SagaInstance, SagaQuery, SagaSummary};
use corriere_container::application::Application;
use corriere_sql::saga::{Event, InstanceCount, InstanceSummary, SagaStore, Status};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The stores of an application's sagas. The admin API stops after the beans, so it must not keep them alive.
#[derive(Debug)]
pub(crate) struct SagaStores(Vec<Weak<SagaStore>>);

impl SagaStores {
    pub(crate) fn of(application: &Application) -> Self {
        Self(application.beans().all::<SagaStore>().map(|store| Arc::downgrade(&store.into_arc())).collect())
    }

    pub(crate) fn managed(&self) -> Vec<Arc<dyn ManagedSaga>> {
        let mut sagas: Vec<Arc<dyn ManagedSaga>> = Vec::new();
        for store in self.0.iter().filter_map(Weak::upgrade) {
            for (name, _) in store.sagas() {
                sagas.push(Arc::new(StoredSaga { store: Arc::clone(&store), name }));
            }
        }
        sagas
    }
}

struct StoredSaga {
    store: Arc<SagaStore>,
    name: &'static str,
}

#[async_trait]
impl ManagedSaga for StoredSaga {
    fn name(&self) -> &str {
        self.name
    }

    async fn counts(&self) -> Result<Vec<SagaCount>> {
        let describe = |InstanceCount { status, state, instances, oldest }| {
            let mut count = SagaCount::default();
            count.saga = self.name.to_owned();
            count.status = status;
            count.state = state;
            count.instances = instances;
            count.oldest_seconds = oldest.as_secs();
            count
        };
        Ok(self.store.counts(self.name).await?.into_iter().map(describe).collect())
    }

    async fn list(&self, query: &SagaQuery) -> Result<Vec<SagaSummary>> {
        let status = query.status.as_deref().unwrap_or(Status::Running.name());
        let min_age = Duration::from_secs(query.min_age_seconds.unwrap_or(0));
        let instances = self.store.list(self.name, status, query.state.as_deref(), min_age).await?;
        let describe = |InstanceSummary { key, state, age }| {
            let mut summary = SagaSummary::default();
            summary.key = key;
            summary.state = state;
            summary.age_seconds = age.as_secs();
            summary
        };
        Ok(instances.into_iter().map(describe).collect())
    }

    async fn find(&self, key: &str) -> Result<Option<SagaInstance>> {
        let Some(instance) = self.store.find(self.name, key).await? else { return Ok(None) };
        let describe = |Event { at, method, kind, state, detail }| {
            let mut event = SagaEvent::default();
            event.at = at;
            event.method = method;
            event.outcome = kind.name().to_owned();
            event.state = state;
            event.detail = detail;
            event
        };
        let mut found = SagaInstance::default();
        found.status = instance.status().name().to_owned();
        found.state = instance.state_name;
        found.data = String::from_utf8_lossy(&instance.state).into_owned();
        found.timeouts =
            instance.record.timeouts.into_iter().map(|(method, (due_at, _))| (method, due_at)).collect();
        found.traceparent = instance.record.traceparent;
        found.history = instance.record.history.into_iter().map(describe).collect();
        Ok(Some(found))
    }

    async fn retry(&self, key: &str) -> Result<bool> {
        Ok(self.store.retry(self.name, key).await?)
    }

    async fn abort(&self, key: &str) -> Result<bool> {
        Ok(self.store.abort(self.name, key).await?)
    }
}
