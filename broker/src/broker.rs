//! The public handle to a running broker.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_broker_store::{
    Backup, BackupError, LifetimeStats, MessageStore, StoreError, SubscriptionName,
};
use corriere_core::internal::QueueErrorInternals;
use corriere_core::nearest::nearest;
use corriere_core::provider::{
    ConnectOptions, DeliverySink, EmbeddedBacklog, EmbeddedBacklogs, EmbeddedQueue,
    EmbeddedSchedule, Provider, ProviderConnection, ProviderError, ProviderScheme,
    SHARED_CLIENT_ID, SubscriptionKind,
};
use corriere_core::{Clock, Destination, DestinationKind, Message, RedeliveryPolicy, Xid};
use easy_ext::ext;
use tokio::runtime::Handle;

use crate::admin::embedded_queue::EmbeddedQueueAdmin;
use crate::admin::embedded_schedule::EmbeddedScheduleAdmin;
use crate::admin::{QueueAdmin, QueueCursor, QueueError, job_senders, retained};
use crate::config::BrokerConfig;
use crate::machine::{AdminRequest, ConnectionKey};
use crate::runtime::{BrokerRuntime, registry};
use crate::status::problem::Problem;
use crate::status::stats::DestinationStats;
use crate::status::subscriptions::DurableSubscription;
use crate::status::traffic::{FilterStatus, MessageCounter, RetainedStatus, Sender};
use crate::status::{
    BranchStatus, BrokerStatus, ConnectionStatus, ConsumerStatus, DestinationStatus, Resolution,
};
use crate::validation::InvalidSetting;
use crate::vm::VmConnection;

/// The number of destinations that [`Broker::status`] describes each time it holds the broker lock.
const DESTINATIONS_PER_QUERY: usize = 256;

/// A handle to a running broker, which is reachable in this process at `vm://<name>`.
///
/// Clones refer to the same broker. The broker stops when [`Broker::stop`] is called, or when all
/// handles and connections have been dropped.
#[derive(Clone, Debug)]
pub struct Broker(Arc<BrokerRuntime>);

impl Broker {
    /// Returns the sorted names of all brokers running in this process.
    #[must_use]
    pub fn running() -> Vec<String> {
        registry::names()
    }

    /// Returns the broker's name, as used in `vm:` URLs.
    #[must_use]
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// Forcibly closes the connection with the given [`number`](ConnectionStatus::number). Returns
    /// `false` if no such connection is open.
    ///
    /// As after a network failure, the broker rolls back the connection's transactions and
    /// redelivers the messages that the client has not acknowledged.
    ///
    /// # Errors
    /// Fails if the broker or its store stops.
    pub async fn close_connection(&self, number: u64) -> Result<bool, ProviderError> {
        Ok(self
            .0
            .run_admin_request(AdminRequest::CloseConnection(ConnectionKey(number)))
            .await?
            .done
            > 0)
    }

    /// Returns a destination's statistics since the broker started, or `None` if the destination
    /// does not exist.
    ///
    /// For a wildcard or composite queue, the result is the sum over the matching queues.
    #[must_use]
    pub fn counts(&self, destination: &Destination) -> Option<DestinationStats> {
        self.0.query(|machine| machine.stats(destination))
    }

    /// Returns the number of messages in `destination` whose redelivery delay has not yet elapsed.
    #[must_use]
    pub fn delayed(&self, destination: &Destination) -> u64 {
        let now = self.0.now();
        self.0
            .query(|machine| machine.delayed(destination, now.steady))
    }

    /// Returns all destinations, queues first, sorted by name.
    #[must_use]
    pub fn destinations(&self) -> Vec<Destination> {
        let mut all = self.0.query(crate::machine::Machine::unsorted_destinations);
        all.sort();
        all
    }

    /// Returns the total size of the messages in memory, in bytes.
    #[must_use]
    pub fn memory_used(&self) -> u64 {
        self.0.query(crate::machine::Machine::memory_used)
    }

    /// Returns a queue's lifetime statistics, or `None` if the queue does not exist.
    ///
    /// The statistics cover all persistent messages since the store was created.
    #[must_use]
    pub fn totals(&self, destination: &Destination) -> Option<LifetimeStats> {
        self.0.query(|machine| machine.lifetime_stats(destination))
    }

    /// Returns a cursor over a queue's pending messages.
    ///
    /// Browsing does not consume messages or change their delivery counts. If the broker has paged
    /// a message's body out of memory, the cursor loads the body from the store.
    #[must_use]
    pub fn browse(&self, queue: &Destination) -> QueueCursor {
        QueueCursor::new(Arc::clone(&self.0), queue.clone().into())
    }

    /// Returns an admin handle for the queue with the given physical name.
    ///
    /// # Errors
    /// Returns [`QueueError::NotFound`] if the queue does not exist. The error suggests the most
    /// similar existing queue name.
    pub fn queue(&self, name: &str) -> Result<QueueAdmin, QueueError> {
        let candidates = [
            Destination::queue(name),
            Destination::temporary(DestinationKind::Queue, name),
        ];
        let exists = |queue: &Destination| queue.is_physical() && self.counts(queue).is_some();
        if let Some(found) = candidates.into_iter().flatten().find(exists) {
            return Ok(QueueAdmin::new(
                Arc::clone(&self.0),
                found.clone().into(),
                found,
            ));
        }

        let all = self.destinations();
        let names = all
            .iter()
            .filter(|other| !other.is_topic())
            .map(Destination::name);
        Err(QueueError::not_found(
            self.name().to_owned(),
            name.to_owned(),
            nearest(name, names).map(str::to_owned),
        ))
    }

    /// Returns an admin handle for the messages of a durable subscription.
    ///
    /// # Errors
    /// Returns [`ProviderError::UnknownSubscription`] if the subscription does not exist.
    pub fn subscription(&self, client_id: &str, name: &str) -> Result<QueueAdmin, ProviderError> {
        let name = SubscriptionName {
            client_id: client_id.into(),
            name: name.into(),
        };
        let (recipient, topic) = self.0.query(|machine| machine.find_subscription(&name))?;
        Ok(QueueAdmin::new(Arc::clone(&self.0), recipient, topic))
    }

    /// Returns each destination that has scheduled messages, together with the number of these
    /// messages.
    ///
    /// The list is sorted by the kind and the name of the destination.
    #[must_use]
    pub fn schedules(&self) -> Vec<(Destination, u64)> {
        self.0.query(crate::machine::Machine::schedules)
    }

    /// Returns an admin handle for the messages that are scheduled for `destination`, which need
    /// not exist.
    ///
    /// Browsed messages carry the properties `scheduledJobId`, `scheduledNextTime` and
    /// `scheduledDeliveries`. Purging a message cancels it, and importing a browsed message
    /// schedules it again. Scheduled messages cannot be moved, copied or retried.
    ///
    /// # Errors
    /// Fails if the destination name is reserved, or too long for scheduled delivery.
    pub fn scheduled(&self, destination: &Destination) -> Result<QueueAdmin, ProviderError> {
        QueueAdmin::scheduled(Arc::clone(&self.0), destination.clone())
    }

    /// Deletes a durable subscription and its messages. The deletion is durable when this method
    /// returns.
    ///
    /// # Errors
    /// Fails if the subscription does not exist, or has a consumer or unacknowledged messages. Also
    /// fails if the broker or its store stops.
    pub async fn delete_subscription(
        &self,
        client_id: &str,
        name: &str,
    ) -> Result<(), ProviderError> {
        let name = SubscriptionName {
            client_id: client_id.into(),
            name: name.into(),
        };
        self.0
            .run_admin_request(AdminRequest::DeleteSubscription(name))
            .await
            .map(drop)
    }

    /// Creates a queue or topic if it does not exist.
    ///
    /// If the destination remains unused, it is removed when the broker restarts or when
    /// [`BrokerConfig::idle_destination_timeout`] elapses. The consumer queue of a virtual topic is
    /// an exception: it remains until you delete it.
    ///
    /// # Errors
    /// Fails if the destination is temporary, a wildcard or a composite, or if the broker has
    /// stopped.
    pub async fn create_destination(&self, destination: &Destination) -> Result<(), ProviderError> {
        self.0
            .run_admin_request(AdminRequest::CreateDestination(destination.clone()))
            .await
            .map(drop)
    }

    /// Deletes a queue or topic, including its messages, statistics and durable subscriptions. Does
    /// nothing if the destination does not exist.
    ///
    /// The deletion is durable when this method returns. Dropping the future after its first poll
    /// does not cancel the deletion. Sending to or consuming from a deleted destination recreates
    /// it.
    ///
    /// # Errors
    /// Returns [`ProviderError::InvalidDestination`] if the destination is temporary, or is in use
    /// by a consumer, a transaction or a pending send. Also fails if the broker or its store stops.
    pub async fn delete_destination(&self, destination: &Destination) -> Result<(), ProviderError> {
        self.0.delete_destination(destination.clone()).await
    }

    /// Returns a future that resolves if the broker fails, for example because it cannot write to
    /// its store.
    ///
    /// If the broker stops normally, the future never resolves. The future does not keep the broker
    /// alive.
    pub fn failed(&self) -> impl Future<Output = ProviderError> + Send + 'static {
        let mut failure = self.0.failure();
        async move {
            let failed = match failure.wait_for(Option::is_some).await {
                Ok(failure) => failure.clone(),
                Err(_) => None,
            };
            match failed {
                Some(error) => error,
                None => std::future::pending().await,
            }
        }
    }

    /// Drops all connections, releases the broker's name and closes the store. May block briefly.
    ///
    /// When this method returns, all completed operations are durable. Later commands fail with
    /// [`ProviderError::Stopped`].
    ///
    /// If called from a delivery callback, this method returns immediately and the store closes in
    /// the background.
    pub fn stop(&self) {
        self.0.stop();
    }
}

/// The methods of [`Broker`] that only Corriere's own crates call.
#[ext(BrokerInternals)]
pub impl Broker
where
    Self: Sized,
{
    /// Recovers the contents of `store` and starts a broker. Spawns the broker's timer task on the
    /// current tokio runtime.
    ///
    /// # Errors
    /// Fails if another broker in this process has the same name, two destination policies have the
    /// same pattern, a setting is invalid, there is no tokio runtime, or the store cannot be
    /// opened.
    fn start(
        name: &str,
        config: BrokerConfig,
        store: Arc<dyn MessageStore>,
        clock: Clock,
    ) -> Result<Self, StartError> {
        let handle = Handle::try_current().map_err(|_| StartError::NoRuntime {
            name: name.to_owned(),
        })?;
        check_policies(name, &config)?;
        config.validate().map_err(|error| StartError::Setting {
            name: name.to_owned(),
            error,
        })?;
        let name_in_use = || StartError::NameInUse {
            name: name.to_owned(),
        };
        if registry::find(name).is_ok() {
            return Err(name_in_use());
        }

        let runtime =
            BrokerRuntime::new(name, config, store, clock).map_err(|error| StartError::Store {
                name: name.to_owned(),
                error,
            })?;
        registry::register(&runtime)
            .then_some(())
            .ok_or_else(name_in_use)?;
        handle.spawn(BrokerRuntime::run_timer(Arc::downgrade(&runtime)));
        Ok(Self(runtime))
    }

    /// Returns the state of the broker and its destinations. The cost does not depend on the number
    /// of pending messages.
    ///
    /// Clients keep running during the call, so two destinations may be described at slightly
    /// different times.
    fn status(&self) -> BrokerStatus {
        let (mut status, holds) = self.0.query(|machine| (machine.summary(), machine.holds()));
        (status.store, status.temp_storage) = (self.0.store_usage(), self.0.temp_usage());
        status.scrub = self.0.scrub_status();
        let mut probes = Vec::new();
        let mut destinations = self.destinations();
        destinations.extend(crate::machine::mailbox_topic());
        destinations.sort();
        for chunk in destinations.chunks(DESTINATIONS_PER_QUERY) {
            let now = self.0.now();
            self.0.query(|machine| {
                let describe = |destination| machine.destination_status(destination, &holds, now);
                status
                    .destinations
                    .extend(chunk.iter().filter_map(describe));
                probes.extend(
                    chunk
                        .iter()
                        .flat_map(|destination| machine.age_probes(destination)),
                );
            });
        }
        self.0.probe_ages(probes);
        status
    }

    /// Returns the state of one destination, or `None` if it does not exist.
    fn destination_status(&self, destination: &Destination) -> Option<DestinationStatus> {
        let now = self.0.now();
        self.0
            .probe_ages(self.0.query(|machine| machine.age_probes(destination)));
        self.0
            .query(|machine| machine.destination_status(destination, &machine.holds(), now))
    }

    /// Returns the matching topics that retain a message with the property `ActiveMQ.Retain`.
    fn retaining_topics(&self, topics: &Destination) -> Vec<Destination> {
        self.0.query(|machine| machine.retaining_topics(topics))
    }

    /// Returns the message that `topic` retains, if any.
    ///
    /// # Errors
    /// Fails if the store cannot read the message.
    async fn load_retained(&self, topic: &Destination) -> Result<Option<Arc<Message>>, StoreError> {
        retained::load(&self.0, topic).await
    }

    /// Makes each topic retain its message without publishing it, unless the topic retains one
    /// already. Returns how many messages were handled before memory or the store was full.
    ///
    /// # Errors
    /// Fails if a topic is a wildcard or internal, or if a message's user has reached the limit for
    /// retained messages.
    async fn import_retained(
        &self,
        messages: Vec<(Destination, Message)>,
    ) -> Result<usize, ProviderError> {
        Ok(self
            .0
            .run_admin_request(AdminRequest::ImportRetained(messages))
            .await?
            .done as usize)
    }

    /// Returns up to `limit` messages with the property `ActiveMQ.Retain` whose topics' names start
    /// with `prefix`.
    fn retained_messages(&self, prefix: &str, limit: usize) -> Vec<RetainedStatus> {
        self.0
            .query(|machine| machine.retained_messages(prefix, limit))
    }

    /// Returns up to `limit` filters of the mailboxes whose client ids contain `client`.
    fn mailbox_filters(&self, client: &str, limit: usize) -> Vec<FilterStatus> {
        self.0
            .query(|machine| machine.mailbox_filters(client, limit))
    }

    /// Returns who has recently sent to the destination `only`, or to any destination.
    fn senders(&self, only: Option<&Destination>) -> Vec<(Sender, MessageCounter)> {
        self.0.query(|machine| machine.senders(only))
    }

    /// Returns the open connections, oldest first.
    fn connections(&self) -> Vec<ConnectionStatus> {
        self.0.query(crate::machine::Machine::connections)
    }

    /// Returns the open consumers, ordered by connection.
    fn consumers(&self) -> Vec<ConsumerStatus> {
        self.0.query(crate::machine::Machine::consumers)
    }

    /// Begins a consistent backup of the store, for the admin API. This method blocks.
    ///
    /// # Errors
    /// Fails if the store has failed, or is not a journal.
    fn backup(&self) -> Result<Box<dyn Backup>, BackupError> {
        self.0.backup()
    }

    /// Returns the prepared XA branches, oldest first, followed by the branches that an operator
    /// has completed.
    fn in_doubt_branches(&self) -> Vec<BranchStatus> {
        self.0.query(crate::machine::Machine::in_doubt_branches)
    }

    /// Commits or rolls back a prepared XA branch heuristically, without its transaction manager,
    /// or forgets an earlier heuristic outcome. If the manager decides differently, the
    /// transaction's resources become inconsistent.
    ///
    /// The outcome is durable when this method returns. Dropping the future after its first poll
    /// does not cancel the request.
    ///
    /// # Errors
    /// Returns [`ProviderError::Xa`] if the branch is not in the state that `resolution` requires.
    /// Also fails if the broker or its store stops.
    async fn resolve_branch(&self, xid: &Xid, resolution: Resolution) -> Result<(), ProviderError> {
        self.0
            .run_admin_request(AdminRequest::ResolveBranch(xid.clone(), resolution))
            .await
            .map(drop)
    }

    /// Returns the number of write batches that the store has not yet completed. If the result is
    /// zero, every persistent change reflected in the broker's statistics has been written and
    /// would survive a process crash.
    fn pending_writes(&self) -> usize {
        self.0.query(crate::machine::Machine::pending_writes)
    }

    /// Returns all durable subscriptions, sorted by client id and name.
    fn durable_subscriptions(&self) -> Vec<DurableSubscription> {
        self.0.query(crate::machine::Machine::durable_subscriptions)
    }

    /// Gives a durable subscription another client id or name. The subscription keeps its messages,
    /// their order and their delivery counts. The change is atomic, is durable when this method
    /// returns, and takes the same time for any backlog.
    ///
    /// # Errors
    /// Fails if the subscription does not exist or has a consumer, if `to` exists, or if only one
    /// of the two names is that of a shared subscription. Also fails if the store is full or the
    /// broker stops.
    async fn rename_subscription(
        &self,
        from: SubscriptionName,
        to: SubscriptionName,
    ) -> Result<(), ProviderError> {
        self.0
            .run_admin_request(AdminRequest::RenameSubscription(from, to))
            .await
            .map(drop)
    }

    /// Resumes the suspended schedules that [`BrokerConfig::schedule_guard`] now permits. Call this
    /// method after users or permissions have changed. Overdue messages are delivered as after a
    /// restart.
    fn resume_schedules(&self) {
        self.0.post(crate::machine::Input::ResumeSchedules);
    }

    /// Starts delivering the scheduled messages that are due for `destination`, without waiting for
    /// the timer task. Returns `true` while a delivery is waiting for the store. Tests poll this
    /// after advancing a manual clock.
    fn fire_scheduled(&self, destination: &Destination) -> bool {
        self.0.post(crate::machine::Input::Tick);
        self.0.query(|machine| machine.is_firing(destination))
    }

    /// Stores an existing queue, so that it survives a restart even if it has never held a message.
    ///
    /// # Errors
    /// Fails if the queue does not exist or is temporary, or if the store is full.
    async fn keep_queue(&self, queue: &Destination) -> Result<(), ProviderError> {
        self.0
            .run_admin_request(AdminRequest::KeepQueue(queue.clone()))
            .await
            .map(drop)
    }

    /// Creates the missing queues and topics that `destination` names, on behalf of a user of the
    /// admin API.
    ///
    /// # Errors
    /// Returns [`ProviderError::QuotaExceeded`] if `account` cannot pay for all of them.
    async fn create_charged(
        &self,
        destination: &Destination,
        account: corriere_core::quota::Account,
    ) -> Result<(), ProviderError> {
        self.0
            .run_admin_request(AdminRequest::CreateCharged(destination.clone(), account))
            .await
            .map(drop)
    }

    /// Says why the store or the memory is full, and names the largest backlogs. Returns `None`
    /// while both accept messages.
    fn describe_lack_of_space(&self) -> Option<String> {
        self.0.query(|machine| {
            let store = machine.describe_full_store();
            store.or_else(|| machine.describe_full_memory())
        })
    }

    /// Returns what is wrong with the broker as a whole.
    fn problems(&self) -> Vec<Problem> {
        let failure = self.0.failure().borrow().clone();
        Problem::list(
            failure,
            self.describe_lack_of_space(),
            self.0.scrub_status(),
        )
    }
}

#[async_trait]
impl Provider for Broker {
    fn clock(&self) -> Clock {
        self.0.clock()
    }

    fn check_send(&self, message: &Message) -> Result<(), ProviderError> {
        let now = self.0.clock().now();
        self.0
            .query(|machine| machine.check_later_send(message, now))
    }

    fn backlog(&self, destination: &Destination, subscription: Option<&str>) -> Option<u64> {
        if destination.is_topic() {
            let (name, mut all) = (subscription?, self.durable_subscriptions().into_iter());
            return all
                .find(|it| *it.name == *name && it.topic == *destination)
                .map(|it| it.counts.pending);
        }
        let pending = |queue: Destination| self.counts(&queue).unwrap_or_default().pending;
        (!destination.is_wildcard()).then(|| destination.members().map(pending).sum())
    }

    fn embedded_queue(
        &self,
        destination: &Destination,
        subscription: &SubscriptionKind,
        client_id: Option<&str>,
    ) -> Option<Arc<dyn EmbeddedQueue>> {
        let queue = match subscription {
            SubscriptionKind::Durable(name) => self.subscription(client_id?, name).ok()?,
            SubscriptionKind::SharedDurable(name) => {
                self.subscription(SHARED_CLIENT_ID, name).ok()?
            }
            _ if destination.is_topic() || !destination.is_physical() => return None,
            _ => QueueAdmin::new(
                Arc::clone(&self.0),
                destination.clone().into(),
                destination.clone(),
            ),
        };
        Some(Arc::new(EmbeddedQueueAdmin(queue)))
    }

    fn embedded_schedule(&self, destination: &Destination) -> Option<Arc<dyn EmbeddedSchedule>> {
        let jobs = QueueAdmin::scheduled(Arc::clone(&self.0), destination.clone()).ok()?;
        Some(Arc::new(EmbeddedScheduleAdmin(jobs)))
    }

    fn embedded_backlogs(&self) -> Option<EmbeddedBacklogs> {
        let mut found = self.0.query(crate::machine::Machine::unsorted_backlogs);
        // Sort after releasing the broker lock.
        found
            .backlogs
            .sort_by(|a, b| backlog_key(a).cmp(&backlog_key(b)));
        found.backlogs.dedup_by(|later, first| {
            let is_same = backlog_key(later) == backlog_key(first);
            if is_same {
                first.pending += later.pending;
                first.scheduled += later.scheduled;
                first.has_consumer |= later.has_consumer;
                first.is_dead_letter_queue |= later.is_dead_letter_queue;
                first.is_recovered |= later.is_recovered;
            }
            is_same
        });
        Some(found)
    }

    fn has_receiver(&self, destination: &Destination) -> Option<bool> {
        Some(self.0.query(|machine| machine.has_receiver(destination)))
    }

    fn dead_letter_queues(&self, source: &Destination) -> Vec<Destination> {
        self.0.query(|machine| machine.dead_letter_queues(source))
    }

    fn redelivery_policy(&self, destination: &Destination) -> Option<RedeliveryPolicy> {
        Some(
            self.0
                .query(|machine| machine.default_redelivery(destination)),
        )
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        job_senders::charge_once(&self.0, &options);
        // No users can be configured yet, so any credentials are accepted, as in ActiveMQ.
        let is_local = options.peer.is_none();
        let key = self.0.connect(options, sink)?;
        Ok(Arc::new(VmConnection::new(
            Arc::clone(&self.0),
            key,
            is_local,
        )))
    }
}

fn backlog_key(backlog: &EmbeddedBacklog) -> (&Destination, Option<&Arc<str>>, Option<&str>) {
    let name = backlog.subscription.name();
    (&backlog.destination, name, backlog.client_id.as_deref())
}

inventory::submit! {
    ProviderScheme { scheme: "vm", open }
}

/// Looks up the in-process broker that a `vm:` URL names.
fn open(address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    Ok(Arc::new(Broker(registry::find(
        address.trim_start_matches("//").trim_end_matches('/'),
    )?)))
}

/// Returns an error if two destination policies have the same pattern, because their precedence
/// would be ambiguous.
fn check_policies(broker: &str, config: &BrokerConfig) -> Result<(), StartError> {
    for (index, policy) in config.policies.iter().enumerate() {
        if config
            .policies
            .iter()
            .take(index)
            .any(|other| other.pattern == policy.pattern)
        {
            return Err(StartError::DuplicatePattern {
                name: broker.to_owned(),
                pattern: policy.pattern.to_string(),
            });
        }
    }
    Ok(())
}

/// The reason that a broker could not start.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartError {
    /// Another broker in this process has the same name.
    #[error("a broker named `{name}` is already running in this process")]
    NameInUse {
        /// The broker name.
        name: String,
    },
    /// Two destination policies have the same pattern.
    #[error("broker `{name}` has more than one policy for pattern `{pattern}`")]
    DuplicatePattern {
        /// The name of the broker that failed to start.
        name: String,
        /// The duplicated pattern.
        pattern: String,
    },
    /// A setting is invalid.
    #[error("broker `{name}` is misconfigured: {error}")]
    Setting {
        /// The broker name.
        name: String,
        /// The setting and the reason why it is invalid.
        error: InvalidSetting,
    },
    /// The message store could not be opened.
    #[error("broker `{name}` cannot open its message store: {error}")]
    Store {
        /// The broker name.
        name: String,
        /// The store's error.
        error: StoreError,
    },
    /// The broker was started outside a tokio runtime.
    #[error("broker `{name}` must be started inside a tokio runtime")]
    NoRuntime {
        /// The broker name.
        name: String,
    },
}
