//! The interface through which the `corriere` program supplies a replicated message store.

mod member;

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_broker_journal::JournalOptions;
use corriere_broker_journal::replica::REPLICATION_DIRECTORY;
use corriere_broker_store::MessageStore;
use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{ConfigError, ConfigErrors, Setting};
use corriere_container::application::Error;
use corriere_container::internal::HealthInternals;

pub(crate) use self::member::MemberHealth;
pub use self::member::MemberState;
use crate::BrokerError;
use crate::config::{EmbeddedBrokerConfig, ReplicationConfig};
use crate::settings::local_journal;
use crate::standby::Standby;

/// This process's member of a replicated cluster. It outlives the application, which runs only
/// while the member leads. An error is the reason why the member cannot run.
///
/// Pass it to `ApplicationBuilder::extension_argument` as an `Arc<dyn Cluster>`.
#[async_trait]
pub trait Cluster: Debug + Send + Sync {
    /// Returns the member's state, without I/O.
    fn state(&self) -> MemberState;

    /// Validates the settings without starting the member.
    fn check(&self, settings: &ReplicationConfig) -> Result<(), String>;

    /// Starts the member unless it is running, waits until it leads, and returns the store for that
    /// term.
    async fn lead(
        &self,
        settings: &ReplicationConfig,
        journal: JournalOptions,
    ) -> Result<Arc<dyn MessageStore>, MemberError>;

    /// Describes the members, for the admin API.
    #[cfg(feature = "admin")]
    fn members(&self) -> Vec<corriere_broker_admin::model::MemberInfo> {
        Vec::new()
    }
}

/// The reason why a member cannot run.
#[derive(Debug)]
pub enum MemberError {
    /// `[broker.replication]` is invalid, or does not match the data directory.
    Settings(String),
    /// Any other cause, such as a full disk or damaged data.
    Failed(Box<dyn std::error::Error + Send + Sync>),
}

pub(crate) fn check(
    table: &EmbeddedBrokerConfig,
    cluster: Option<&dyn Cluster>,
    problems: &mut ConfigErrors,
) {
    let Some(Setting {
        value: settings,
        location,
    }) = &table.replication
    else {
        if let (Some(setting), Some(journal)) = (&table.data_directory, local_journal(table))
            && journal.directory.join(REPLICATION_DIRECTORY).exists()
        {
            let reason = format!(
                "{} belongs to a member of a replicated cluster; set `broker.replication`",
                journal.directory.display()
            );
            problems.push(ConfigError::invalid(setting.location.clone(), reason));
        }
        return;
    };

    let mut reject = |reason| problems.push(ConfigError::invalid(location.clone(), reason));
    let Some(cluster) = cluster else {
        return reject(
            "replication is available only in the standalone broker (`corriere broker`)".to_owned(),
        );
    };

    if table.data_directory.is_none() {
        reject("replication requires `broker.data_directory`".to_owned());
    }
    for (key, is_set) in [
        ("broker.standby", table.standby),
        ("broker.store.url", table.store.url.is_some()),
        (
            "broker.store.archive_data_logs",
            table.store.archive_data_logs,
        ),
        ("broker.sync_on_write = false", !table.sync_on_write),
    ] {
        if is_set {
            reject(format!("replication cannot be combined with `{key}`"));
        }
    }
    if let Err(reason) = cluster.check(settings) {
        reject(reason);
    }
}

/// Waits as a standby until this member leads.
pub(crate) async fn open(
    cluster: &dyn Cluster,
    settings: &Setting<ReplicationConfig>,
    journal: JournalOptions,
    standby: &Standby,
) -> Result<Arc<dyn MessageStore>, Error> {
    standby
        .health
        .set_standby("this member of the cluster is not the leader");
    cluster
        .lead(&settings.value, journal)
        .await
        .map_err(|error| match error {
            MemberError::Settings(reason) => {
                ConfigError::invalid(settings.location.clone(), reason).into()
            }
            MemberError::Failed(error) => BrokerError::MemberFailed(error).into(),
        })
}
