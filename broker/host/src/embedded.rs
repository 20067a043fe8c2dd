//! Starts and stops the application's embedded broker.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_journal::{JournalStore, OpenError};
use corriere_broker_store::fs::Disk;
use corriere_broker_store::{MemoryStore, MessageStore};
use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_config::{ConfigError, ConfigErrors};
use corriere_container::application::{Application, Error};
use corriere_container::extension::{RunningExtension, Startup};
use corriere_container::internal::HealthInternals;
use futures_util::future::BoxFuture;

use crate::acceptors::Acceptors;
#[cfg(feature = "admin")]
use crate::admin;
#[cfg(feature = "bridge")]
use crate::bridges;
use crate::cluster::{self, Cluster, MemberHealth};
use crate::config::EmbeddedBrokerConfig;
#[cfg(feature = "sql")]
use crate::database;
#[cfg(feature = "discovery")]
use crate::discovery;
use crate::health::BrokerHealth;
use crate::settings::{broker_settings, local_journal};
use crate::standby::Standby;
use crate::{BrokerError, check, default_store};

/// The application's embedded broker and its acceptors. Both are stopped when this value is
/// dropped.
#[derive(Debug)]
pub(crate) struct EmbeddedBroker {
    /// The acceptors for remote clients, or `None` if they are not running. They are stopped before
    /// the broker.
    acceptors: Option<Acceptors>,
    #[cfg(feature = "admin")]
    pub(crate) admin: Option<admin::Admin>,
    #[cfg(feature = "bridge")]
    pub(crate) bridges: bridges::Bridges,
    #[cfg(feature = "discovery")]
    pub(crate) discovery: discovery::Discovery,
    pub(crate) broker: Broker,
}

impl EmbeddedBroker {
    /// Wraps a broker that does not listen for network connections.
    fn new(broker: Broker) -> Self {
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
    pub(crate) fn check(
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
            problems.push(ConfigError::invalid(
                url.location.clone(),
                error.to_string(),
            ));
        }

        if table.standby && !table.has_store() {
            problems.push(ConfigError::value(
                corriere_config::Location::in_code("broker.standby"),
                "true, but the configuration names no store".to_owned(),
                "a store that is shared with the master (`broker.data_directory` or `broker.store.url`)"
                    .to_owned(),
            ));
        }

        if let Err(error) = broker_settings(table).validate() {
            let names = table
                .policies
                .values()
                .flat_map(|it| [&it.dead_letter_queue, &it.expiry_queue]);
            let mut checked = [&table.scheduler_time_zone]
                .into_iter()
                .chain(&table.dead_letter_queue)
                .chain(names.flatten())
                .chain(table.virtual_topics.values().map(|it| &it.prefix));
            let location = match error.setting {
                "forwards" => table.forwards.get(&error.value).map(|rule| &rule.location),
                "destinations" => table.explicit.get("destinations"),
                _ => checked
                    .find(|setting| setting.value == error.value)
                    .map(|setting| &setting.location),
            };
            if let Some(location) = location {
                problems.push(ConfigError::invalid(location.clone(), error.reason));
            }
        }

        #[cfg(feature = "bridge")]
        bridges::Bridges::check(table, problems);
        #[cfg(feature = "discovery")]
        discovery::Discovery::check(table, problems);
        Acceptors::check(table, problems);
    }

    pub(crate) async fn start(
        table: &EmbeddedBrokerConfig,
        startup: &Startup<'_>,
    ) -> Result<Self, Error> {
        let name = &table.name;
        let cluster = startup.arguments.get::<Arc<dyn Cluster>>();
        let standby = &Standby {
            health: startup.health.clone(),
            entered: startup.standby.clone(),
        };
        let (store, description) = open_store(
            table,
            standby,
            cluster,
            #[cfg(feature = "sql")]
            startup.configuration,
        )
        .await?;
        let directory = local_journal(table).map(|journal| journal.directory);
        if table.has_default_store
            && let Some(directory) = &directory
        {
            default_store::hide_from_git(directory);
        }
        let temp_directory = directory.map(|directory| directory.join("tmp-storage"));

        // The broker needs the users first, because it delivers overdue scheduled messages as soon
        // as it starts.
        let acceptors = Acceptors::prepare(
            table,
            startup.document.clone(),
            startup.listener_ids.to_vec(),
        )?;
        let config = BrokerConfig {
            temp_directory,
            schedule_guard: acceptors.schedule_guard(),
            ..broker_settings(table)
        };
        let broker = Broker::start(name, config, store, startup.clock.clone())
            .map_err(BrokerError::Start)?;
        match description {
            None => tracing::info!("broker `{name}` started without a store"),
            Some(description) => {
                let backlogs = broker.destinations().into_iter().filter_map(|queue| {
                    let counts = broker.counts(&queue)?;
                    (counts.pending > 0).then_some(counts.pending)
                });
                let (messages, queues) =
                    backlogs.fold((0, 0), |(sum, queues), count| (sum + count, queues + 1));
                let plural = |count| if count == 1 { "" } else { "s" };
                tracing::info!(
                    "broker `{name}` started with {description}; recovered {messages} message{} in {queues} queue{}",
                    plural(messages),
                    plural(queues)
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

    pub(crate) fn listen_urls(&self) -> Vec<String> {
        self.acceptors.as_ref().map_or_default(Acceptors::urls)
    }
}

#[async_trait]
impl RunningExtension for EmbeddedBroker {
    fn application_started(&self, application: &Application) {
        let health = Arc::new(BrokerHealth {
            broker: self.broker.clone(),
            #[cfg(feature = "bridge")]
            bridges: self.bridges.statuses(),
            #[cfg(feature = "discovery")]
            discovered_bridges: Arc::clone(&self.discovery.bridges),
            #[cfg(feature = "metrics")]
            metrics: parking_lot::Mutex::default(),
        });
        #[cfg(feature = "admin")]
        if let Some(admin) = &self.admin {
            admin.attach(application, Arc::clone(&health));
        }
        application.health().add_indicator(health);
    }

    fn failure(&self) -> BoxFuture<'static, Error> {
        let broker = self.broker.clone();
        Box::pin(async move { BrokerError::Failed(broker.failed().await).into() })
    }

    /// Disconnects remote clients, then stops the broker and flushes its store.
    async fn stop(mut self: Box<Self>) {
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
    #[cfg(feature = "sql")] configuration: &corriere_config::Configuration,
) -> Result<(Arc<dyn MessageStore>, Option<String>), Error> {
    if let (Some(settings), Some(cluster), Some(journal)) =
        (&table.replication, cluster, local_journal(table))
    {
        standby
            .health
            .add_indicator(Arc::new(MemberHealth(Arc::clone(cluster))));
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
        return match database::open(
            table,
            &url.value,
            local_journal(table),
            standby,
            configuration,
        )
        .await
        {
            Ok(store) => Ok((Arc::new(store), Some("a SQL store".to_owned()))),
            Err(source) => Err(BrokerError::SqlStore {
                location: url.location.clone(),
                source: Box::new(source),
            }
            .into()),
        };
    }

    let (Some(data_directory), Some(options)) = (&table.data_directory, local_journal(table))
    else {
        if !table.store.explicit.is_empty() {
            tracing::warn!("`broker.store` has no effect on a broker without a store");
        }
        return Ok((Arc::new(MemoryStore), None));
    };

    let description = format!("data directory {}", options.directory.display());
    loop {
        // The master's directory may be in the middle of a swap. Creating it would hide all its
        // messages.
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
        match tokio::task::spawn_blocking(move || JournalStore::open(Arc::new(Disk), options)).await
        {
            Ok(Ok(store)) => return Ok((Arc::new(store), Some(description))),
            Ok(Err(locked @ OpenError::Locked { .. })) if table.standby => {
                standby
                    .wait(&locked.to_string(), table.lock_acquire_interval)
                    .await;
            }
            Ok(Err(source @ (OpenError::Locked { .. } | OpenError::Io { .. })))
                if table.has_default_store =>
            {
                return Err(BrokerError::DefaultStore(Box::new(source)).into());
            }
            Ok(Err(source)) => {
                let location = data_directory.location.clone();
                return Err(BrokerError::Store {
                    location,
                    source: Box::new(source),
                }
                .into());
            }
            // The task is never cancelled, so the error must be a panic.
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}
