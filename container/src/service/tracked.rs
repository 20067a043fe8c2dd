//! Reads and cancels tracked messages, and counts fan-outs.

use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::Duration;

use easy_ext::ext;

use super::components::ServiceComponents;
use super::error::{Result, needs_job_tables, unavailable};
use super::handles::Service;
use super::missing::Search;
use super::presence;
use crate::tracking::{FanOutStatus, FanOutSummary, TrackedStatus, TrackedStore};

impl Service {
    /// Returns the handle of a tracked message. `id` is the id that its send has returned.
    ///
    /// ```
    /// // Needs Corriere's `postgres`, `mysql` or `sqlite` feature.
    /// use corriere::service::{Service, ServiceError};
    ///
    /// async fn describe(service: &Service, id: &str) -> Result<String, ServiceError> {
    ///     let status = service.tracked(id).status().await?;
    ///     Ok(status.map_or("unknown".to_owned(), |it| it.state.to_string()))
    /// }
    /// ```
    pub fn tracked(&self, id: impl Display) -> TrackedHandle {
        TrackedHandle {
            components: Weak::clone(&self.0),
            id: id.to_string(),
        }
    }

    /// Counts the messages of a fan-out by their current states. `id` is the id that sending the
    /// fan-out has returned.
    ///
    /// Returns `None` if the fan-out is unknown or has been pruned.
    ///
    /// # Errors
    /// Fails if the application has no data source, or if it is unavailable.
    pub async fn fan_out(&self, id: impl Display) -> Result<Option<FanOutSummary>> {
        let id = id.to_string();
        let found = self.fan_out_status(&id).await?;
        Ok(found.map(|status| status.summary))
    }
}

/// The methods of [`Service`] for tracked messages that only Corriere's own crates call.
#[ext(ServiceTrackingInternals)]
pub impl Service {
    /// Returns whether the application can have tracked messages and stored schedules.
    fn has_job_tables(&self) -> bool {
        stores(&self.0).is_ok()
    }

    /// Searches for missing messages at once, for a test.
    async fn find_missing_messages(&self) -> Result<()> {
        let components = ServiceComponents::of(&self.0)?;
        let mut search = Search::new(&components, Duration::ZERO);
        search.run().await.map_err(unavailable)
    }

    /// Makes the instance show itself to the broker after a shorter `silence`, for a test.
    fn show_presence_after(&self, silence: Duration) -> Result<()> {
        let components = ServiceComponents::of(&self.0)?;
        components.spawn(presence::show(Arc::clone(&components.member), silence));
        Ok(())
    }

    /// Reads and counts one fan-out.
    async fn fan_out_status(&self, id: &str) -> Result<Option<FanOutStatus>> {
        for store in stores(&self.0)? {
            if let Some(status) = store.fan_out(id).await.map_err(unavailable)? {
                return Ok(Some(status));
            }
        }
        Ok(None)
    }

    /// Returns some open and some recently ended fan-outs of each data source.
    async fn current_fan_outs(&self) -> Result<Vec<FanOutStatus>> {
        let mut all = Vec::new();
        for store in stores(&self.0)? {
            all.extend(store.current_fan_outs().await.map_err(unavailable)?);
        }
        Ok(all)
    }

    /// Returns the first messages of a fan-out that have failed or have not ended.
    async fn failed_or_unfinished(&self, fan_out: &str) -> Result<Vec<TrackedStatus>> {
        let mut all = Vec::new();
        for store in stores(&self.0)? {
            all.extend(
                store
                    .failed_or_unfinished(fan_out)
                    .await
                    .map_err(unavailable)?,
            );
        }
        Ok(all)
    }
}

/// A handle to one tracked message of the [`Service`].
#[derive(Clone, Debug)]
pub struct TrackedHandle {
    components: Weak<ServiceComponents>,
    id: String,
}

impl TrackedHandle {
    /// Returns the message's state, its attempts, and its error or result.
    ///
    /// Returns `None` if the id is unknown, or if the message's row has been pruned.
    ///
    /// # Errors
    /// Fails if the application has no data source, or if it is unavailable.
    pub async fn status(&self) -> Result<Option<TrackedStatus>> {
        for store in stores(&self.components)? {
            if let Some(status) = store.status(&self.id).await.map_err(unavailable)? {
                return Ok(Some(status));
            }
        }
        Ok(None)
    }

    /// Cancels the message, so that no further handler starts for it. Returns `false` if the
    /// message is unknown or has already ended.
    ///
    /// A handler that is running continues. If it succeeds, the message has succeeded.
    ///
    /// If your open transaction has sent a message with the same unique key, commit it first. This
    /// call would wait for that transaction.
    ///
    /// # Errors
    /// Fails if the application has no data source, or if it is unavailable.
    pub async fn cancel(&self) -> Result<bool> {
        let ids = std::slice::from_ref(&self.id);
        for store in stores(&self.components)? {
            if store.cancel(ids).await.map_err(unavailable)? > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn stores(components: &Weak<ServiceComponents>) -> Result<Vec<Arc<dyn TrackedStore>>> {
    let stores = ServiceComponents::of(components)?.tracked.clone();
    if stores.is_empty() {
        return Err(needs_job_tables("tracked messages"));
    }
    Ok(stores)
}
