//! Cancels a scheduled message that the relay has not published yet.

use std::time::Duration;

use corriere_core::{ConnectionFactory, Destination, Schedule};
use corriere_store::decode_message;
use corriere_templates::outboxes::{RunningOutbox, Withdrawal};

use super::keys;
use super::relay::Relay;

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl RunningOutbox for Relay {
    fn publishes_to(&self, factory: &ConnectionFactory) -> bool {
        let brokers = self.factory.broker_urls();
        !self.tables.pool.is_closed() && factory.broker_urls().iter().any(|url| brokers.contains(url))
    }

    fn withdraw<'a>(&'a self, destination: &'a Destination, id: &'a str) -> Withdrawal<'a> {
        Box::pin(async move { Ok(self.delete_scheduled(destination, id).await?) })
    }
}

impl Relay {
    async fn delete_scheduled(&self, destination: &Destination, id: &str) -> sqlx::Result<bool> {
        let (key, destination) = (keys::bounded(id.to_owned()), keys::bounded(destination.to_string()));
        let mut is_deleted = false;
        // Usually the row is gone. Reading first then takes no lock, which the caller's own transaction might hold.
        for (row, message) in self.tables.find(&key, &destination).await? {
            if decode_message(&message.into()).is_some_and(|it| matches!(Schedule::of(&it), Ok(Some(_)))) {
                is_deleted |= self.tables.delete(row).await?;
            }
        }
        // A relay in any process may have read the row already. It holds the lease until it has published the row.
        if is_deleted && let Some(lease) = self.tables.current_lease(self.options.lease).await? {
            while self.tables.current_lease(self.options.lease).await? == Some(lease) {
                tokio::time::sleep(LEASE_POLL_INTERVAL).await;
            }
        }
        Ok(is_deleted)
    }
}
