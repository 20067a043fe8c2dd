//! Ends clients, and returns their claimed messages to the queues.

use std::sync::Arc;
use std::time::Instant;

use corriere_core::DiscardReason;
use sqlx::Row;
use sqlx::postgres::PgRow;
use tokio::time::sleep;

use super::Instance;
use crate::client::Client;
use crate::database::Statement;
use crate::failure::Failure;
use crate::record::{duration, report_discarded};
use corriere_database::lease::max_gap;

impl Instance {
    /// Ends a client whose receivers have been closed.
    pub(crate) async fn close_client(&self, client: &Client) -> Result<(), Failure> {
        // Forget the client first. Otherwise a renewal could miss its row, and conclude that the
        // lease has lapsed.
        self.forget_client(client.id);
        report_ending(
            &self
                .fetch_one(client, self.ending(client.id, Some(self.process)))
                .await?,
        )
    }

    /// Ends the clients of lost or dropped connections. This releases their messages without
    /// waiting for the next renewal.
    pub(super) async fn end_abandoned_clients(self: &Arc<Self>) -> Result<(), Failure> {
        for client in self.clients() {
            if client.context.has_ended() {
                report_ending(
                    &self
                        .database
                        .fetch_one(self.ending(client.id, Some(self.process)))
                        .await?,
                )?;
                self.forget_client(client.id);
                self.announce_returns();
            }
        }
        Ok(())
    }

    /// Ends the other processes' leases that the lease monitor considers lapsed, and returns the
    /// clients of those leases.
    pub(super) async fn end_lapsed_leases(&self) -> Result<Vec<i64>, Failure> {
        let lapsed = self.lease_monitor.lock().lapsed(Instant::now());
        let mut clients = Vec::new();
        for lease in lapsed {
            clients.extend(self.end_lease(lease.id, lease.version).await?);
        }
        Ok(clients)
    }

    /// Returns the messages of `clients`, whose lease has ended, to their queues.
    ///
    /// Each client is ended in a separate transaction, so that a queue does not stay locked while
    /// another client's queues are processed.
    pub(super) async fn take_over(&self, clients: &[i64]) -> Result<(), Failure> {
        for client in clients {
            report_ending(&self.database.fetch_one(self.ending(*client, None)).await?)?;
        }
        Ok(())
    }

    /// Ends the client that holds `client_id`, if that client's lease has lapsed.
    ///
    /// The old holder may still be alive, and may have missed its renewals only because the
    /// database was down. This process has made no renewals yet, so it cannot know whether there
    /// was such an outage. It therefore gives the old holder time to reconnect.
    pub(super) async fn free_client_id(&self, client_id: Option<&str>) -> Result<(), Failure> {
        let statement = self
            .database
            .statement("SELECT * FROM corriere.queue_lapsed_holder($1)");
        if let Some(holder) = self
            .database
            .fetch_all(statement.bind(client_id))
            .await?
            .pop()
        {
            sleep(max_gap(duration(holder.try_get("lease_ms")?))).await;
            self.end_lease(holder.try_get("process")?, holder.try_get("version")?)
                .await?;
        }

        let statement = self.database.statement(
            "SELECT ARRAY (SELECT id FROM corriere.queue_clients WHERE ending IS NOT NULL)",
        );
        let clients: Vec<i64> = self.database.fetch_one(statement).await?.try_get(0)?;
        self.take_over(&clients).await
    }

    /// Ends the lease of `process`, and returns the clients of that process. Does nothing if the
    /// lease's version is no longer `version`, which means that it has been renewed.
    async fn end_lease(&self, process: i64, version: i64) -> Result<Vec<i64>, Failure> {
        let statement = self
            .database
            .statement("SELECT corriere.queue_end_lease($1, $2)");
        let clients: Vec<i64> = self
            .database
            .fetch_one(statement.bind(process).bind(version))
            .await?
            .try_get(0)?;
        if !clients.is_empty() {
            tracing::info!(
                connections = clients.len(),
                "taking over from an instance whose lease has lapsed"
            );
        }
        Ok(clients)
    }

    fn ending(&self, id: i64, owner: Option<i64>) -> Statement {
        self.database
            .statement("SELECT * FROM corriere.queue_end_client($1, $2)")
            .bind(id)
            .bind(owner)
    }

    fn forget_client(&self, id: i64) {
        self.clients.lock().all.retain(|client| client.id != id);
    }
}

fn report_ending(row: &PgRow) -> Result<(), Failure> {
    report_discarded(
        DiscardReason::SubscriberClosed,
        "a topic",
        row.try_get("unsubscribed")?,
    );
    report_discarded(
        DiscardReason::TemporaryDeleted,
        "a temporary queue",
        row.try_get("temporary")?,
    );
    Ok(())
}
