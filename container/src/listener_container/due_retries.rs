//! Leases the stored retries that are due, and has the listener's workers handle them.
//!
//! Nothing is published again, which would reach other subscribers too. A message takes the way of a retried dead letter,
//! through `offers` and a `loopback` connection, and the ack that settles it there decides about its row.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use corriere_core::provider::{AckKind, Cause, CauseKind};
use corriere_core::{AcknowledgeMode, DiscardReason};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::ContainerState;
use super::retries::loopback::{Attempt, Loopback};
use super::retries::pending::Offer;
use super::retries::stored::{LongWaits, in_time};
use super::state::Shared;
use crate::lease::Lease;
use crate::stored_retries::{POLL_INTERVAL, StoredRetry, Wait};

const CRASHED: &str = "its process ended repeatedly; it may crash its consumers";
/// Precedes the error of a message whose dead letter could not be sent. It must not run again even if it has attempts left.
const GIVEN_UP: &str = "waits for its dead-letter queue: ";
/// The delay of a message whose dead letter cannot be sent.
const DEAD_LETTER_DELAY: Duration = Duration::from_secs(60);

/// Runs until the listener stops and the outcomes of its last calls are recorded.
pub(super) async fn feed(shared: Arc<Shared>, waits: Arc<LongWaits>) {
    let mut feeder = Feeder { shared, waits, loopback: None, lease: None, calls: JoinSet::new() };
    while !feeder.shared.lifecycle.is_stopping() {
        match feeder.start_calls().await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => feeder.waits.report_outage(&error),
        }
        tokio::select! {
            Some(_) = feeder.calls.join_next() => {}
            () = sleep(POLL_INTERVAL) => {
                // A worker may have gone on to wait for its consumer.
                if feeder.shared.offers.has_waiting() {
                    feeder.shared.lifecycle.wake_workers();
                }
            }
            () = feeder.shared.lifecycle.wait_for_stop() => {}
        }
    }
    feeder.shared.offers.withdraw_stored();
    while feeder.calls.join_next().await.is_some() {}
    if let Some(loopback) = feeder.loopback {
        // Every send has been confirmed.
        _ = loopback.connection.close().await;
    }
}

struct Feeder {
    shared: Arc<Shared>,
    waits: Arc<LongWaits>,
    /// Opened for the first due message.
    loopback: Option<Loopback>,
    /// The lease for the next claim, while messages are due.
    lease: Option<Arc<dyn Lease>>,
    /// One task for each handler call, and at most one for each worker.
    calls: JoinSet<()>,
}

impl Feeder {
    /// Claims as much as the workers can handle at once. Returns whether there was anything.
    async fn start_calls(&mut self) -> Result<bool> {
        while self.calls.try_join_next().is_some() {}
        let Self { shared, waits, .. } = self;
        let chain = shared.chain();
        let has_fault = chain.pause(&shared.settings.clock).is_some_and(|it| it.fault.is_some());
        let is_suspended = has_fault || chain.rate_limited.is_active();
        if shared.lifecycle.state() != ContainerState::Running
            || is_suspended
            || shared.connector.failure().is_some()
        {
            // Another instance may be able to handle them.
            shared.offers.withdraw_stored();
            self.lease = None;
            return Ok(false);
        }
        let room = shared.workers.pool().concurrency().upper().saturating_sub(self.calls.len());
        if room == 0 {
            return Ok(false);
        }
        // A failed claim may have taken rows that nobody knows of. They become free with their lease, so it is not kept then.
        let lease = self.lease.take();
        if !in_time(waits.table.has_due(&waits.owner)).await? {
            return Ok(false);
        }
        let lease = match lease {
            Some(lease) if !lease.is_in_doubt() => lease,
            _ => in_time(waits.table.leases().acquire()).await?,
        };
        let is_batch = shared.listener.batch;
        let limit = if is_batch { shared.settings.options.batch.size as usize } else { room };
        let rows = in_time(waits.table.claim(&waits.owner, lease.id(), limit, is_batch)).await?;
        if rows.is_empty() {
            self.lease = Some(lease);
            return Ok(false);
        }
        let (shared, waits) = (Arc::clone(shared), Arc::clone(waits));
        let loopback = match in_time(self.connect()).await {
            Ok(loopback) => loopback,
            Err(error) => {
                for row in &rows {
                    in_time(waits.table.release(lease.id(), row.id, None)).await?;
                }
                bail!("cannot connect to the broker: {error}");
            }
        };
        self.lease = Some(Arc::clone(&lease));
        let claim = Arc::new(Claim { shared, waits, loopback, lease });
        for rows in rows.chunks(if is_batch { limit } else { 1 }) {
            self.calls.spawn(Arc::clone(&claim).run(rows.to_vec()));
        }
        Ok(true)
    }

    async fn connect(&mut self) -> Result<Loopback> {
        if let Some(open) = self.loopback.as_ref().filter(|it| it.connection.is_open()) {
            return Ok(open.clone());
        }
        let opened = Loopback::connect(&self.shared.settings.factory).await?;
        Ok(self.loopback.insert(opened).clone())
    }
}

/// The rows that one request has claimed.
struct Claim {
    shared: Arc<Shared>,
    waits: Arc<LongWaits>,
    loopback: Loopback,
    lease: Arc<dyn Lease>,
}

/// What becomes of a row.
enum Fate {
    Finished,
    Waiting(Wait),
    Untried,
}

impl Claim {
    async fn run(self: Arc<Self>, rows: Vec<StoredRetry>) {
        let mut deliverable = Vec::new();
        for row in rows {
            match self.fate_without_call(&row).await {
                Some(fate) => self.record(&row, fate).await,
                None => deliverable.push(row),
            }
        }
        let mut batches = vec![deliverable];
        while let Some(batch) = batches.pop() {
            let (verdicts, is_divisible) = (self.call(&batch).await, batch.len() > 1);
            if verdicts.iter().any(Option::is_none) {
                // Such a row is due again at once, and whatever has left it unsettled may do so again.
                _ = timeout(POLL_INTERVAL, self.shared.lifecycle.wait_for_stop()).await;
            }
            let mut undecided = Vec::new();
            for (row, verdict) in batch.into_iter().zip(verdicts) {
                match verdict {
                    Some(AckKind::Redelivered { cause, .. })
                        if is_divisible && cause.kind == CauseKind::Resource =>
                    {
                        undecided.push(row);
                    }
                    verdict => self.record(&row, self.fate_of(&row, verdict).await).await,
                }
            }
            // A failed batch is halved until the failing message is alone.
            if !undecided.is_empty() {
                let second_half = undecided.split_off(undecided.len() / 2);
                batches.extend([second_half, undecided]);
            }
        }
    }

    /// Returns `None` if the handler should get the message.
    async fn fate_without_call(&self, row: &StoredRetry) -> Option<Fate> {
        let (settings, headers) = (&self.shared.settings, row.message.headers());
        let is_expired = headers.is_expired(settings.clock.now());
        let fate = if let Some(reason) = row.error.strip_prefix(GIVEN_UP) {
            self.dead_letter(row, &Cause::failure(reason), row.failures).await
        } else if row.is_damaged {
            self.dead_letter(row, &Cause::failure("the stored message cannot be decoded"), row.failures).await
        } else if is_expired && !headers.is_persistent() {
            DiscardReason::Expired.record(&settings.destination, 1);
            Fate::Finished
        } else if is_expired {
            self.dead_letter(row, &Cause::failure("expired while it waited for a retry"), row.failures).await
        } else if self.waits.policy.is_exhausted(row.failures) {
            self.dead_letter(row, &Cause::failure(&*row.error), row.failures).await
        } else if row.crashes > 1 {
            // One lapse may be another message's fault. After a second, the delay's jitter separates the two.
            self.fate_of(row, Some(AckKind::Redelivered { delay: None, cause: Cause::failure(CRASHED) }))
                .await
        } else {
            return None;
        };
        Some(fate)
    }

    /// Has a worker handle `rows` in one call, and returns the ack of each, if it has got one.
    async fn call(&self, rows: &[StoredRetry]) -> Vec<Option<AckKind>> {
        if rows.is_empty() {
            return Vec::new();
        }
        let (mut attempts, mut verdicts) = (Vec::new(), Vec::new());
        for row in rows {
            let (verdict, settled) = oneshot::channel();
            attempts.push(Attempt {
                message: Arc::new(row.message.clone()),
                delivery_count: row.failures.max(row.crashes.min(1)).saturating_add(1),
                is_last: self.waits.policy.is_exhausted(row.failures.saturating_add(1)),
                lease: Some(Arc::clone(&self.lease)),
                verdict,
            });
            verdicts.push(settled);
        }
        let shared = &self.shared;
        shared.offers.add_stored(Offer { loopback: self.loopback.clone(), attempts, is_dead_letter: false });
        if shared.lifecycle.is_stopping() {
            shared.offers.withdraw_stored();
        }
        shared.lifecycle.wake_workers();
        shared.grow();
        join_all(verdicts).await.into_iter().map(Result::ok).collect()
    }

    async fn fate_of(&self, row: &StoredRetry, verdict: Option<AckKind>) -> Fate {
        match verdict {
            Some(AckKind::Standard | AckKind::Individual | AckKind::Durable) => Fate::Finished,
            Some(AckKind::Poison { cause }) => {
                self.dead_letter(row, &cause, row.failures.saturating_add(1)).await
            }
            Some(AckKind::Redelivered { delay, cause }) => {
                match self.waits.next_wait(&row.message, row.failures, delay, &cause) {
                    Ok(wait) => Fate::Waiting(wait),
                    Err(failures) => self.dead_letter(row, &cause, failures).await,
                }
            }
            Some(_) | None => Fate::Untried,
        }
    }

    async fn dead_letter(&self, row: &StoredRetry, cause: &Cause, failures: u32) -> Fate {
        let reason = &*cause.text;
        let (listener, message_id) = (self.shared.listener.id, row.message.headers().jms_message_id());
        if let Err(error) = in_time(self.send_letter(row, cause, failures)).await {
            tracing::warn!(listener, message_id, %error, "cannot dead-letter a stored retry; retrying");
            self.waits.report_stuck_letter(&error, 2 * DEAD_LETTER_DELAY);
            return Fate::Waiting(Wait {
                delay: DEAD_LETTER_DELAY,
                failures,
                error: format!("{GIVEN_UP}{reason}"),
            });
        }
        if !cause.is_logged {
            tracing::warn!(listener, message_id, cause = reason, "moved a message to its dead-letter queue");
        }
        Fate::Finished
    }

    /// Has the provider write the letter, with the same code as for a message that has stayed in the broker.
    async fn send_letter(&self, row: &StoredRetry, cause: &Cause, failures: u32) -> Result<()> {
        let Shared { settings, listener, .. } = &*self.shared;
        let mut cause = cause.clone().with_listener(Some(listener.id.into()));
        cause.dead_letter_queue = settings.dead_letter_queue.clone().map(Arc::new);
        let session = self.loopback.connection.create_session(AcknowledgeMode::Auto).await?;
        let message = Arc::new(row.message.clone());
        Ok(session
            .dead_letter(settings.destination.clone(), settings.subscriber(), message, cause, failures)
            .await?)
    }

    /// Tries until the listener has stopped, because giving up would run a finished handler again.
    async fn record(&self, row: &StoredRetry, fate: Fate) {
        let table = &self.waits.table;
        loop {
            let request = match &fate {
                Fate::Finished => table.finish(row.id),
                Fate::Waiting(wait) => table.release(self.lease.id(), row.id, Some(wait)),
                Fate::Untried => table.release(self.lease.id(), row.id, None),
            };
            let Err(error) = in_time(request).await else { return };
            self.waits.report_outage(&error);
            sleep(POLL_INTERVAL).await;
        }
    }
}
