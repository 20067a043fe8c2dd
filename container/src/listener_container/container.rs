//! The public handle to a listener container.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::runtime::Handle;

use super::shared::Shared;
use super::{ContainerError, ContainerSettings, ContainerState, ContainerStatus, StopReport, drain};
use crate::listener::current::ContainerId;
use crate::listener::{Concurrency, ListenerDef};

/// A handle to the container that runs one listener. Clones refer to the same container. Dropping the last
/// handle starts a graceful stop in the background.
#[derive(Clone, Debug)]
pub struct ListenerContainer {
    owner: Arc<Owner>,
}

/// Drop guard shared by all `ListenerContainer` handles. Stops the container when the last handle is dropped.
#[derive(Debug)]
struct Owner(Arc<Shared>);

impl ListenerContainer {
    /// Starts a container for `listener`. The container connects to the broker in the background and retries
    /// indefinitely. Use [`ListenerContainer::ready`] to wait until the container has subscribed.
    ///
    /// # Errors
    /// - [`ContainerError::ConcurrentTopic`] if a topic listener is configured with concurrent consumers.
    /// - [`ContainerError::SubscriptionWithoutTopic`] if a subscription is configured but the destination is
    ///   not a topic.
    /// - [`ContainerError::NoClientId`] if a durable subscription has no client id.
    /// - [`ContainerError::Bean`] if a bean argument of the handler cannot be resolved.
    /// - [`ContainerError::NoRuntime`] if called outside a Tokio runtime.
    pub fn start(listener: ListenerDef, settings: ContainerSettings) -> Result<Self, ContainerError> {
        let id = || listener.id.to_owned();
        check_bounds(&listener, &settings, settings.concurrency)?;
        check_subscription(&listener, &settings)?;
        for argument in listener.beans {
            let checked = settings.beans.check(argument);
            checked.map_err(|source| ContainerError::Bean { listener: id(), source })?;
        }
        let runtime = Handle::try_current().map_err(|_| ContainerError::NoRuntime { listener: id() })?;
        if listener.replies && settings.send_to.is_none() {
            tracing::warn!(
                listener = listener.id,
                "listener returns replies but has no `send_to`; replies to requests without \
                 JMSReplyTo will be dropped"
            );
        }
        tracing::info!(
            listener = listener.id,
            module = listener.module,
            destination = %settings.destination,
            subscription = settings.subscription.as_deref(),
            acknowledge = %settings.acknowledge,
            concurrency = %settings.concurrency,
            prefetch = settings.prefetch,
            send_to = settings.send_to.as_ref().map(tracing::field::display),
            "listener started"
        );
        let shared = Arc::new(Shared::new(listener, settings, runtime));
        shared.fill();
        Ok(Self { owner: Arc::new(Owner(shared)) })
    }

    /// Returns the listener definition.
    #[must_use]
    pub fn listener(&self) -> &ListenerDef {
        &self.shared().listener
    }

    /// Waits until the minimum number of workers have subscribed, or the container is paused or stopped.
    /// Cancel safe.
    pub async fn ready(&self) {
        let shared = self.shared();
        let mut summary = shared.summary.subscribe();
        let mut state = shared.state.subscribe();
        let lower = shared.pool().concurrency().lower();
        tokio::select! {
            // The watch senders are owned by `shared`, so neither channel can close during this wait.
            _ = summary.wait_for(|summary| summary.subscribed >= lower) => {}
            _ = state.wait_for(|state| *state != ContainerState::Running) => {}
        }
    }

    /// Stops receiving and waits for running handlers to finish. If the shutdown timeout expires, the
    /// messages of unfinished handlers are released for redelivery. Repeated calls return the same report.
    ///
    /// If the container's own handler calls this method, the call returns immediately and the container stops
    /// after the handler returns. Dropping the future does not cancel the shutdown.
    pub async fn stop(&self) -> StopReport {
        let shared = self.shared();
        self.begin_stop();
        let mut report = shared.report.subscribe();
        if self.is_current() {
            // Waiting inside the handler would deadlock.
            let final_report = report.borrow().clone();
            return final_report.unwrap_or(StopReport { deferred: true, abandoned: Vec::new() });
        }
        // The watch sender is owned by `shared`, so the channel cannot close during this wait.
        let final_report = report.wait_for(Option::is_some).await.ok().and_then(|report| report.clone());
        final_report.unwrap_or_default()
    }

    /// Starts a graceful shutdown and returns without waiting for the container to stop.
    pub(crate) fn begin_stop(&self) {
        drain::begin(self.shared());
    }

    /// Simulates a process crash. See [`drain::kill`].
    #[cfg(feature = "testing")]
    pub(crate) fn kill(&self) -> impl Future<Output = ()> + use<> {
        drain::kill(self.shared())
    }

    /// Returns whether the caller is running inside this container's handler.
    pub(crate) fn is_current(&self) -> bool {
        ContainerId::current() == Some(self.shared().id)
    }

    /// Waits until the container fails to connect or receive, and returns the error text. The container keeps
    /// retrying in the background.
    pub(crate) async fn wait_for_failure(&self) -> String {
        self.shared().connector.wait_for_failure().await
    }

    /// Suspends receiving until the container is resumed. Running handlers continue. Prefetched queue
    /// messages are released to other consumers. A topic subscription stays open, so no messages are missed.
    ///
    /// # Errors
    /// [`ContainerError::Stopped`].
    pub fn pause(&self) -> Result<(), ContainerError> {
        self.set_state("pause", ContainerState::Paused)
    }

    /// Resumes receiving after a pause.
    ///
    /// # Errors
    /// [`ContainerError::Stopped`].
    pub fn resume(&self) -> Result<(), ContainerError> {
        self.set_state("resume", ContainerState::Running)
    }

    /// Changes the concurrency. Workers above the new maximum stop after their current message.
    ///
    /// # Errors
    /// [`ContainerError::Stopped`], [`ContainerError::ConcurrentTopic`].
    pub fn resize(&self, concurrency: Concurrency) -> Result<(), ContainerError> {
        let shared = self.shared();
        check_bounds(&shared.listener, &shared.settings, concurrency)?;
        self.check_not_stopped("resize")?;
        shared.update(|pool| pool.set_concurrency(concurrency));
        shared.fill();
        // Wake idle workers so that they check the new concurrency limits.
        shared.state.send_modify(|_| {});
        Ok(())
    }

    /// Returns a snapshot of the container's state and counters.
    #[must_use]
    pub fn status(&self) -> ContainerStatus {
        let shared = self.shared();
        let summary = shared.pool().summary();
        ContainerStatus {
            state: shared.state(),
            workers: summary.workers,
            busy: summary.busy,
            subscribed: summary.subscribed,
            handled: shared.counters.handled.load(Ordering::Relaxed),
            failed: shared.counters.failed.load(Ordering::Relaxed),
            panicked: shared.counters.panicked.load(Ordering::Relaxed),
            connection_error: shared.connector.failure(),
        }
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.owner.0
    }

    fn set_state(&self, operation: &'static str, new: ContainerState) -> Result<(), ContainerError> {
        // Check and update atomically, so that a concurrent stop is not overwritten.
        let mut stopped = false;
        self.shared().state.send_if_modified(|state| match state {
            ContainerState::Stopping | ContainerState::Stopped => {
                stopped = true;
                false
            }
            ContainerState::Running | ContainerState::Paused => std::mem::replace(state, new) != new,
        });
        if stopped { self.check_not_stopped(operation) } else { Ok(()) }
    }

    fn check_not_stopped(&self, operation: &'static str) -> Result<(), ContainerError> {
        if self.shared().is_stopping() {
            return Err(ContainerError::Stopped { listener: self.listener().id.to_owned(), operation });
        }
        Ok(())
    }
}

fn check_bounds(
    listener: &ListenerDef,
    settings: &ContainerSettings,
    concurrency: Concurrency,
) -> Result<(), ContainerError> {
    if settings.destination.is_topic() && concurrency.upper() > 1 {
        return Err(ContainerError::ConcurrentTopic {
            listener: listener.id.to_owned(),
            destination: settings.destination.clone(),
            upper: concurrency.upper(),
        });
    }
    Ok(())
}

fn check_subscription(listener: &ListenerDef, settings: &ContainerSettings) -> Result<(), ContainerError> {
    let Some(subscription) = &settings.subscription else { return Ok(()) };
    let (listener, subscription) = (listener.id.to_owned(), subscription.to_string());
    if !settings.destination.is_topic() {
        let destination = settings.destination.clone();
        return Err(ContainerError::SubscriptionWithoutTopic { listener, subscription, destination });
    }
    match settings.factory.client_id() {
        Some(_) => Ok(()),
        None => Err(ContainerError::NoClientId { listener, subscription }),
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        drain::begin(&self.0);
    }
}
