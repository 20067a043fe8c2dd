//! Opens the SQL message store of the embedded broker.

use corriere_broker::journal::JournalOptions;
use corriere_sql::DataSource;
use corriere_sql::store::{SqlStore, SqlStoreError, SqlStoreOptions};

use crate::application::standby::Standby;
use crate::config::EmbeddedBrokerConfig;

/// Returns the validated options of the SQL store at `url`. The `journal` options are used only if
/// `broker.store.journaled` is set.
pub(super) fn options(
    table: &EmbeddedBrokerConfig,
    url: &str,
    journal: Option<JournalOptions>,
) -> Result<SqlStoreOptions, SqlStoreError> {
    let mut options = SqlStoreOptions::new(DataSource::from_url(url)?);
    options.holder = format!("broker `{}` ({})", table.name, options.holder);
    options.lease_duration = table.store.lease_duration();
    options.has_standby = table.standby;
    options.journal = journal.filter(|_| table.store.journaled);
    if let Some(journal) = &mut options.journal {
        journal.directory.push("sql-journal");
    }
    options.validate().map(|()| options)
}

/// Opens the SQL store at `url`. A standby broker waits here until it acquires the database lease.
pub(super) async fn open(
    table: &EmbeddedBrokerConfig,
    url: &str,
    journal: Option<JournalOptions>,
    standby: &Standby,
) -> Result<SqlStore, SqlStoreError> {
    if let Some(unused) = journal.as_ref().map(|it| it.directory.join("journal")).filter(|it| it.exists()) {
        tracing::warn!("ignoring the messages in {} because `broker.store.url` is set", unused.display());
    }
    let options = options(table, url, journal)?;
    loop {
        let reason = match SqlStore::connect(options.clone()).await {
            Err(SqlStoreError::LeaseHeld { database, holder }) if table.standby => {
                format!("{holder} holds the lease of database `{database}`")
            }
            // An unreachable database fails the first attempt, because the URL may be wrong.
            Err(error) if error.is_transient() && standby.entered.is_cancelled() => error.to_string(),
            result => return result,
        };
        standby.wait(&reason, table.lock_acquire_interval).await;
    }
}
