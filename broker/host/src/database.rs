//! Opens the SQL message store of the embedded broker.

use corriere_broker_journal::JournalOptions;
use corriere_broker_sql_store::{DataSource, SqlStore, SqlStoreError, SqlStoreOptions};

use crate::config::EmbeddedBrokerConfig;
use crate::standby::Standby;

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
/// it acquires the lease.
pub(crate) async fn open(
    table: &EmbeddedBrokerConfig,
    url: &str,
    journal: Option<JournalOptions>,
    standby: &Standby,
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
                // A wrong host or port looks like an outage, so the operator must see each new
                // cause.
                if error.to_string() != last_outage {
                    tracing::warn!(
                        "waiting for the database; check `broker.store.url` if it is running: {error}"
                    );
                    last_outage = error.to_string();
                }
                last_outage.clone()
            }
            result => return result,
        };
        standby.wait(&reason, table.lock_acquire_interval).await;
    }
}
