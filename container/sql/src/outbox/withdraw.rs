//! Lists and cancels the scheduled messages that the relay has not published yet.

use std::error::Error as StdError;
use std::time::Duration;

use corriere_core::internal::{
    ConnectionFactoryInternals, MessageInternals, PropertiesInternals, SessionCaptureInternals,
};
use corriere_core::provider::Capability;
use corriere_core::{
    Body, ConnectionFactory, Destination, Message, Schedule, SendOptions, Session, Timestamp,
};
use corriere_database::Dialect;
use corriere_templates::outboxes::{self, Listing, RunningOutbox, Withdrawal};

use super::relay::Relay;
use super::row::WITHDRAWAL;
use crate::database::columns;

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl RunningOutbox for Relay {
    fn publishes_to(&self, factory: &ConnectionFactory) -> bool {
        let brokers = self.route.factory.broker_urls();
        !self.is_closed()
            && factory
                .broker_urls()
                .iter()
                .any(|url| brokers.contains(url))
    }

    fn withdraw<'a>(&'a self, destination: &'a Destination, id: &'a str) -> Withdrawal<'a> {
        Box::pin(self.delete_scheduled(destination, id))
    }

    fn list<'a>(&'a self, destination: &'a Destination, limit: u32) -> Listing<'a> {
        Box::pin(async move {
            let mut list = Vec::new();
            for (due, encoded) in self
                .tables
                .delayed(&columns::bounded(destination.to_string()), limit)
                .await?
            {
                let message = encoded.decode().ok_or("the `headers` column is corrupt")?;
                list.push((Timestamp(due.unsigned_abs()), message));
            }
            Ok(list)
        })
    }
}

impl Relay {
    /// Returns the session of the calling handler, if the handler's transaction holds SQLite's
    /// write lock.
    ///
    /// In that case, only the handler's transaction can delete a row, so the deletion is deferred
    /// to its commit. Returns `None` if the broker has a scheduler. The row may then already be on
    /// its way to the broker, so the deletion cannot wait for the commit.
    fn session_with_write_lock(&self) -> Option<Session> {
        let session = Session::current()?;
        let is_writer = self.database.dialect() == Dialect::Sqlite
            && session.is_capturing()
            && session.connection().factory().is_same(&self.route.factory)
            && outboxes::publishing_to(&self.route.factory).len() == 1;
        let has_scheduler = session
            .connection()
            .capabilities()
            .has(Capability::Scheduling);
        if is_writer && !has_scheduler {
            Some(session)
        } else {
            None
        }
    }

    async fn delete_scheduled(
        &self,
        destination: &Destination,
        id: &str,
    ) -> Result<bool, Box<dyn StdError + Send + Sync>> {
        let key = columns::bounded(id.to_owned());
        let name = columns::bounded(destination.to_string());

        let mut is_deleted = false;
        // Usually the row is already gone. Reading before deleting avoids taking a lock in that
        // case, which matters because the caller's own transaction might hold the lock.
        for (row, message) in self.tables.find(&key, &name).await? {
            if message
                .decode()
                .is_some_and(|it| matches!(Schedule::of(&it), Ok(Some(_))))
            {
                if let Some(session) = self.session_with_write_lock() {
                    let mut withdrawal = Message::new(Body::Empty);
                    withdrawal
                        .properties_mut_unchecked()
                        .set_unchecked(WITHDRAWAL.as_str(), key.as_str().into());
                    session
                        .send(destination, &withdrawal, &SendOptions::default())
                        .await?;
                    return Ok(true);
                }
                is_deleted |= self.tables.delete(row).await?;
            }
        }

        // A relay in any process may have read the row already. It holds the lease until it has
        // published the row.
        if is_deleted && let Some(lease) = self.tables.current_lease().await? {
            while self.tables.current_lease().await? == Some(lease) {
                tokio::time::sleep(LEASE_POLL_INTERVAL).await;
            }
        }

        Ok(is_deleted)
    }
}
