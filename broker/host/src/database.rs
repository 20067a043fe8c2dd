//! Opens the SQL message store of the embedded broker.

use std::time::Duration;

use corriere_broker_journal::JournalOptions;
use corriere_broker_sql_store::{DataSource, SqlStore, SqlStoreError, SqlStoreOptions};
use corriere_config::Configuration;

use crate::config::EmbeddedBrokerConfig;
use crate::standby::Standby;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the validated options of the SQL store at `url`. The `journal` options are used only if
/// `broker.store.journaled` is set.
pub(crate) fn options(
    table: &EmbeddedBrokerConfig,
    url: &str,
    journal: Option<JournalOptions>,
) -> Result<SqlStoreOptions, SqlStoreError> {
    let mut options = SqlStoreOptions::new(DataSource::from_url(url)?);
    options.holder = format!("broker `{}` ({})", table.name, options.holder);
    options.lease_duration = table.store.lease_duration;
    options.has_standby = table.standby;
    options.journal = journal.filter(|_| table.store.journaled);
    if let Some(journal) = &mut options.journal {
        journal.directory.push("sql-journal");
    }
    options.validate().map(|()| options)
}

/// Opens the SQL store at `url`. A standby broker waits here, also during a database outage, until
/// it acquires the lease. If the database is also a data source, any broker waits for the end of an
/// outage, as the data source would.
pub(crate) async fn open(
    table: &EmbeddedBrokerConfig,
    url: &str,
    journal: Option<JournalOptions>,
    standby: &Standby,
    configuration: &Configuration,
) -> Result<SqlStore, SqlStoreError> {
    if let Some(unused) = journal
        .as_ref()
        .map(|it| it.directory.join("journal"))
        .filter(|it| it.exists())
    {
        tracing::warn!(
            "ignoring the messages in {} because `broker.store.url` is set",
            unused.display()
        );
    }

    let options = options(table, url, journal)?;
    let mut data_sources = configuration.data_sources.values();
    let is_data_source = data_sources.any(|source| *source.url.value.0 == *url);
    let mut last_outage = String::new();
    loop {
        let reason = match SqlStore::connect(options.clone()).await {
            Err(SqlStoreError::LeaseHeld { database, holder }) if table.standby => {
                last_outage.clear();
                format!("{holder} holds the lease of database `{database}`")
            }
            // The lease can be lost if an outage interrupts recovery.
            Err(error)
                if table.standby
                    && (error.is_transient() || matches!(error, SqlStoreError::LeaseLost(_))) =>
            {
                warn_if_new(&error, &mut last_outage);
                last_outage.clone()
            }
            Err(error) if is_data_source && error.is_unavailable() => {
                warn_if_new(&error, &mut last_outage);
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            result => return result,
        };
        standby.wait(&reason, table.lock_acquire_interval).await;
    }
}

/// A wrong host or port looks like an outage, so the operator must see each new cause.
fn warn_if_new(error: &SqlStoreError, last_outage: &mut String) {
    if error.to_string() != *last_outage {
        tracing::warn!("waiting for the database; check its URL if it is running: {error}");
        *last_outage = error.to_string();
    }
}
