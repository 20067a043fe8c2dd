//! Starts and stops the application's embedded broker.

#[cfg_attr(not(feature = "openwire"), path = "no_acceptors.rs")]
mod acceptors;
#[cfg(feature = "admin")]
mod admin;
#[cfg(feature = "bridge")]
mod bridges;
mod check;
mod cluster;
#[cfg(feature = "sql")]
mod database;
#[cfg(feature = "discovery")]
mod discovery;
#[cfg(feature = "openwire")]
mod network;
#[cfg(feature = "openwire")]
mod protocols;
#[cfg(feature = "openwire")]
mod reload;

use std::fmt;
use std::future::{pending, ready};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use corriere_broker::{
    Broker, BrokerConfig, DeadLetterStrategy, DestinationLimits, DestinationPolicy, ForwardRule, FullPolicy,
};
use corriere_core::Clock;
use corriere_core::provider::ProviderError;
use corriere_core::virtual_topics::VirtualTopics;
use corriere_journal::{JournalOptions, JournalStore, OpenError};
use corriere_store::fs::Disk;
use corriere_store::{MemoryStore, MessageStore};

use self::acceptors::Acceptors;
pub use self::cluster::{Cluster, MemberError};
use super::Error;
use super::standby::Standby;
use crate::config::{
    ConfigError, ConfigErrors, DeadLetterConfig, Document, EmbeddedBrokerConfig, ForwardConfig,
    FullPolicyConfig, PolicyConfig, VirtualTopicConfig,
};

/// Journal segment lengths are rounded down to a multiple of this size.
const PAGE_BYTES: u64 = 4096;

/// The application's embedded broker and its acceptors. Both are stopped when this value is dropped.
#[derive(Debug)]
pub(super) struct EmbeddedBroker {
    /// The acceptors for remote clients, or `None` if they are not running. They are stopped before the
    /// broker.
    acceptors: Option<Acceptors>,
    #[cfg(feature = "admin")]
    pub(super) admin: Option<admin::Admin>,
    #[cfg(feature = "bridge")]
    pub(super) bridges: bridges::Bridges,
    #[cfg(feature = "discovery")]
    pub(super) discovery: discovery::Discovery,
    pub(super) broker: Broker,
}

impl EmbeddedBroker {
    /// Wraps a broker that does not listen for network connections.
    pub(super) fn new(broker: Broker) -> Self {
        Self {
            acceptors: None,
            #[cfg(feature = "admin")]
            admin: None,
            #[cfg(feature = "bridge")]
            bridges: bridges::Bridges::default(),
            #[cfg(feature = "discovery")]
            discovery: discovery::Discovery::default(),
            broker,
        }
    }

    /// Reports the configuration errors that can be detected before startup.
    pub(super) fn check(
        table: &EmbeddedBrokerConfig,
        cluster: Option<&dyn Cluster>,
        problems: &mut ConfigErrors,
    ) {
        cluster::check(table, cluster, problems);
        check::features(table, problems);
        check::store(table, problems);
        #[cfg(feature = "sql")]
        if let Some(url) = &table.store.url
            && let Err(error) = database::options(table, &url.value, local_journal(table))
        {
            problems.push(ConfigError::Invalid { location: url.location.clone(), reason: error.to_string() });
        }
        if table.standby && table.data_directory.is_none() && table.store.url.is_none() {
            problems.push(ConfigError::Value {
                location: crate::config::Location::in_code("broker.standby"),
                found: "true, but the broker keeps its messages in memory".to_owned(),
                expected:
                    "a store that is shared with the master (`broker.data_directory` or `broker.store.url`)"
                        .to_owned(),
            });
        }
        if let Err(error) = settings(table).validate() {
            let names = table.policies.values().flat_map(|it| [&it.dead_letter_queue, &it.expiry_queue]);
            let mut checked = [&table.scheduler_time_zone]
                .into_iter()
                .chain(&table.dead_letter_queue)
                .chain(names.flatten())
                .chain(table.virtual_topics.values().map(|it| &it.prefix));
            let location = match error.setting {
                "forwards" => table.forwards.get(&error.value).map(|rule| &rule.location),
                "destinations" => table.explicit.get("destinations"),
                _ => checked.find(|setting| setting.value == error.value).map(|setting| &setting.location),
            };
            if let Some(location) = location {
                problems.push(ConfigError::Invalid { location: location.clone(), reason: error.reason });
            }
        }
        #[cfg(feature = "bridge")]
        bridges::Bridges::check(table, problems);
        #[cfg(not(feature = "bridge"))]
        for bridge in table.bridges.values() {
            problems.push(ConfigError::Value {
                location: bridge.location.clone(),
                found: "set".to_owned(),
                expected: "a build with the Cargo feature `bridge`".to_owned(),
            });
        }
        #[cfg(feature = "discovery")]
        discovery::Discovery::check(table, problems);
        Acceptors::check(table, problems);
    }

    pub(super) async fn start(
        table: &EmbeddedBrokerConfig,
        clock: Clock,
        standby: &Standby,
        cluster: Option<&Arc<dyn Cluster>>,
        document: Document,
        listener_ids: Vec<&'static str>,
    ) -> Result<Self, Error> {
        let name = &table.name;
        let (store, description) = open_store(table, standby, cluster).await?;
        let temp_directory = local_journal(table).map(|journal| journal.directory.join("tmp-storage"));
        // The broker needs the users first, because it delivers overdue scheduled messages as soon as it starts.
        let acceptors = Acceptors::prepare(table, document, listener_ids)?;
        let config =
            BrokerConfig { temp_directory, schedule_guard: acceptors.schedule_guard(), ..settings(table) };
        let broker = Broker::start(name, config, store, clock)?;
        match description {
            None => tracing::info!("broker `{name}` started with an in-memory store"),
            Some(description) => {
                let backlogs = broker.destinations().into_iter().filter_map(|queue| {
                    let counts = broker.counts(&queue)?;
                    (counts.pending > 0).then_some(counts.pending)
                });
                let (messages, queues) =
                    backlogs.fold((0, 0), |(sum, queues), count| (sum + count, queues + 1));
                tracing::info!(
                    "broker `{name}` started with {description}; recovered {messages} messages in {queues} queues"
                );
            }
        }
        // Wrap the broker first, so that it is stopped on drop if binding fails.
        let mut embedded = Self::new(broker);
        #[cfg(feature = "bridge")]
        bridges::Bridges::prepare(table).await?;
        embedded.acceptors = Some(acceptors.start(table, &embedded.broker).await?);
        #[cfg(feature = "admin")]
        if let (Some(setting), Some(acceptors)) = (&table.admin, &embedded.acceptors) {
            embedded.admin = Some(
                admin::Admin::start(
                    setting,
                    &embedded.broker,
                    acceptors.network(),
                    acceptors.urls(),
                    cluster.cloned(),
                )
                .await?,
            );
        }
        #[cfg(feature = "bridge")]
        {
            embedded.bridges = bridges::Bridges::start(table)?;
        }
        #[cfg(feature = "discovery")]
        if let Some(acceptors) = &embedded.acceptors {
            embedded.discovery = discovery::Discovery::start(table, acceptors, &embedded.bridges)?;
        }
        Ok(embedded)
    }

    pub(super) fn listen_urls(&self) -> Vec<String> {
        self.acceptors.as_ref().map(Acceptors::urls).unwrap_or_default()
    }

    /// Disconnects remote clients, then stops the broker and flushes its store.
    pub(super) async fn stop(mut self) {
        #[cfg(feature = "admin")]
        if let Some(admin) = self.admin.take() {
            admin.server.stop().await;
        }
        #[cfg(feature = "discovery")]
        std::mem::take(&mut self.discovery).stop().await;
        #[cfg(feature = "bridge")]
        std::mem::take(&mut self.bridges).stop().await;
        if let Some(acceptors) = self.acceptors.take() {
            acceptors.stop().await;
        }
        // Closing the store blocks.
        if let Err(error) = tokio::task::spawn_blocking(move || drop(self)).await {
            tracing::error!(%error, "embedded broker did not stop cleanly");
        }
    }
}

impl Drop for EmbeddedBroker {
    fn drop(&mut self) {
        self.acceptors = None;
        self.broker.stop();
        tracing::info!("broker `{}` stopped", self.broker.name());
    }
}

/// Opens the configured message store and returns it with a description, which is `None` for an
/// in-memory store. A standby broker waits here until the master releases the store.
async fn open_store(
    table: &EmbeddedBrokerConfig,
    standby: &Standby,
    cluster: Option<&Arc<dyn Cluster>>,
) -> Result<(Arc<dyn MessageStore>, Option<String>), Error> {
    if let (Some(settings), Some(cluster), Some(journal)) =
        (&table.replication, cluster, local_journal(table))
    {
        standby.health.set_member(cluster.clone());
        #[cfg(feature = "admin")]
        let follower = admin::Admin::start_follower(table, Arc::clone(cluster)).await?;
        let store = cluster::open(&**cluster, settings, journal, standby).await?;
        #[cfg(feature = "admin")]
        if let Some(follower) = follower {
            follower.stop().await;
        }
        return Ok((store, Some("a replicated store".to_owned())));
    }
    #[cfg(feature = "sql")]
    if let Some(url) = &table.store.url {
        return match database::open(table, &url.value, local_journal(table), standby).await {
            Ok(store) => Ok((Arc::new(store), Some("a SQL store".to_owned()))),
            Err(source) => Err(Error::SqlStore { location: url.location.clone(), source: Box::new(source) }),
        };
    }
    let (Some(data_directory), Some(options)) = (&table.data_directory, local_journal(table)) else {
        if !table.store.explicit.is_empty() {
            tracing::warn!("`broker.store` has no effect without `broker.data_directory`");
        }
        return Ok((Arc::new(MemoryStore), None));
    };
    let description = format!("data directory {}", options.directory.display());
    loop {
        // The master's directory may be in the middle of a swap. Creating it would hide all its messages.
        if standby.entered.is_cancelled() && !options.directory.exists() {
            let reason = format!(
                "{description} has disappeared; restore it, or restart this broker to begin with an empty store"
            );
            tracing::warn!("{reason}");
            while !options.directory.exists() {
                standby.wait(&reason, table.lock_acquire_interval).await;
            }
        }
        let options = options.clone();
        // Journal recovery blocks.
        match tokio::task::spawn_blocking(move || JournalStore::open(Arc::new(Disk), options)).await {
            Ok(Ok(store)) => return Ok((Arc::new(store), Some(description))),
            Ok(Err(locked @ OpenError::Locked { .. })) if table.standby => {
                standby.wait(&locked.to_string(), table.lock_acquire_interval).await;
            }
            Ok(Err(source)) => {
                let location = data_directory.location.clone();
                return Err(Error::Store { location, source: Box::new(source) });
            }
            // The task is never cancelled, so the error must be a panic.
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

/// Returns the options for a journal in `<data directory>/<broker name>`, or `None` if no data directory is
/// configured.
fn local_journal(table: &EmbeddedBrokerConfig) -> Option<JournalOptions> {
    let configured = &table.data_directory.as_ref()?.value;
    // Use an absolute path so that logs and errors show the actual directory.
    let directory = std::path::absolute(configured).unwrap_or_else(|_| configured.clone());
    Some(journal_options(table, &directory.join(&table.name)))
}

/// Returns the options for a journal in `directory`.
pub(crate) fn journal_options(table: &EmbeddedBrokerConfig, directory: &Path) -> JournalOptions {
    let store = &table.store;
    let mut options = JournalOptions::new(directory);
    options.max_file_length = store.max_file_length / PAGE_BYTES * PAGE_BYTES;
    options.sync_on_write = table.sync_on_write;
    options.ack_sync = store.ack_sync;
    options.cleanup_interval = store.cleanup_interval;
    options.scrub_interval = store.scrub_interval;
    options.checkpoint_size = store.checkpoint_size;
    options.store_limit = store.store_limit.or(options.store_limit);
    if store.archive_data_logs {
        options.archive = Some(directory.join(&store.directory_archive));
    }
    options
}

/// Builds the broker configuration from the `[broker]` table.
pub(crate) fn settings(table: &EmbeddedBrokerConfig) -> BrokerConfig {
    BrokerConfig {
        memory_limit: table.memory_limit,
        temp_limit: table.temp_limit,
        send_timeout: table.send_timeout,
        idle_destination_timeout: Some(table.idle_destination_timeout).filter(|it| !it.is_zero()),
        offline_subscription_timeout: table.offline_subscription_timeout.filter(|it| !it.is_zero()),
        prioritized_messages: table.prioritized_messages,
        redelivery: table.redelivery.clone(),
        dead_letter_strategy: dead_letters(table.dead_letter_strategy),
        dead_letter_non_persistent: table.dead_letter_non_persistent,
        dead_letter_queue: table.dead_letter_queue.clone().map(|name| name.value),
        dead_letter_expiration: table.dead_letter_expiration,
        duplicate_id_cache_size: table.duplicate_id_cache_size,
        duplicate_id_window: table.duplicate_id_window,
        scheduler_time_zone: table.scheduler_time_zone.value.clone(),
        policies: table.policies.values().map(policy).collect(),
        destinations: table.destinations.clone(),
        auto_create: table.auto_create,
        forwards: table.forwards.iter().map(|(name, rule)| forward_rule(name, rule)).collect(),
        virtual_topics: table.virtual_topics.values().map(virtual_topics).collect(),
        ..BrokerConfig::default()
    }
}

fn forward_rule(name: &str, table: &ForwardConfig) -> ForwardRule {
    ForwardRule {
        name: name.to_owned(),
        from: table.pattern.value.clone(),
        to: table.to.clone(),
        selector: table.selector.clone(),
        is_forward_only: table.forward_only,
    }
}

fn virtual_topics(table: &VirtualTopicConfig) -> VirtualTopics {
    VirtualTopics {
        topics: table.topic.clone(),
        prefix: table.prefix.value.clone(),
        is_selector_aware: table.selector_aware,
    }
}

fn policy(table: &PolicyConfig) -> DestinationPolicy {
    DestinationPolicy {
        pattern: table.pattern.value.clone(),
        redelivery: table.redelivery.clone(),
        prefetch: table.prefetch,
        dead_letter_strategy: table.dead_letter_strategy.map(dead_letters),
        dead_letter_non_persistent: table.dead_letter_non_persistent,
        dead_letter_queue: table.dead_letter_queue.clone().map(|name| name.value),
        dead_letter_expiration: table.dead_letter_expiration,
        expiry_queue: table.expiry_queue.clone().map(|name| name.value),
        last_value_key: table.last_value_key.clone(),
        share_duplicate_ids: table.share_duplicate_ids,
        limits: DestinationLimits {
            memory_limit: table.memory_limit,
            max_messages: table.max_messages.map(u64::from),
            full_policy: match table.full_policy {
                FullPolicyConfig::Block => FullPolicy::Block,
                FullPolicyConfig::Fail => FullPolicy::Fail,
                FullPolicyConfig::DropOldest => FullPolicy::DropOldest,
            },
            retained_messages: table.retained_messages,
            pending_limit: table.pending_limit.map(u64::from),
            disconnect_slow_subscribers: table.disconnect_slow_subscribers,
        },
    }
}

fn dead_letters(kind: DeadLetterConfig) -> DeadLetterStrategy {
    match kind {
        DeadLetterConfig::Individual => DeadLetterStrategy::Individual,
        DeadLetterConfig::Shared => DeadLetterStrategy::Shared,
        DeadLetterConfig::Discard => DeadLetterStrategy::Discard,
    }
}

/// Detects a fatal error in the embedded broker, including an error during shutdown.
pub(super) struct FailureWatch {
    future: Pin<Box<dyn Future<Output = ProviderError> + Send>>,
    error: Option<ProviderError>,
}

impl FailureWatch {
    pub(super) fn new(embedded: Option<&EmbeddedBroker>) -> Self {
        let future: Pin<Box<dyn Future<Output = ProviderError> + Send>> = match embedded {
            Some(embedded) => {
                let broker = embedded.broker.clone();
                Box::pin(async move { broker.failed().await })
            }
            None => Box::pin(pending()),
        };
        Self { future, error: None }
    }

    /// Waits until the broker fails. Cancel safe.
    pub(super) async fn wait(&mut self) {
        self.error = Some((&mut self.future).await);
    }

    /// Returns an error if the broker has already failed. Does not wait for a failure.
    pub(super) async fn into_result(mut self) -> Result<(), Error> {
        if self.error.is_none() {
            tokio::select! {
                biased;
                () = self.wait() => {}
                () = ready(()) => {}
            }
        }
        self.error.map_or(Ok(()), |error| Err(Error::BrokerFailed(error)))
    }
}

impl fmt::Debug for FailureWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FailureWatch").field("error", &self.error).finish_non_exhaustive()
    }
}
