//! Shows and controls all instances of a service from any of them. They meet in the data source.

mod member;
mod orders;
mod stranded;
mod summary;

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::member::RetryExecutor;
#[doc(hidden)]
pub use self::member::instance_name;
use self::member::{Member, StoredPause};
use self::orders::{Command, Order, Recipient};
pub use self::summary::{Instance, ListenerSummary, RecentError, RunningMessage};
use crate::controls::{Kind, ServiceStore, service_of};
use crate::listener::Concurrency;
use crate::listener_container::{
    ContainerError, ContainerSet, ContainerSettings, ContainerState, WeakContainerSet,
};
use crate::observability::HealthIndicator;

/// How long a pause waits for the other instances. One that has died stays listed for a while.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a stopping instance tries to remove its entries, which otherwise expire.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why the service could not be shown or controlled.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// This process has no such listener. Without a data source, it can also be stopped.
    #[error(transparent)]
    Container(#[from] ContainerError),
    /// The listener cannot do this now.
    #[error("listener `{listener}`: {reason}")]
    #[non_exhaustive]
    Refused {
        /// The listener's id.
        listener: String,
        /// The condition.
        reason: String,
    },
    /// The data source or another instance does not answer, or the application has stopped.
    #[error("the state of the service is unavailable: {0}")]
    Unavailable(String),
}

fn unavailable(error: impl std::fmt::Display) -> ServiceError {
    ServiceError::Unavailable(error.to_string())
}

/// A cloneable handle to all instances that share the application's data source. Without one, it covers only this process.
/// It does not keep the application running.
///
/// This process must declare the listeners that it names, but need not start them. If a future is dropped, its action may
/// still take effect.
///
/// ```
/// use corriere::service::{Service, ServiceError};
///
/// async fn hold_emails(service: &Service) -> Result<(), ServiceError> {
///     service.pause("on_email").await?;
///     println!("paused in {} instances", service.instances().await?.len());
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Service(Weak<Member>);

impl Service {
    /// Returns whether there is a data source, so that this handle reaches other instances and a pause survives a restart.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.0.upgrade().is_some_and(|member| member.store.is_some())
    }

    /// Returns this instance and those that have a listener in common with it, ordered by name. Their summaries are about a
    /// second old. One that has crashed stays listed for up to 15 s.
    ///
    /// # Errors
    /// Fails if the data source is unavailable.
    pub async fn instances(&self) -> Result<Vec<Instance>, ServiceError> {
        let member = self.member()?;
        let mut instances = vec![member.summary()];
        let Some(store) = &member.store else { return Ok(instances) };
        let entries = store.list(&[Kind::Instance]).await.map_err(unavailable)?;
        let containers = member.listeners.all();
        for (_, content) in entries {
            if let Ok(other) = serde_json::from_str::<Instance>(&content)
                && other.id != member.id
                && (containers.is_empty() || containers.iter().any(|it| other.listener(it).is_some()))
            {
                instances.push(other);
            }
        }
        instances.sort_by(|one, other| (&one.name, &one.id).cmp(&(&other.name, &other.id)));
        Ok(instances)
    }

    /// Pauses `listener` in every instance, including those that start later. Running handlers finish. Returns when the
    /// instances have confirmed it, or after 5 s.
    ///
    /// # Errors
    /// Fails if the listener is unknown or the data source is unavailable.
    pub async fn pause(&self, listener: &str) -> Result<(), ServiceError> {
        self.set_paused(listener, true).await
    }

    /// Ends a [pause](Self::pause).
    ///
    /// # Errors
    /// See [`Self::pause`].
    pub async fn resume(&self, listener: &str) -> Result<(), ServiceError> {
        self.set_paused(listener, false).await
    }

    /// Returns whether `listener` is [paused](Self::pause).
    ///
    /// # Errors
    /// See [`Self::pause`].
    pub async fn is_paused(&self, listener: &str) -> Result<bool, ServiceError> {
        let member = self.member()?;
        let container = member.listeners.get(listener)?;
        let (Some(store), Some(controls)) = (&member.store, &container.settings().controls) else {
            return Ok(container.status().state == ContainerState::Paused);
        };
        Ok(store.read(Kind::Pause, &controls.key).await.map_err(unavailable)?.content.is_some())
    }

    /// Cancels the handler of a [running message](ListenerSummary::running) at its current `await`, in whichever instance,
    /// and dead-letters the message.
    ///
    /// # Errors
    /// Returns [`ServiceError::Refused`] if the message is not running or is part of a batch, or if the handler is a plain
    /// `fn`. See also [`Self::pause`].
    pub async fn cancel(&self, listener: &str, message_id: &str) -> Result<(), ServiceError> {
        let member = self.member()?;
        let mut result = member.listeners.get(listener)?.cancel(message_id).map_err(str::to_owned);
        let runs_it =
            |it: &ListenerSummary| it.running.iter().any(|running| running.id.as_deref() == Some(message_id));
        if result == Ok(false)
            && let Some(store) = &member.store
            && let Some(recipient) = self.find_other(listener, runs_it).await?
        {
            let order = Order::new(recipient, Command::Cancel { message_id: message_id.to_owned() });
            let answer = order.send(&**store, drop, &CancellationToken::new()).await.map_err(unavailable)?;
            if let Some(answer) = answer {
                result = serde_json::from_value(answer).map_err(unavailable)?;
            }
        }
        let reason = match result {
            Ok(true) => return Ok(()),
            Ok(false) => format!("message `{}` is not running", message_id.escape_debug()),
            Err(reason) => reason,
        };
        Err(ServiceError::Refused { listener: listener.to_owned(), reason })
    }

    /// Passes `request` to the [`RetryExecutor`] of an instance that runs `listener`. Returns `None` if there is none.
    pub(crate) async fn retry_elsewhere(
        &self,
        listener: &str,
        request: Value,
        report: impl Fn(Value),
        stop: &CancellationToken,
    ) -> Result<Option<Value>, ServiceError> {
        let Some(store) = self.member()?.store.clone() else { return Ok(None) };
        // An instance that has crashed stays listed for a while.
        while let Some(recipient) =
            self.find_other(listener, |it| it.state == ContainerState::Running).await?
        {
            let order = Order::new(recipient, Command::RetryDeadLetters(request.clone()));
            if let Some(answer) = order.send(&*store, &report, stop).await.map_err(unavailable)? {
                return Ok(Some(answer));
            }
        }
        Ok(None)
    }

    async fn set_paused(&self, listener: &str, is_paused: bool) -> Result<(), ServiceError> {
        let member = self.member()?;
        let container = member.listeners.get(listener)?;
        let apply = || if is_paused { container.pause() } else { container.resume() };
        let (Some(store), Some(controls)) = (&member.store, &container.settings().controls) else {
            return Ok(apply()?);
        };
        let key = &controls.key;
        let (written, former) = if is_paused {
            let pause = StoredPause {
                key: key.clone(),
                listener: listener.to_owned(),
                service: service_of(container.listener()).to_owned(),
            };
            (store.put(Kind::Pause, key, &json!(pause).to_string(), None).await, ContainerState::Running)
        } else {
            (store.remove(Kind::Pause, key).await, ContainerState::Paused)
        };
        written.map_err(unavailable)?;
        member.refresh(&**store).await.map_err(unavailable)?;
        // This process may have paused or resumed the listener by itself. It may also have stopped it.
        _ = apply();
        let confirmed = async {
            while matches!(self.find_other(listener, |it| it.state == former).await, Ok(Some(_))) {
                sleep(CONFIRMATION_POLL_INTERVAL).await;
            }
        };
        _ = timeout(CONFIRMATION_TIMEOUT, confirmed).await;
        Ok(())
    }

    /// Returns another instance whose `listener` matches.
    async fn find_other(
        &self,
        listener: &str,
        matches: impl Fn(&ListenerSummary) -> bool,
    ) -> Result<Option<Recipient>, ServiceError> {
        let instances = self.instances().await?;
        let container = self.member()?.listeners.get(listener)?;
        for other in instances.iter().filter(|instance| !instance.is_current) {
            if let Some(counterpart) = other.listener(&container)
                && matches(counterpart)
            {
                return Ok(Some(Recipient { instance: other.id.clone(), listener: counterpart.id.clone() }));
            }
        }
        Ok(None)
    }

    fn member(&self) -> Result<Arc<Member>, ServiceError> {
        self.0.upgrade().ok_or_else(|| unavailable("the application has stopped"))
    }
}

/// An application's ownership of its part in the service. Dropping it looks like a crash to the other instances.
#[derive(Debug)]
pub(crate) struct Membership {
    member: Arc<Member>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Membership {
    pub(crate) fn new(
        store: Option<Arc<dyn ServiceStore>>,
        containers: &ContainerSet,
        version: Option<String>,
    ) -> Self {
        Self {
            member: Arc::new(Member::new(store, WeakContainerSet::new(containers), version)),
            task: Mutex::default(),
        }
    }

    pub(crate) fn handle(&self) -> Service {
        Service(Arc::downgrade(&self.member))
    }

    /// Returns the check for stored retries that no listener will run.
    pub(crate) fn health_indicator(&self) -> Arc<dyn HealthIndicator> {
        Arc::clone(&self.member.stranded_retries) as _
    }

    /// Reads the pauses. Call it before any listener starts.
    pub(crate) async fn load(&self) -> Result<(), ServiceError> {
        let Some(store) = &self.member.store else { return Ok(()) };
        self.member.refresh(&**store).await.map(drop).map_err(unavailable)
    }

    /// Warns about the pauses of this service that no longer apply. Call it when the first listeners have started.
    pub(crate) fn report_unmatched_pauses(&self) {
        self.member.report_unmatched_pauses();
    }

    /// Gives a listener the shared controls that are stored under `key`.
    pub(crate) fn equip(&self, key: String, settings: &mut ContainerSettings) {
        settings.controls = self.member.controls(key, &settings.options).map(Arc::new);
        // Only a test has a shared limit and no store, and it is the only instance.
        if let (None, Some(limit)) = (&settings.controls, settings.options.shared_concurrency) {
            let capped = |workers: usize| workers.min(limit as usize);
            settings.concurrency =
                Concurrency::new(capped(settings.concurrency.lower()), capped(settings.concurrency.upper()));
        }
    }

    /// Begins to publish the summary and to follow the other instances.
    pub(crate) fn start(&self, retries: impl RetryExecutor + 'static) {
        self.member.retries.get_or_init(|| Box::new(retries));
        if let Some(store) = self.member.store.clone() {
            *self.task.lock() =
                Some(AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self.member).run(store))));
        }
    }

    /// Returns the permits and removes the summary, within `limit`. Call it when the listeners have stopped.
    pub(crate) async fn leave(&self, limit: Duration) {
        self.task.lock().take();
        let Some(store) = &self.member.store else { return };
        let left = async {
            for container in self.member.listeners.all() {
                if let Some(controls) = &container.settings().controls {
                    controls.wait_until_released().await;
                }
            }
            store.remove(Kind::Instance, &self.member.id).await
        };
        _ = timeout(limit.min(LEAVE_TIMEOUT), left).await;
    }
}

#[cfg(test)]
impl Default for Membership {
    fn default() -> Self {
        Self::new(None, &ContainerSet::default(), None)
    }
}
