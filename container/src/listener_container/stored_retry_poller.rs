//! Leases the stored retries that are due, and has the listener's workers handle them.
//!
//! A stored retry is not published again, because it would then reach other subscribers too. Like a retried dead letter, it
//! reaches a worker through `PendingRetries` and a `Loopback` connection. The ack that settles the message on that connection
//! decides what happens to its row.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use corriere_core::internal::SessionInternals;
use corriere_core::provider::{AckKind, Cause, CauseKind};
use corriere_core::{AcknowledgeMode, DiscardReason};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::ContainerState;
use super::retries::loopback::{Attempt, Loopback};
use super::retries::pending::PendingRetry;
use super::retries::stored::{REQUEST_TIMEOUT, StoredRetries, in_time};
use super::state::Shared;
use crate::lease::Lease;
use crate::stored_retries::{POLL_INTERVAL, RetryState, StoredRetry, Wait};

const CRASHED: &str = "its process ended repeatedly; it may crash its consumers";
/// The delay before the next attempt to send a dead letter that could not be sent.
const DEAD_LETTER_DELAY: Duration = Duration::from_secs(60);
/// The maximum number of dead letters that wait for a full broker without keeping other stored retries from running.
const MAX_BLOCKED_LETTERS: usize = 1_000;

/// Polls for due stored retries and hands them to the workers, until the listener stops and the outcomes of its last handler
/// calls are recorded.
pub(super) async fn poll_stored_retries(shared: Arc<Shared>, retries: Arc<StoredRetries>) {
    let mut poller = StoredRetryPoller {
        shared,
        retries,
        loopback: None,
        lease: None,
        calls: JoinSet::new(),
        blocked_letters: Arc::default(),
    };
    while !poller.shared.lifecycle.is_stopping() {
        match poller.start_calls().await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => poller.retries.report_outage(&error),
        }
        tokio::select! {
            Some(_) = poller.calls.join_next() => {}
            () = sleep(POLL_INTERVAL) => {
                // A worker may have missed the earlier wake-up, and be waiting for its consumer.
                if poller.shared.pending_retries.has_waiting() {
                    poller.shared.lifecycle.wake_workers();
                }
            }
            () = poller.shared.lifecycle.wait_for_stop() => {}
        }
    }
    poller.shared.pending_retries.withdraw_stored();
    while poller.calls.join_next().await.is_some() {}
    if let Some(loopback) = poller.loopback {
        // A failure to close loses nothing, because every send has been confirmed.
        _ = loopback.connection.close().await;
    }
}

struct StoredRetryPoller {
    shared: Arc<Shared>,
    retries: Arc<StoredRetries>,
    /// The connection on which the workers get the stored retries. It is opened when the first message is due.
    loopback: Option<Loopback>,
    /// The lease for the next claim, which is kept while messages are due.
    lease: Option<Arc<dyn Lease>>,
    /// One task for each handler call. Apart from the `blocked_letters`, there are at most as many tasks as the listener can
    /// have workers.
    calls: JoinSet<()>,
    /// The number of tasks that only wait for a full broker to accept a dead letter.
    blocked_letters: Arc<AtomicUsize>,
}

impl StoredRetryPoller {
    /// Claims as many due retries as the workers can handle at once, and starts their calls. Returns whether it has claimed
    /// any.
    async fn start_calls(&mut self) -> Result<bool> {
        while self.calls.try_join_next().is_some() {}
        let Self { shared, retries, .. } = self;
        let chain = shared.chain();
        let has_fault = chain.pause(&shared.settings.clock).is_some_and(|it| it.fault.is_some());
        // Claiming begins shortly before a hold ends, because a poll would miss the brief gaps between repeated holds.
        let is_suspended = has_fault || chain.rate_limited.outlasts(2 * POLL_INTERVAL);
        if shared.lifecycle.state() != ContainerState::Running
            || is_suspended
            || shared.connector.failure().is_some()
        {
            // Give up the claimed retries, because another instance may be able to handle them.
            shared.pending_retries.withdraw_stored();
            self.lease = None;
            return Ok(false);
        }
        let blocked_letters = self.blocked_letters.load(Ordering::Relaxed).min(MAX_BLOCKED_LETTERS);
        let room =
            (shared.workers.pool().concurrency().upper() + blocked_letters).saturating_sub(self.calls.len());
        if room == 0 {
            return Ok(false);
        }
        // A failed claim may have taken rows without reporting them. Such rows become free when their lease ends, so the lease
        // is put back only after a successful claim.
        let lease = self.lease.take();
        let has_due = tokio::select! {
            has_due = in_time(retries.table.has_due(&retries.owner)) => has_due?,
            // Only the outcomes of handler calls are worth delaying a stop for.
            () = shared.lifecycle.wait_for_stop() => false,
        };
        if !has_due {
            return Ok(false);
        }
        let lease = match lease {
            Some(lease) if !lease.is_in_doubt() => lease,
            _ => in_time(retries.table.leases().acquire()).await?,
        };
        let is_batch = shared.listener.batch;
        let limit = if is_batch { shared.settings.options.batch.size as usize } else { room };
        let rows = in_time(retries.table.claim(&retries.owner, lease.id(), limit, is_batch)).await?;
        if rows.is_empty() {
            self.lease = Some(lease);
            return Ok(false);
        }
        let shared = Arc::clone(shared);
        let retries = Arc::clone(retries);
        let loopback = match in_time(self.connect()).await {
            Ok(loopback) => loopback,
            Err(error) => {
                for row in &rows {
                    in_time(retries.table.release(lease.id(), row, None)).await?;
                }
                bail!("cannot connect to the broker: {error}");
            }
        };
        self.lease = Some(Arc::clone(&lease));
        let blocked_letters = Arc::clone(&self.blocked_letters);
        let claim = Arc::new(Claim { shared, retries, loopback, lease, blocked_letters });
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

/// What the handler calls for the rows of one claim request share.
struct Claim {
    shared: Arc<Shared>,
    retries: Arc<StoredRetries>,
    loopback: Loopback,
    lease: Arc<dyn Lease>,
    /// See [`StoredRetryPoller::blocked_letters`].
    blocked_letters: Arc<AtomicUsize>,
}

/// What happens to the row of a stored retry after it has been claimed.
enum RowOutcome {
    Finished,
    Waiting(Wait),
    Untried,
}

impl Claim {
    async fn run(self: Arc<Self>, rows: Vec<StoredRetry>) {
        let mut deliverable = Vec::new();
        for row in rows {
            match self.outcome_without_call(&row).await {
                Some(outcome) => self.record(&row, outcome).await,
                None => deliverable.push(row),
            }
        }
        let mut batches = vec![deliverable];
        while let Some(batch) = batches.pop() {
            let acks = self.call(&batch).await;
            let is_divisible = batch.len() > 1;
            if acks.iter().any(Option::is_none) {
                // A row without an ack is due again at once. Wait, because whatever has left it unsettled may do so again.
                _ = timeout(POLL_INTERVAL, self.shared.lifecycle.wait_for_stop()).await;
            }
            let mut undecided = Vec::new();
            for (row, ack) in batch.into_iter().zip(acks) {
                match ack {
                    Some(AckKind::Redelivered { cause, .. })
                        if is_divisible && cause.kind == CauseKind::Resource =>
                    {
                        undecided.push(row);
                    }
                    ack => self.record(&row, self.outcome_of(&row, ack).await).await,
                }
            }
            // A failed batch is halved until the failing message is alone.
            if !undecided.is_empty() {
                let second_half = undecided.split_off(undecided.len() / 2);
                batches.extend([second_half, undecided]);
            }
        }
    }

    /// Returns the outcome of a row that must not reach the handler, such as an expired one. Returns `None` if the handler
    /// should get the message.
    async fn outcome_without_call(&self, row: &StoredRetry) -> Option<RowOutcome> {
        let settings = &self.shared.settings;
        let headers = row.message.headers();
        let is_expired = headers.is_expired(settings.clock.now());
        let outcome = if row.state == RetryState::DeadLettering {
            self.dead_letter(row, &Cause::failure(&*row.error), row.failures).await
        } else if row.is_damaged {
            self.dead_letter(row, &Cause::failure("the stored message cannot be decoded"), row.failures).await
        } else if is_expired && !headers.is_persistent() {
            DiscardReason::Expired.record(&settings.destination, 1);
            RowOutcome::Finished
        } else if is_expired {
            self.dead_letter(row, &Cause::failure("expired while it waited for a retry"), row.failures).await
        } else if self.retries.policy.is_exhausted(row.failures) {
            self.dead_letter(row, &Cause::failure(&*row.error), row.failures).await
        } else if row.crashes > 1 {
            // The first crash may be another message's fault. After a second crash, the message waits like a failed one, and
            // the jitter of its delay separates it from the other message.
            self.outcome_of(row, Some(AckKind::Redelivered { delay: None, cause: Cause::failure(CRASHED) }))
                .await
        } else {
            return None;
        };
        Some(outcome)
    }

    /// Has a worker handle `rows` in one call. Returns the ack of each row, or `None` for a row that was not settled.
    async fn call(&self, rows: &[StoredRetry]) -> Vec<Option<AckKind>> {
        if rows.is_empty() {
            return Vec::new();
        }
        let mut attempts = Vec::new();
        let mut ack_receivers = Vec::new();
        for row in rows {
            let (ack_sender, settled) = oneshot::channel();
            attempts.push(Attempt {
                message: Arc::new(row.message.clone()),
                delivery_count: row.failures.max(row.crashes.min(1)).saturating_add(1),
                is_last: self.retries.policy.is_exhausted(row.failures.saturating_add(1)),
                lease: Some(Arc::clone(&self.lease)),
                ack_sender,
            });
            ack_receivers.push(settled);
        }
        let shared = &self.shared;
        shared.pending_retries.add_stored(PendingRetry {
            loopback: self.loopback.clone(),
            attempts,
            is_dead_letter: false,
        });
        if shared.lifecycle.is_stopping() {
            shared.pending_retries.withdraw_stored();
        }
        shared.lifecycle.wake_workers();
        shared.grow();
        join_all(ack_receivers).await.into_iter().map(Result::ok).collect()
    }

    async fn outcome_of(&self, row: &StoredRetry, ack: Option<AckKind>) -> RowOutcome {
        match ack {
            Some(AckKind::Standard | AckKind::Individual | AckKind::Durable) => RowOutcome::Finished,
            Some(AckKind::Poison { cause }) => {
                self.dead_letter(row, &cause, row.failures.saturating_add(1)).await
            }
            Some(AckKind::Redelivered { delay, cause }) => {
                match self.retries.next_wait(&row.message, row.failures, delay, &cause) {
                    Ok(wait) => RowOutcome::Waiting(wait),
                    Err(failures) => self.dead_letter(row, &cause, failures).await,
                }
            }
            Some(_) | None => RowOutcome::Untried,
        }
    }

    async fn dead_letter(&self, row: &StoredRetry, cause: &Cause, failures: u32) -> RowOutcome {
        let reason = &*cause.text;
        let listener = self.shared.listener.id;
        let message_id = row.message.headers().jms_message_id();
        if let Err(error) = self.await_broker(self.send_letter(row, cause, failures)).await {
            tracing::warn!(listener, message_id, %error, "cannot dead-letter a stored retry; retrying");
            self.retries.report_stuck_letter(&error, 2 * DEAD_LETTER_DELAY);
            return RowOutcome::Waiting(Wait {
                delay: DEAD_LETTER_DELAY,
                failures,
                error: reason.to_owned(),
                state: RetryState::DeadLettering,
            });
        }
        if !cause.is_logged {
            tracing::warn!(listener, message_id, cause = reason, "moved a message to its dead-letter queue");
        }
        RowOutcome::Finished
    }

    /// Waits for `sending` until it ends or the listener stops, and degrades the health meanwhile. A send that a full broker
    /// blocks still arrives later, so giving it up would duplicate the letter.
    async fn await_broker(&self, sending: impl Future<Output = Result<()>>) -> Result<()> {
        let mut sending = Box::pin(sending);
        if let Ok(result) = timeout(REQUEST_TIMEOUT, &mut sending).await {
            return result;
        }
        self.blocked_letters.fetch_add(1, Ordering::Relaxed);
        let result = loop {
            let error = anyhow!("the broker has not accepted the letter within {REQUEST_TIMEOUT:?}");
            if self.shared.lifecycle.is_stopping() {
                break Err(error);
            }
            self.retries.report_stuck_letter(&error, 2 * REQUEST_TIMEOUT);
            if let Ok(result) = timeout(REQUEST_TIMEOUT, &mut sending).await {
                break result;
            }
        };
        self.blocked_letters.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Has the provider write the dead letter, with the same code as for a message that has stayed in the broker.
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

    /// Writes `outcome` to the row. Keeps trying until the listener has stopped, because giving up would run a finished handler
    /// again.
    async fn record(&self, row: &StoredRetry, outcome: RowOutcome) {
        let table = &self.retries.table;
        loop {
            let request = match &outcome {
                RowOutcome::Finished => table.finish(row),
                RowOutcome::Waiting(wait) => table.release(self.lease.id(), row, Some(wait)),
                RowOutcome::Untried => table.release(self.lease.id(), row, None),
            };
            let Err(error) = in_time(request).await else { return };
            self.retries.report_outage(&error);
            sleep(POLL_INTERVAL).await;
        }
    }
}
