//! Ends clients, and returns what they held to its queues.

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
use crate::lease::{Lapse, max_gap};
use crate::record::{duration, report_discarded};

struct LapsedClient {
    id: i64,
    client_id: Option<String>,
    /// Whether it has been ended, but could not be cleared away yet.
    has_ended: bool,
    lapse: Lapse,
}

impl Instance {
    /// Ends a client whose receivers have been closed.
    pub(crate) async fn close_client(&self, client: &Client) -> Result<(), Failure> {
        // A renewal that does not find the row must not take that for a lapse.
        self.forget_client(client.id);
        report_ending(&self.fetch_one(client, self.ending(client.id, Some(self.process))).await?)
    }

    /// Releases what the connections held that were lost or dropped, without waiting for their leases.
    pub(super) async fn end_abandoned_clients(self: &Arc<Self>) -> Result<(), Failure> {
        for client in self.clients() {
            if client.context.has_ended() {
                report_ending(&self.database.fetch_one(self.ending(client.id, Some(self.process))).await?)?;
                self.forget_client(client.id);
                self.announce_returns();
            }
        }
        Ok(())
    }

    /// Ends the lapsed clients that the rules of the lease allow this instance to end. Returns whether there were any.
    pub(super) async fn take_over(&self) -> Result<bool, Failure> {
        let mut has_taken_over = false;
        for other in self.lapsed_clients().await? {
            if other.has_ended || self.lease().may_end(other.lapse, Instant::now()) {
                self.end_lapsed(&other).await?;
                has_taken_over = true;
            }
        }
        Ok(has_taken_over)
    }

    /// Ends the holder of a client id if its lease has lapsed. Its successor cannot renew a lease of its own first, so it
    /// only leaves the holder the time to return from an outage.
    pub(super) async fn free_client_id(&self, client_id: Option<&str>) -> Result<(), Failure> {
        let lapsed = self.lapsed_clients().await?;
        let Some(holder) = lapsed.iter().find(|it| it.client_id.as_deref() == client_id) else {
            return Ok(());
        };
        sleep(max_gap(holder.lapse.length).saturating_sub(holder.lapse.missed_for)).await;
        self.end_lapsed(holder).await
    }

    async fn lapsed_clients(&self) -> Result<Vec<LapsedClient>, Failure> {
        let statement = self.database.statement("SELECT * FROM corriere.queue_lapsed_clients()");
        let mut lapsed = Vec::new();
        for row in self.database.fetch_all(statement).await? {
            lapsed.push(LapsedClient {
                id: row.try_get("id")?,
                client_id: row.try_get("client_id")?,
                has_ended: row.try_get("has_ended")?,
                lapse: Lapse {
                    length: duration(row.try_get("lease_ms")?),
                    missed_for: duration(row.try_get("missed_ms")?),
                },
            });
        }
        Ok(lapsed)
    }

    async fn end_lapsed(&self, other: &LapsedClient) -> Result<(), Failure> {
        if !other.has_ended {
            tracing::info!(client = other.id, "taking over from a connection whose lease has lapsed");
        }
        report_ending(&self.database.fetch_one(self.ending(other.id, None)).await?)
    }

    fn ending(&self, id: i64, owner: Option<i64>) -> Statement {
        self.database.statement("SELECT * FROM corriere.queue_end_client($1, $2)").bind(id).bind(owner)
    }

    fn forget_client(&self, id: i64) {
        self.clients.lock().all.retain(|client| client.id != id);
    }
}

fn report_ending(row: &PgRow) -> Result<(), Failure> {
    report_discarded(DiscardReason::SubscriberClosed, "a topic", row.try_get("unsubscribed")?);
    report_discarded(DiscardReason::TemporaryDeleted, "a temporary queue", row.try_get("temporary")?);
    Ok(())
}
