//! Records the start and the end of each attempt at a tracked message.
//!
//! The tracker is a layer, which sees the start and a success. No layer sees the error handler's
//! decision or a failed commit, so the worker tells the tracker about a failure. A provider's own
//! dead letter reaches the tracker through a [`DeadLetterHook`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::Delivery;
use corriere_core::client::LossWatch;
use corriere_core::internal::{DeliveryInternals, SessionInternals};
use corriere_core::provider::DeadLetterHook;
use tokio::sync::oneshot;

use super::store::{StartedRow, Success, TrackedStore};
use super::{TrackedState, id_of};
use crate::internal::{InvocationParticipantInternals, ListenerErrorInternals};
use crate::listener::{
    AckMode, Bypass, Invocation, ListenerDef, ListenerError, Outcome, Participant,
};
use crate::middleware::{Middleware, Next};

/// The error that is recorded if a handler has dead-lettered or discarded its message itself.
const GIVEN_UP: &str = "the handler has given up on the message";
/// How long a worker tries to record a success. RabbitMQ takes a message back after half an hour.
const MAX_SUCCESS_WAIT: Duration = Duration::from_mins(15);

type Store = Arc<dyn TrackedStore>;

/// Records the tracked messages of one listener.
#[derive(Debug)]
pub(crate) struct Tracker {
    stores: Vec<Store>,
    has_send_to: bool,
    is_saga: bool,
    /// Whether a row commits before the handler's sends do, so that a success can be premature.
    commits_early: bool,
}

impl Tracker {
    /// How long a message waits if its row cannot be written.
    pub(crate) const OUTAGE_DELAY: Duration = Duration::from_secs(1);

    /// Returns `None` if no data source can have a row.
    pub(crate) fn new(
        stores: Vec<Store>,
        listener: &ListenerDef,
        mode: AckMode,
        has_send_to: bool,
    ) -> Option<Self> {
        let has_transaction = stores.first()?.has_transaction(listener);
        Some(Self {
            stores,
            has_send_to,
            is_saga: listener.saga.is_some(),
            commits_early: mode == AckMode::Transacted && !has_transaction,
        })
    }

    /// Records that the attempt at `deliveries` has not succeeded.
    ///
    /// # Errors
    /// Fails if a final failure could not be written.
    pub(crate) async fn on_failure(
        &self,
        deliveries: &[Delivery],
        is_final: bool,
        error: Option<&str>,
    ) -> Result<()> {
        let (mut failed, mut retrying) = (Vec::new(), Vec::new());
        for delivery in deliveries {
            let has_ended = if delivery.was_released() {
                delivery.was_given_up()
            } else {
                is_final
            };
            let ids = if has_ended {
                &mut failed
            } else {
                &mut retrying
            };
            ids.extend(id_of(delivery));
        }

        for store in &self.stores {
            if !failed.is_empty() {
                let error = error.unwrap_or(GIVEN_UP);
                store.fail(&failed, error, self.commits_early).await?;
            }
            if !retrying.is_empty() {
                // The row stays `running`, as it does after a crash, until the next attempt ends.
                _ = store.retry_later(&retrying, error).await;
            }
        }
        Ok(())
    }

    /// Records that the message `id` becomes a dead letter without a handler call.
    pub(crate) async fn on_dead_letter(&self, id: &str, cause: &str) -> Result<()> {
        for store in &self.stores {
            // A row that has already failed keeps its handler's error.
            if let Some(status) = store.status(id).await?
                && status.state != TrackedState::Failed
            {
                store.fail(&[id.to_owned()], cause, false).await?;
            }
        }
        Ok(())
    }

    /// Returns a hook that repeats [`Self::on_dead_letter`] until it succeeds.
    pub(crate) fn dead_letter_hook(self: Arc<Self>) -> DeadLetterHook {
        DeadLetterHook::new(move |message, cause| {
            let id = id_of(message)?;
            let (sender, recorded) = oneshot::channel();
            tokio::spawn(Arc::clone(&self).run_hook(id, cause.to_owned(), sender));
            Some(recorded)
        })
    }

    async fn run_hook(self: Arc<Self>, id: String, cause: String, sender: oneshot::Sender<()>) {
        let mut has_warned = false;
        while !sender.is_closed() {
            let Err(error) = self.on_dead_letter(&id, &cause).await else {
                _ = sender.send(());
                return;
            };
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    message_id = id,
                    error = format!("{error:#}"),
                    "cannot record that a tracked message has failed; its dead letter waits"
                );
            }
            tokio::time::sleep(Self::OUTAGE_DELAY).await;
        }
    }

    /// Returns the rows of the call's messages, for each store that has any.
    async fn start(
        &self,
        invocation: &Invocation,
        last_attempts: &Arc<[String]>,
    ) -> Result<Vec<(Store, Vec<StartedRow>)>> {
        let mut by_attempt = BTreeMap::<u32, Vec<String>>::new();
        for delivery in invocation.deliveries() {
            if let Some(id) = id_of(delivery) {
                let attempt = delivery.delivery_count();
                by_attempt.entry(attempt).or_default().push(id);
            }
        }

        let mut started = Vec::new();
        for store in &self.stores {
            let mut rows = Vec::new();
            for (attempt, ids) in &by_attempt {
                rows.extend(
                    store
                        .start(ids, *attempt, invocation.is_dead_letter)
                        .await?,
                );
            }
            if rows.is_empty() {
                continue;
            }
            if !last_attempts.is_empty() {
                store.watch_last_attempt(last_attempts).await?;
            }
            started.push((Arc::clone(store), rows));
        }
        Ok(started)
    }

    /// Returns whether a call that has returned `Ok` has left its messages for later.
    fn has_stored(&self, invocation: &Invocation) -> bool {
        match invocation.bypass {
            Some(Bypass::Stored) => true,
            // The saga may still have the first copy among its stored messages.
            Some(Bypass::Duplicate) => self.is_saga,
            Some(Bypass::Ignored) | None => false,
        }
    }
}

#[async_trait]
impl Middleware for Tracker {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let deliveries = invocation.deliveries().iter();
        let last_attempts = deliveries.filter(|it| it.is_last_attempt());
        let last_attempts = last_attempts.filter_map(|it| id_of(it)).collect();
        let mut started = match self.start(invocation, &last_attempts).await {
            Ok(started) => started,
            Err(error) => {
                invocation.is_deferred = true;
                return Outcome::Failed(outage(error));
            }
        };
        if started.is_empty() {
            return next.run(invocation).await;
        }

        let mut deliveries = invocation.deliveries().to_vec();
        for (_, rows) in &mut started {
            for cancelled in rows.extract_if(.., |row| row.is_cancelled) {
                deliveries.retain(|it| id_of(it).as_ref() != Some(&cancelled.id));
            }
        }
        if deliveries.is_empty() {
            invocation.bypass = Some(Bypass::Ignored);
            return Outcome::DONE;
        }
        if deliveries.len() < invocation.deliveries().len() {
            invocation.set_deliveries(deliveries.clone());
        }

        let redelivery_requests = invocation.session().redelivery_requests();
        let mut reply = match next.run(invocation).await {
            Outcome::Handled { reply } => reply,
            failed @ Outcome::Failed(_) => return failed,
        };

        let comes_again = self.has_stored(invocation)
            || invocation.session().redelivery_requests() != redelivery_requests;
        let mut end = End {
            last_attempts,
            ..End::default()
        };
        for (store, mut rows) in started {
            for delivery in deliveries
                .iter()
                .filter(|it| comes_again || it.was_released())
            {
                let id = id_of(delivery);
                for row in rows.extract_if(.., |row| Some(&row.id) == id.as_ref()) {
                    end.unhandled
                        .push((Arc::clone(&store), row.id, delivery.was_given_up()));
                }
            }
            let holders = rows.iter().filter(|row| row.holds_key);
            end.holders
                .extend(holders.map(|row| (Arc::clone(&store), row.id.clone())));
            let result = reply.as_ref().map(|reply| reply.message.clone());
            let success = Success { rows, result };
            if !success.rows.is_empty() && !store.succeed_with_transaction(invocation, &success) {
                end.successes.push((store, success));
            }
        }
        // The handler's transaction has joined earlier, so it commits first. On SQLite, a write
        // before that commit would wait for the transaction's lock.
        if !end.is_empty() {
            invocation.join(end);
        }

        // The value has its place in the row, so it is not a dropped reply.
        let has_reply_address =
            self.has_send_to || invocation.message().headers().reply_to.is_some();
        reply.take_if(|reply| reply.destination.is_none() && !has_reply_address);
        Outcome::Handled { reply }
    }
}

/// What remains to be written after a call that has returned `Ok`.
#[derive(Debug, Default)]
struct End {
    successes: Vec<(Store, Success)>,
    /// The messages whose success frees a key. Within the handler's transaction, that could
    /// deadlock with a sender that has locked the key.
    holders: Vec<(Store, String)>,
    /// The id of each message that was released or stored, and whether it was given up.
    unhandled: Vec<(Store, String, bool)>,
    /// The ids that the store watches until the outcome is written.
    last_attempts: Arc<[String]>,
}

impl End {
    fn is_empty(&self) -> bool {
        self.successes.is_empty()
            && self.holders.is_empty()
            && self.unhandled.is_empty()
            && self.last_attempts.is_empty()
    }
}

#[async_trait]
impl Participant for End {
    fn roll_back(&mut self) {
        *self = Self::default();
    }

    async fn commit(&mut self, invocation: &Invocation) -> Result<(), ListenerError> {
        for (store, success) in &self.successes {
            record_success(store, success, invocation).await?;
        }
        for (store, id) in &self.holders {
            // A send also takes a key whose holder has ended.
            if let Err(error) = store.free_key(id).await {
                tracing::warn!(
                    listener = invocation.listener(),
                    message_id = id,
                    error = format!("{error:#}"),
                    "cannot delete the unique key of a message that has succeeded"
                );
            }
        }
        for (store, id, is_given_up) in &self.unhandled {
            let ids = std::slice::from_ref(id);
            if *is_given_up {
                store.fail(ids, GIVEN_UP, false).await.map_err(outage)?;
            } else {
                _ = store.retry_later(ids, None).await;
            }
        }
        Ok(())
    }
}

/// Waits for the database, because a return to the broker would repeat the handler and its reply.
async fn record_success(
    store: &Store,
    success: &Success,
    invocation: &Invocation,
) -> Result<(), ListenerError> {
    let (shutdown, start) = (invocation.shutdown(), Instant::now());
    while let Err(error) = store.succeed(success).await {
        let is_lost = LossWatch::new(invocation.delivery(), invocation.delivery()).is_lost();
        if is_lost || shutdown.is_requested() || start.elapsed() > MAX_SUCCESS_WAIT {
            return Err(outage(error));
        }
        tracing::warn!(
            listener = invocation.listener(),
            error = format!("{error:#}"),
            "cannot record that a tracked message has succeeded; trying again"
        );
        tokio::time::sleep(Tracker::OUTAGE_DELAY).await;
    }
    Ok(())
}

fn outage(error: anyhow::Error) -> ListenerError {
    let error = error.context("cannot record the state of a tracked message");
    ListenerError::postpone(Tracker::OUTAGE_DELAY, error).into_outage()
}
