//! The handles through which an operator reaches the service, a listener and a queue.

use std::sync::Weak;
use std::time::Duration;

use easy_ext::ext;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::components::ServiceComponents;
use super::criteria::Scope;
use super::error::{Result, ServiceError, unavailable};
use super::instances::{ActionSummary, Command, Instance, ListenerSummary, Member, StoredPause};
use super::messages::{CatalogProvider, QueueSummary};
use super::model::State;
use super::selection::Selection;
use crate::controls::{EntryKind, service_of};
use crate::hold::Hold;
use crate::internal::ListenerContainerInternals;
use crate::internal::SuspendInternals;
use crate::listener_container::{ContainerState, ListenerContainer};

/// How long a pause waits for the other instances. An instance that has died stays listed for a while.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_COUNT_AGE: Duration = Duration::from_secs(1);

/// A cloneable handle to all instances that share the application's data source, and to their messages. Without a data
/// source, it covers only this process. It does not keep the application running.
///
/// This process must declare the listeners that it names, but need not start them. If a future is dropped, its change may
/// still take effect.
///
/// ```
/// use corriere::service::{Service, ServiceError, State};
///
/// async fn after_an_outage(service: &Service) -> Result<(), ServiceError> {
///     let emails = service.listener("on_email")?;
///     emails.resume().await?;
///     emails.messages(State::Retrying).run_now().await?;
///     emails.messages(State::Dead).cause("the mail server timed out").retry().await?;
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Service(pub(super) Weak<ServiceComponents>);

impl Service {
    /// Returns whether there is a data source, so that this handle reaches other instances and a pause survives a restart.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.0.upgrade().is_some_and(|components| components.member.store.is_some())
    }

    /// Returns this instance and those that have a listener in common with it, ordered by name. Their summaries are about a
    /// second old. An instance that has crashed stays listed for up to 15 s.
    ///
    /// # Errors
    /// Fails if the data source is unavailable.
    pub async fn instances(&self) -> Result<Vec<Instance>> {
        ServiceComponents::of(&self.0)?.member.instances().await.map_err(unavailable)
    }

    /// Returns the queues and subscriptions of the listeners, and on PostgreSQL all others. It is cheap enough for polling:
    /// the counts can be a second old, or 20 times as old as counting takes.
    ///
    /// # Errors
    /// Fails if the database does not answer within a minute.
    pub async fn queues(&self) -> Result<Vec<QueueSummary>> {
        ServiceComponents::of(&self.0)?.queues.all(MAX_COUNT_AGE).await.map_err(unavailable)
    }

    /// Returns the handle of the listener with this id, which is by default the name of its function.
    ///
    /// # Errors
    /// Returns [`ServiceError::NotFound`] if this process declares no such listener.
    pub fn listener(&self, id: &str) -> Result<ListenerHandle> {
        let id = ServiceComponents::of(&self.0)?.member.listeners.get(id)?.listener().id;
        Ok(ListenerHandle { components: Weak::clone(&self.0), id })
    }

    /// Returns the handle of a queue, which needs no listener. `name` is a [`QueueSummary::name`], such as `queue://orders`.
    #[must_use]
    pub fn queue(&self, name: &str) -> QueueHandle {
        QueueHandle { components: Weak::clone(&self.0), name: name.to_owned() }
    }
}

/// The methods of [`Service`] that only Corriere's own crates call.
#[ext(ServiceInternals)]
pub impl Service {
    /// Returns the latest actions of this process, and those of the other `instances`.
    fn actions(&self, instances: &[Instance]) -> Vec<ActionSummary> {
        let mut actions =
            self.0.upgrade().map(|components| components.member.actions.summaries()).unwrap_or_default();
        for other in instances.iter().filter(|instance| !instance.is_current) {
            actions.extend_from_slice(&other.actions);
        }
        actions
    }

    /// Asks an action to stop, in whichever instance it runs.
    async fn stop_action(&self, id: u64) -> Result<()> {
        let member = &ServiceComponents::of(&self.0)?.member;
        // This process must be able to stop its own action while the data source is away.
        if member.ask(&member.id, Command::StopAction { id }).await.map_err(unavailable)? == Some(true) {
            return Ok(());
        }
        let instances = self.instances().await?;
        let Some(owner) = instances.iter().find(|it| it.actions.iter().any(|action| action.id == id)) else {
            return Err(ServiceError::NotFound(format!("no instance has an action {id}")));
        };
        member.ask::<bool>(&owner.id, Command::StopAction { id }).await.map(drop).map_err(unavailable)
    }
}

/// A queue or a subscription of the [`Service`].
#[derive(Clone, Debug)]
pub struct QueueHandle {
    components: Weak<ServiceComponents>,
    name: String,
}

impl QueueHandle {
    /// Selects the messages in `state`. Dead letters need a queue with exactly one listener.
    pub fn messages(&self, state: State) -> Selection {
        Selection::new(Weak::clone(&self.components), Scope::Queue(self.name.clone()), state)
    }
}

/// A listener in all instances of the [`Service`].
#[derive(Clone, Debug)]
pub struct ListenerHandle {
    components: Weak<ServiceComponents>,
    id: &'static str,
}

impl ListenerHandle {
    /// Selects the listener's messages in `state`. The selection has only this listener's dead letters, even in a shared queue.
    pub fn messages(&self, state: State) -> Selection {
        Selection::new(Weak::clone(&self.components), Scope::Listener(self.id.to_owned()), state)
    }

    /// Pauses the listener in every instance, including those that start later. Running handlers finish, and a topic's
    /// subscription stays open. Returns when the instances have confirmed it, or after 5 s.
    ///
    /// Without a data source, the pause covers this process until it stops.
    ///
    /// # Errors
    /// Fails if the data source is unavailable, or if there is none and this process only sends.
    pub async fn pause(&self) -> Result<()> {
        self.pause_as(&ServiceComponents::of(&self.components)?.member.name.clone()).await
    }

    /// Like [`Self::pause`], but the console and the listener's status name `author` instead of this instance.
    ///
    /// # Errors
    /// See [`Self::pause`].
    pub async fn pause_as(&self, author: &str) -> Result<()> {
        self.set_pause(Some(author)).await
    }

    /// Ends a [pause](Self::pause), and this instance's wait after
    /// [`rate_limited`](crate::listener::ListenerError::rate_limited).
    ///
    /// # Errors
    /// See [`Self::pause`].
    pub async fn resume(&self) -> Result<()> {
        self.set_pause(None).await
    }

    /// Returns whether the listener is [paused](Self::pause).
    ///
    /// # Errors
    /// Fails if the data source is unavailable.
    pub async fn is_paused(&self) -> Result<bool> {
        let member = &ServiceComponents::of(&self.components)?.member;
        member.load_pauses().await.map_err(unavailable)?;
        Ok(member.listeners.get(self.id)?.service_pause().is_some())
    }

    /// Cancels the handler of a [running message](ListenerSummary::running) at its current `await`, in whichever instance,
    /// and dead-letters the message.
    ///
    /// # Errors
    /// Returns [`ServiceError::Refused`] if the message is not running or is part of a batch, or if the handler is a plain
    /// `fn`. Also fails if the data source is unavailable.
    pub async fn cancel(&self, message_id: &str) -> Result<()> {
        let member = &ServiceComponents::of(&self.components)?.member;
        let mut result = member.listeners.get(self.id)?.cancel(message_id).map_err(str::to_owned);
        let runs_it =
            |it: &ListenerSummary| it.running.iter().any(|running| running.id.as_deref() == Some(message_id));
        if result == Ok(false)
            && let Some(other) = member.find_other(self.id, runs_it).await.map_err(unavailable)?
        {
            let command = Command::Cancel { listener: other.listener, message_id: message_id.to_owned() };
            result = member.ask(&other.instance, command).await.map_err(unavailable)?.unwrap_or(Ok(false));
        }
        match result {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.refuse(&format!("message `{}` is not running", message_id.escape_debug()))),
            Err(reason) => Err(self.refuse(&reason)),
        }
    }

    /// Begins a pause of `author`, or ends the pause.
    async fn set_pause(&self, author: Option<&str>) -> Result<()> {
        let member = &ServiceComponents::of(&self.components)?.member;
        let container = member.listeners.get(self.id)?;
        let settings = container.settings();
        let (Some(store), Some(controls)) = (&member.store, &settings.controls) else {
            if settings.is_send_only {
                return Err(
                    self.refuse("this process only sends, and without a data source it reaches no other")
                );
            }
            container.set_service_pause(author.map(|author| Hold::paused_by(author, settings.clock.now())));
            return Ok(());
        };
        let written = match author {
            Some(author) => {
                let pause = stored_pause(member, &container, &controls.key, author);
                store.put(EntryKind::Pause, &controls.key, &json!(pause).to_string(), None).await
            }
            None => store.remove(EntryKind::Pause, &controls.key).await,
        };
        written.map_err(unavailable)?;
        member.load_pauses().await.map_err(unavailable)?;
        if container.service_pause().is_none() {
            // A pause from before a second listener shared the destination has the key without the id. It holds back no
            // listener, but would keep `queue_demand` at zero.
            if let Some(former_key) = controls.key.strip_suffix(&format!(" listener={}", self.id))
                && member.has_pause(former_key, service_of(container.listener()))
            {
                store.remove(EntryKind::Pause, former_key).await.map_err(unavailable)?;
            }
            // Resuming also ends the wait after `rate_limited`. It fails harmlessly if the listener is stopped in this process.
            _ = container.resume();
        }
        let former = if author.is_some() { ContainerState::Running } else { ContainerState::Paused };
        let confirmed = async {
            while matches!(member.find_other(self.id, |it| it.state == former).await, Ok(Some(_))) {
                sleep(CONFIRMATION_POLL_INTERVAL).await;
            }
        };
        _ = timeout(CONFIRMATION_TIMEOUT, confirmed).await;
        Ok(())
    }

    fn refuse(&self, reason: &str) -> ServiceError {
        ServiceError::Refused(format!("listener `{}`: {reason}", self.id))
    }
}

fn stored_pause(member: &Member, container: &ListenerContainer, key: &str, author: &str) -> StoredPause {
    let settings = container.settings();
    let subscription = settings.subscription.name().map(|name| &**name);
    let consumes_the_same = |other: &&ListenerContainer| {
        other.settings().destination == settings.destination
            && other.settings().subscription == settings.subscription
    };
    let is_only_consumer = member.listeners.all().iter().filter(consumes_the_same).count() == 1;
    let stops_database_queue = is_only_consumer && CatalogProvider::catalog_of(&settings.factory).is_some();
    StoredPause {
        key: key.to_owned(),
        listener: container.listener().id.to_owned(),
        service: service_of(container.listener()).to_owned(),
        author: author.to_owned(),
        since: settings.clock.now(),
        database_queue: stops_database_queue.then(
            || json!({ "destination": settings.destination.to_string(), "subscription": subscription }),
        ),
    }
}
