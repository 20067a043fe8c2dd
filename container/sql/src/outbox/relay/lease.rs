//! A relay's hold on the lease that lets it publish.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::Relay;
use super::broker_record::BrokerRecord;

pub(super) struct RelayLease<'a> {
    relay: &'a Relay,
    /// When the relay last asked for the lease, if it has the lease.
    renewed_at: Option<Instant>,
}

impl<'a> RelayLease<'a> {
    pub(super) fn new(relay: &'a Relay) -> Self {
        Self {
            relay,
            renewed_at: None,
        }
    }

    pub(super) fn length(&self) -> Duration {
        self.relay.database.lease_length()
    }

    pub(super) fn renewal_interval(&self) -> Duration {
        self.length() / 10
    }

    pub(super) fn is_held(&self) -> bool {
        self.renewed_at.is_some()
    }

    pub(super) fn needs_renewal(&self) -> bool {
        self.renewed_at
            .is_some_and(|time| time.elapsed() >= self.renewal_interval())
    }

    /// Takes or renews the lease. Returns `false` if another relay has it.
    pub(super) async fn claim(
        &mut self,
        in_flight: Option<RangeInclusive<i64>>,
    ) -> sqlx::Result<bool> {
        let asked_at = Instant::now();
        self.renewed_at = self.write(in_flight).await?.then_some(asked_at);
        Ok(self.is_held())
    }

    async fn write(&self, in_flight: Option<RangeInclusive<i64>>) -> sqlx::Result<bool> {
        let broker = self.relay.broker.as_ref().map(BrokerRecord::expected);
        let claim = || {
            self.relay
                .tables
                .claim_lease(broker.clone(), in_flight.clone())
        };
        self.relay.database.failover().repeating(claim).await
    }

    pub(super) async fn release(&mut self) -> sqlx::Result<()> {
        if self.is_held() {
            let release = || self.relay.tables.release_lease();
            self.relay.database.failover().repeating(release).await?;
            self.renewed_at = None;
        }
        Ok(())
    }

    /// Runs statements that may take longer than the lease, and keeps the lease meanwhile.
    pub(super) async fn kept_during<T>(&self, statements: impl Future<Output = T>) -> T {
        let done = CancellationToken::new();
        let statements = async {
            let _done = done.drop_guard_ref();
            statements.await
        };
        let renewals = async {
            let pause = || done.run_until_cancelled(sleep(self.renewal_interval()));
            while self.is_held() && pause().await.is_some() {
                // The statements may be reading any row. The next claim notices a lost lease.
                _ = self.write(Some(0..=i64::MAX)).await;
            }
        };
        tokio::join!(statements, renewals).0
    }
}
