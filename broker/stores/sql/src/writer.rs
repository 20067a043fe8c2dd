//! The task that commits changes to the database and renews the lease.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::changes::Changes;
use super::error::{Result, SqlStoreError};
use super::lease::Lease;
use super::options::SqlStoreOptions;
use super::pipeline::Pipeline;
use super::rows::Entry;
use super::session::{MAX_ROWS, RETRY_INTERVAL};
use super::tables::Table;

const RENEWALS_PER_LEASE: u32 = 4;

pub(super) struct Writer<'a> {
    pipeline: &'a Arc<Pipeline>,
    options: &'a SqlStoreOptions,
    lease: &'a mut Lease,
    renewed_at: Instant,
    /// The deleted queues that may still have messages in the database.
    removed_queues: BTreeSet<u64>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        pipeline: &'a Arc<Pipeline>,
        options: &'a SqlStoreOptions,
        lease: &'a mut Lease,
    ) -> Self {
        Self {
            pipeline,
            options,
            lease,
            renewed_at: Instant::now(),
            removed_queues: BTreeSet::new(),
        }
    }

    /// Commits changes and renews the lease in a loop. Returns only if the store fails.
    pub(super) async fn run<T>(mut self) -> Result<T> {
        let renewal_interval = self.options.lease_duration / RENEWALS_PER_LEASE;
        let checkpoint_interval = self
            .options
            .journal
            .as_ref()
            .map_or(Duration::MAX, |it| it.cleanup_interval);
        let mut checkpointed_at = Instant::now();
        loop {
            let until_renewal = renewal_interval.saturating_sub(self.renewed_at.elapsed());
            let has_interval_elapsed = checkpointed_at.elapsed() >= checkpoint_interval;
            if self.pipeline.needs_commit(has_interval_elapsed) || !self.removed_queues.is_empty() {
                checkpointed_at = Instant::now();
                self.removed_queues
                    .append(&mut self.pipeline.state.lock().index.removed_queues);
                let (changes, revision) = self.pipeline.begin_commit();
                self.commit(&changes, revision).await?;
                self.pipeline.end_commit(revision);
                self.purge().await?;
            } else if until_renewal.is_zero() {
                self.commit(&Changes::default(), self.lease.revision)
                    .await?;
            } else {
                _ = timeout(
                    until_renewal.min(checkpoint_interval),
                    self.pipeline.wake_writer.notified(),
                )
                .await;
            }
        }
    }

    /// Commits a transaction, retrying for as long as the database is unavailable.
    async fn commit(&mut self, changes: &Changes, revision: u64) -> Result<()> {
        let mut failures = 0_u64;
        while let Err(error) = self.attempt(changes, revision).await {
            failures += 1;
            if !error.is_transient() {
                return Err(error);
            }
            // The first failure may only mean that the connection was closed, so it is retried at
            // once.
            if failures == 1 {
                tracing::warn!(%error, "database transaction failed; reconnecting");
                if !error.is_timeout() {
                    continue;
                }
            }
            if self.pipeline.state.lock().rejection.is_some() {
                return Err(error);
            }
            if self.options.has_standby && self.renewed_at.elapsed() >= self.options.lease_duration
            {
                return Err(SqlStoreError::LeaseLost(format!(
                    "it expired during an outage: {error}"
                )));
            }
            self.pipeline.set_offline(&error);
            // A standby may take over at any time, and must then know what this broker has
            // delivered.
            if !self.options.has_standby {
                self.pipeline.release_deliveries();
            }
            sleep(RETRY_INTERVAL).await;
        }

        if failures > 0 {
            tracing::info!(database = %self.options.source, "reconnected to the database");
        }
        self.pipeline.set_online();
        self.renewed_at = Instant::now();
        Ok(())
    }

    /// Tries once to commit. Reports an outage if that takes long, because a link that drops
    /// packets causes no error until the statement times out.
    async fn attempt(&mut self, changes: &Changes, revision: u64) -> Result<()> {
        let (lease_duration, source) = (self.options.lease_duration, &self.options.source);
        let patience = lease_duration / RENEWALS_PER_LEASE;
        let mut commit = pin!(self.lease.commit(changes, revision));
        loop {
            if let Ok(result) = timeout(patience, &mut commit).await {
                return result;
            }
            // A master that was frozen is about to stop. Its clients must fail over instead of
            // timing out.
            if !self.options.has_standby || self.renewed_at.elapsed() < lease_duration {
                self.pipeline.set_offline(&format!(
                    "`{source}` has not completed a transaction within {patience:?}"
                ));
            }
        }
    }

    /// Marks up to `MAX_ROWS` messages from a deleted queue for deletion in the next database
    /// transaction. Deleting a long backlog with a single statement would stall all other writes.
    async fn purge(&mut self) -> Result<()> {
        let Some(&queue) = self.removed_queues.first() else {
            return Ok(());
        };
        let condition = format!("queue_id = {queue} AND seq > 0 LIMIT {MAX_ROWS}");
        match self.lease.session.select(Table::Messages, &condition).await {
            Ok(rows) if rows.is_empty() => {
                // The queue stays listed for one more transaction, which deletes its pages.
                if !self.pipeline.state.lock().index.pages.clear(queue) {
                    self.removed_queues.pop_first();
                }
            }
            Ok(rows) => {
                let mut state = self.pipeline.state.lock();
                rows.iter()
                    .for_each(|(id, row)| state.index.delete(&Entry::from_row(*id, row)));
            }
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
