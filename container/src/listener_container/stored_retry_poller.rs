//! Claims the stored retries that are due, and has the listener's workers handle them.
//!
//! A *stored retry* is a failed or postponed message that waits as a row in a data source. The
//! message has been acknowledged to its broker, so the row may be its only copy. To *claim* a row
//! is to mark it with the id of a lease. No other instance can claim the row until the row is
//! released or the lease ends.
//!
//! Publishing the message again would deliver it to other subscribers too. Instead, like a retried
//! dead letter, it reaches a worker through `PendingRetries` and a `Loopback` connection.
//!
//! # Protocol
//!
//! 1. `claim_due_retries` claims due rows. It spawns one task for each row, or one task for all the
//!    rows if the listener takes batches.
//! 2. `outcome_without_handler` deals with the rows that must not reach the handler.
//! 3. `deliver_to_worker` adds the other rows to `PendingRetries`. A worker calls the handler and
//!    settles each message. The loopback connection passes each ack to the task instead of the
//!    broker.
//! 4. `outcome_of_ack` turns the ack into a `RowOutcome`, and sends a dead letter if necessary.
//! 5. `record_outcome` deletes, reschedules or releases the row.
//!
//! To *withdraw* retries is to drop them from `PendingRetries` before a worker has taken them.
//! Their tasks then get no ack, and release the rows without counting an attempt.
//!
//! When the listener stops, the poller withdraws its retries, waits for its tasks, and closes the
//! loopback connection. If that takes too long, `drain` aborts the poller and its tasks. Their rows
//! can be claimed again when the lease has ended.
//!
//! # Invariants
//!
//! - A row is deleted only after its message has been acknowledged, accepted as a dead letter, or
//!   discarded as expired and non-persistent. A crash before the deletion can repeat the handler
//!   call or the dead letter, but cannot lose the message.
//! - A lease is renewed for as long as it has a handle. Each task holds a handle until it has
//!   recorded the outcomes of all its rows.
//! - If a claimed row may have been left without a task, the poller must drop its handle of the
//!   lease. Otherwise the row would stay claimed, and nobody would run it.
//! - If a lease ends while a row is still claimed, a crash is counted against that row's message.
//!   Therefore, release a row explicitly wherever possible.
//! - No claim and no handler call may start under a lease that is in doubt (lost, or renewed too
//!   late), because another instance may have taken its rows. `worker::retry::handle` makes this
//!   check for the handler call.
//! - A row in `RetryState::DeadLettering` never reaches the handler again.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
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
use crate::tracking::id_of;

/// The error for a row that has repeatedly been claimed under a lease that ended before an outcome
/// was recorded.
const REPEATED_CRASH_REASON: &str = "its process ended repeatedly; it may crash its consumers";
/// The delay before the next attempt to send a dead letter that could not be sent.
const DEAD_LETTER_DELAY: Duration = Duration::from_secs(60);
/// How many dead letters may wait for a full broker before they keep other stored retries from
/// running.
const MAX_BLOCKED_LETTERS: usize = 1_000;

/// Polls for due stored retries and hands them to the workers.
///
/// Returns when the listener is stopping and the outcomes of its last handler calls have been
/// recorded.
pub(super) async fn poll_stored_retries(shared: Arc<Shared>, retries: Arc<StoredRetries>) {
    let mut poller = StoredRetryPoller {
        shared,
        retries,
        loopback: None,
        lease: None,
        tasks: JoinSet::new(),
        blocked_letters: Arc::default(),
    };

    while !poller.shared.lifecycle.is_stopping() {
        match poller.claim_due_retries().await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => poller.retries.report_outage(&error),
        }

        tokio::select! {
            Some(_) = poller.tasks.join_next() => {}
            () = sleep(POLL_INTERVAL) => {
                // A worker may have missed the earlier wake-up, and be waiting for its consumer.
                if poller.shared.pending_retries.has_waiting() {
                    poller.shared.lifecycle.wake_workers();
                }
            }
            () = poller.shared.lifecycle.wait_for_stop() => {}
        }
    }

    // Withdraw first, or a task could wait for a worker that has already stopped.
    poller.shared.pending_retries.withdraw_stored();
    while poller.tasks.join_next().await.is_some() {}

    if let Some(loopback) = poller.loopback {
        // Ignore a failure to close. Every send has been confirmed, so nothing can be lost.
        _ = loopback.connection.close().await;
    }
}

/// The state of one listener's polling loop.
struct StoredRetryPoller {
    shared: Arc<Shared>,
    retries: Arc<StoredRetries>,
    /// The connection on which the workers get the stored retries. It is opened when the first
    /// message is due.
    loopback: Option<Loopback>,
    /// The lease to reuse for the next claim. The poller keeps the lease only while messages are
    /// due.
    lease: Option<Arc<dyn Lease>>,
    /// One task for each claimed row or batch.
    ///
    /// The listener's maximum concurrency limits the number of tasks. Tasks that are counted in
    /// `blocked_letters` are exempt, up to `MAX_BLOCKED_LETTERS`.
    tasks: JoinSet<()>,
    /// The number of tasks that only wait for a full broker to accept a dead letter.
    blocked_letters: Arc<AtomicUsize>,
}

impl StoredRetryPoller {
    /// Claims as many due retries as the workers can handle at once, and spawns their tasks.
    ///
    /// A batch listener claims one batch at a time. Returns `true` if any retry was claimed, in
    /// which case more retries may be due.
    async fn claim_due_retries(&mut self) -> Result<bool> {
        while self.tasks.try_join_next().is_some() {}

        let Self {
            shared, retries, ..
        } = self;
        let chain = shared.chain();
        let has_fault = chain
            .pause(&shared.settings.clock)
            .is_some_and(|it| it.fault.is_some());
        // Resume claiming shortly before a rate limit's hold ends. If the handler is rate limited
        // repeatedly, polling would otherwise miss the brief gaps between the holds.
        let is_suspended = has_fault || chain.rate_limited.outlasts(2 * POLL_INTERVAL);
        if shared.lifecycle.state() != ContainerState::Running
            || is_suspended
            || shared.connector.failure().is_some()
        {
            // Give up the claimed retries that no worker has taken, because another instance may be
            // able to handle them.
            shared.pending_retries.withdraw_stored();
            self.lease = None;
            return Ok(false);
        }

        let blocked_letters = self
            .blocked_letters
            .load(Ordering::Relaxed)
            .min(MAX_BLOCKED_LETTERS);
        let free_slots = (shared.workers.pool().concurrency().upper() + blocked_letters)
            .saturating_sub(self.tasks.len());
        if free_slots == 0 {
            return Ok(false);
        }

        // Take the lease out of `self`, so that every error below drops this handle. A failed claim
        // may have marked rows without returning them, and such rows become free only when their
        // lease ends. The lease is put back only after a successful claim.
        let lease = self.lease.take();
        let has_due = tokio::select! {
            has_due = in_time(retries.table.has_due(&retries.owner)) => has_due?,
            // Do not delay a stop for this query. Only the outcomes of handler calls are worth
            // waiting for.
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
        let limit = if is_batch {
            shared.settings.options.batch.size as usize
        } else {
            free_slots
        };
        let rows = in_time(
            retries
                .table
                .claim(&retries.owner, lease.id(), limit, is_batch),
        )
        .await?;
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
        let claim = Arc::new(Claim {
            shared,
            retries,
            loopback,
            lease,
            blocked_letters,
        });
        for rows in rows.chunks(if is_batch { limit } else { 1 }) {
            self.tasks.spawn(Arc::clone(&claim).run(rows.to_vec()));
        }

        Ok(true)
    }

    /// Returns the loopback connection, and opens a new connection if none is open.
    async fn connect(&mut self) -> Result<Loopback> {
        if let Some(open) = self.loopback.as_ref().filter(|it| it.connection.is_open()) {
            return Ok(open.clone());
        }

        let opened = Loopback::connect(&self.shared.settings.factory).await?;
        Ok(self.loopback.insert(opened).clone())
    }
}

/// State shared by the retries that were claimed together.
struct Claim {
    shared: Arc<Shared>,
    retries: Arc<StoredRetries>,
    loopback: Loopback,
    /// The lease under which the rows were claimed. This handle keeps the lease alive while the
    /// tasks run.
    lease: Arc<dyn Lease>,
    /// See [`StoredRetryPoller::blocked_letters`].
    blocked_letters: Arc<AtomicUsize>,
}

/// What happens to the row of a stored retry after it has been claimed.
enum RowOutcome {
    /// The message needs no further attempt, so the row is deleted.
    Finished,
    /// The row is released, and becomes due again after this wait.
    Waiting(Wait),
    /// The message was not settled. The row is released as if it had never been claimed.
    Untried,
}

impl Claim {
    /// Takes one claimed row, or one batch of rows, through the handler, and records an outcome for
    /// every row.
    async fn run(self: Arc<Self>, rows: Vec<StoredRetry>) {
        let mut deliverable = Vec::new();
        for row in rows {
            match self.outcome_without_handler(&row).await {
                Some(outcome) => self.record_outcome(&row, outcome).await,
                None => deliverable.push(row),
            }
        }

        let mut batches = vec![deliverable];
        while let Some(batch) = batches.pop() {
            let acks = self.deliver_to_worker(&batch).await;
            let is_divisible = batch.len() > 1;
            if acks.iter().any(Option::is_none) {
                // A row without an ack is due again as soon as it is released. Whatever left the
                // row unsettled may happen again, so wait to avoid a busy loop.
                _ = timeout(POLL_INTERVAL, self.shared.lifecycle.wait_for_stop()).await;
            }

            let mut undecided = Vec::new();
            for (row, ack) in batch.into_iter().zip(acks) {
                match ack {
                    // The settlement machine releases a failed batch with this cause, because it
                    // does not know which message is responsible.
                    Some(AckKind::Redelivered { cause, .. })
                        if is_divisible && cause.kind == CauseKind::Resource =>
                    {
                        undecided.push(row);
                    }
                    ack => {
                        self.record_outcome(&row, self.outcome_of_ack(&row, ack).await)
                            .await;
                    }
                }
            }

            // Halve a failed batch until the failing message is alone. `batches` is a stack, so the
            // first half runs first.
            if !undecided.is_empty() {
                let second_half = undecided.split_off(undecided.len() / 2);
                batches.extend([second_half, undecided]);
            }
        }
    }

    /// Deals with a row that must not reach the handler, such as an expired message, and returns
    /// the row's outcome.
    ///
    /// This method may send a dead letter. It returns `None` if the handler should get the message.
    async fn outcome_without_handler(&self, row: &StoredRetry) -> Option<RowOutcome> {
        let settings = &self.shared.settings;
        let headers = row.message.headers();
        let is_expired = headers.is_expired(settings.clock.now());

        let outcome = if row.state == RetryState::DeadLettering {
            self.dead_letter(row, &Cause::failure(&*row.error), row.failures)
                .await
        } else if row.is_damaged {
            self.dead_letter(
                row,
                &Cause::failure("the stored message cannot be decoded"),
                row.failures,
            )
            .await
        } else if is_expired && !headers.is_persistent() {
            DiscardReason::Expired.record(&settings.destination, 1);
            RowOutcome::Finished
        } else if is_expired {
            self.dead_letter(
                row,
                &Cause::failure("expired while it waited for a retry"),
                row.failures,
            )
            .await
        } else if self.retries.policy.is_exhausted(row.failures) {
            self.dead_letter(row, &Cause::failure(&*row.error), row.failures)
                .await
        } else if row.crashes > 1 {
            // The first crash may have been caused by another message in the same process. A second
            // crash counts as a failure of this message. The jitter of the retry delay then keeps
            // the two messages from running together again.
            self.outcome_of_ack(
                row,
                Some(AckKind::Redelivered {
                    delay: None,
                    cause: Cause::failure(REPEATED_CRASH_REASON),
                }),
            )
            .await
        } else {
            return None;
        };

        Some(outcome)
    }

    /// Has a worker handle `rows` in one handler call, and waits for the result.
    ///
    /// Returns the acks in the order of `rows`. An entry is `None` if the row was not settled, for
    /// example because it was withdrawn.
    async fn deliver_to_worker(&self, rows: &[StoredRetry]) -> Vec<Option<AckKind>> {
        if rows.is_empty() {
            return Vec::new();
        }

        let mut attempts = Vec::new();
        let mut ack_receivers = Vec::new();
        for row in rows {
            let (ack_sender, ack_receiver) = oneshot::channel();
            attempts.push(Attempt {
                message: Arc::new(row.message.clone()),
                // After a crash, the message counts as redelivered even if it has no recorded
                // failure.
                delivery_count: row.failures.max(row.crashes.min(1)).saturating_add(1),
                is_last: self
                    .retries
                    .policy
                    .is_exhausted(row.failures.saturating_add(1)),
                lease: Some(Arc::clone(&self.lease)),
                ack_sender,
            });
            ack_receivers.push(ack_receiver);
        }

        let shared = &self.shared;
        shared.pending_retries.add_stored(PendingRetry {
            loopback: self.loopback.clone(),
            attempts,
            is_dead_letter: false,
        });
        // Check for a stop after adding the retry, because the polling loop may already have
        // withdrawn for the last time.
        if shared.lifecycle.is_stopping() {
            shared.pending_retries.withdraw_stored();
        }

        shared.lifecycle.wake_workers();
        shared.grow();

        join_all(ack_receivers)
            .await
            .into_iter()
            .map(Result::ok)
            .collect()
    }

    /// Returns the outcome that `ack` implies for `row`.
    ///
    /// Sends the dead letter first if the ack asks for it, or if the message has no attempts left.
    async fn outcome_of_ack(&self, row: &StoredRetry, ack: Option<AckKind>) -> RowOutcome {
        match ack {
            Some(AckKind::Standard | AckKind::Individual | AckKind::Durable) => {
                RowOutcome::Finished
            }
            Some(AckKind::Poison { cause }) => {
                self.dead_letter(row, &cause, row.failures.saturating_add(1))
                    .await
            }
            Some(AckKind::Redelivered { delay, cause }) => {
                match self
                    .retries
                    .next_wait(&row.message, row.failures, delay, &cause)
                {
                    Ok(wait) => RowOutcome::Waiting(wait),
                    Err(failures) => self.dead_letter(row, &cause, failures).await,
                }
            }
            Some(_) | None => RowOutcome::Untried,
        }
    }

    /// Sends the message of `row` to its dead-letter queue.
    ///
    /// If the send fails, the returned outcome keeps the row, and schedules another send after
    /// `DEAD_LETTER_DELAY`.
    async fn dead_letter(&self, row: &StoredRetry, cause: &Cause, failures: u32) -> RowOutcome {
        let reason = &*cause.text;
        let listener = self.shared.listener.id;
        let message_id = row.message.headers().jms_message_id();

        if let Err(error) = self
            .await_dead_letter(self.send_dead_letter(row, cause, failures))
            .await
        {
            tracing::warn!(listener, message_id, %error, "cannot dead-letter a stored retry; retrying");
            self.retries
                .report_stuck_letter(&error, 2 * DEAD_LETTER_DELAY);
            return RowOutcome::Waiting(Wait {
                delay: DEAD_LETTER_DELAY,
                failures,
                error: reason.to_owned(),
                state: RetryState::DeadLettering,
                keeps_crashes: false,
            });
        }

        if !cause.is_logged {
            tracing::warn!(
                listener,
                message_id,
                cause = reason,
                "moved a message to its dead-letter queue"
            );
        }
        RowOutcome::Finished
    }

    /// Waits until the send of a dead letter completes or the listener stops.
    ///
    /// A send that a full broker has blocked still arrives later, so giving up and resending would
    /// duplicate the dead letter. After `REQUEST_TIMEOUT`, the wait therefore continues, but
    /// degrades the listener's health. A stop is noticed only at the end of each `REQUEST_TIMEOUT`.
    async fn await_dead_letter(&self, sending: impl Future<Output = Result<()>>) -> Result<()> {
        let mut sending = Box::pin(sending);
        if let Ok(result) = timeout(REQUEST_TIMEOUT, &mut sending).await {
            return result;
        }

        // This task needs no worker while it waits, so let the poller start another task. Do not
        // return before the matching decrement below.
        self.blocked_letters.fetch_add(1, Ordering::Relaxed);
        let result = loop {
            let error =
                anyhow!("the broker has not accepted the letter within {REQUEST_TIMEOUT:?}");
            if self.shared.lifecycle.is_stopping() {
                break Err(error);
            }
            self.retries
                .report_stuck_letter(&error, 2 * REQUEST_TIMEOUT);
            if let Ok(result) = timeout(REQUEST_TIMEOUT, &mut sending).await {
                break result;
            }
        };
        self.blocked_letters.fetch_sub(1, Ordering::Relaxed);

        result
    }

    /// Asks the provider to write the dead letter. The provider uses the same code as for a message
    /// that has stayed in the broker. A tracked message's row fails first.
    async fn send_dead_letter(
        &self,
        row: &StoredRetry,
        cause: &Cause,
        failures: u32,
    ) -> Result<()> {
        if !cause.is_logged
            && let Some(tracker) = &self.shared.chain().tracker
            && let Some(id) = id_of(&row.message)
        {
            let recorded = tracker.on_dead_letter(&id, &cause.text).await;
            recorded.context("cannot record that the tracked message has failed")?;
        }

        let Shared {
            settings, listener, ..
        } = &*self.shared;
        let mut cause = cause.clone().with_listener(Some(listener.id.into()));
        cause.dead_letter_queue = settings.dead_letter_queue.clone().map(Arc::new);

        let session = self
            .loopback
            .connection
            .create_session(AcknowledgeMode::Auto)
            .await?;
        let message = Arc::new(row.message.clone());
        Ok(session
            .dead_letter(
                settings.destination.clone(),
                settings.subscriber(),
                message,
                cause,
                failures,
            )
            .await?)
    }

    /// Writes `outcome` to the row, and retries until the write succeeds.
    ///
    /// Giving up would make a finished handler run again, so the loop has no limit of its own. If
    /// the database stays unavailable, the loop ends when the listener's shutdown aborts this task.
    async fn record_outcome(&self, row: &StoredRetry, outcome: RowOutcome) {
        let table = &self.retries.table;
        loop {
            let request = match &outcome {
                RowOutcome::Finished => table.finish(row),
                RowOutcome::Waiting(wait) => table.release(self.lease.id(), row, Some(wait)),
                RowOutcome::Untried => table.release(self.lease.id(), row, None),
            };
            let Err(error) = in_time(request).await else {
                return;
            };

            self.retries.report_outage(&error);
            sleep(POLL_INTERVAL).await;
        }
    }
}
