//! Finds stored retries that no longer belong to any listener.
//!
//! A stored retry is a failed message that waits in a data source for its next attempt. It loses
//! its listener if that listener's destination, subscription, group or selector changes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::summary::Instance;
use crate::controls::{EntryKind, ServiceStore, service_of};
use crate::internal::{ComponentHealthInternals, ListenerContainerInternals};
use crate::listener_container::WeakContainerSet;
use crate::observability::{ComponentHealth, HealthIndicator, HealthProbe, HealthStatus};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The content of an [`EntryKind::RetryOwner`].
#[derive(Serialize, Deserialize)]
struct Ownership {
    owner: String,
    service: String,
}

/// The problem that the latest check for stored retries without a listener has found, if any.
#[derive(Debug, Default)]
pub(super) struct StrandedRetries(Mutex<Option<String>>);

impl StrandedRetries {
    /// Checks periodically for stored retries without a listener. Never returns.
    ///
    /// During an outage of the data source, the previous result is kept. The data source reports
    /// the outage itself.
    pub(super) async fn watch(&self, listeners: &WeakContainerSet, store: &dyn ServiceStore) {
        while record_ownership(listeners, store).await.is_err() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }

        loop {
            // Wait before the first check too, because the other instances may still be starting.
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Ok(owners) = owners_without_listener(listeners, store).await else {
                continue;
            };
            let problem = owners.first().map(|owner| {
                format!(
                    "no running instance has a listener for the stored retries of `{owner}`; if its destination, \
                     subscription, group or selector has changed, update their `source` in the table \
                     `corriere_retries`, which on PostgreSQL is in Corriere's schema"
                )
            });

            let former = std::mem::replace(&mut *self.0.lock(), problem.clone());
            if problem != former
                && let Some(problem) = problem
            {
                tracing::warn!("{problem}");
            }
        }
    }
}

/// Records which stored retries belong to this service.
///
/// Other services that use the same table can then tell these rows from their own, even while this
/// service is stopped.
async fn record_ownership(listeners: &WeakContainerSet, store: &dyn ServiceStore) -> Result<()> {
    let mut entries = Vec::new();
    for container in listeners.all() {
        if let Some((_, owner)) = container.stored_retries() {
            entries.push(Ownership {
                owner,
                service: service_of(container.listener()).to_owned(),
            });
        }
    }
    for entry in entries {
        store
            .put(
                EntryKind::RetryOwner,
                &entry.owner,
                &serde_json::to_string(&entry)?,
                None,
            )
            .await?;
    }
    Ok(())
}

async fn owners_without_listener(
    listeners: &WeakContainerSet,
    store: &dyn ServiceStore,
) -> Result<Vec<String>> {
    let mut tables = BTreeMap::new();
    let mut known = Vec::new();
    let mut services = Vec::new();
    for container in listeners.all() {
        services.push(service_of(container.listener()));
        if let Some((table, owner)) = container.stored_retries() {
            tables.insert(container.settings().retry_data_source.clone(), table);
            known.push(owner);
        }
    }

    if tables.is_empty() {
        return Ok(Vec::new());
    }

    // Rows without a listener in this process may still have an owner: another release of this
    // service, another program of this service, or a different service.
    for (_, content) in store
        .list(&[EntryKind::Instance, EntryKind::RetryOwner])
        .await?
    {
        if let Ok(Ownership { owner, service }) = serde_json::from_str(&content)
            && !services.contains(&service.as_str())
        {
            known.push(owner);
        }
        if let Ok(instance) = serde_json::from_str::<Instance>(&content) {
            known.extend(
                instance
                    .listeners
                    .into_iter()
                    .filter_map(|listener| listener.retry_owner),
            );
        }
    }

    let mut owners = Vec::new();
    for table in tables.into_values() {
        owners.extend(table.other_owners(&known).await?);
    }
    Ok(owners)
}

impl HealthIndicator for StrandedRetries {
    fn check(&self, probe: HealthProbe<'_>, _is_running: bool) -> Vec<(String, ComponentHealth)> {
        match (probe, &*self.0.lock()) {
            (HealthProbe::Readiness, Some(problem)) => {
                vec![(
                    "stored_retries".to_owned(),
                    ComponentHealth::new(HealthStatus::Degraded, problem),
                )]
            }
            _ => Vec::new(),
        }
    }
}
