//! Publishes the rows that a batch has for one destination. That task is called a *lane*.
//!
//! A send cannot be taken back, so a lane never gives up on one because it is slow. It waits for
//! the broker's answer, and gives up only when the broker has stopped answering. Only an embedded
//! broker can withdraw a send, so only there does a send have a timeout.
//!
//! A group has at most one send or one transaction unconfirmed. If two relays publish the same rows
//! after a takeover, the first copies of a group's messages therefore still arrive in order.

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::provider::ProviderError;
use corriere_core::{DiscardReason, JmsError, Producer};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep, sleep_until};

use super::link::Link;
use super::outgoing::Outgoing;
use crate::outbox::tables::{Outcomes, RowIdentity};

/// How long a lane starts further sends of a group. Its remaining rows join a later batch, so that
/// new groups get a turn.
const TURN: Duration = Duration::from_millis(250);
/// A send timeout that never expires in practice. Without one, the provider's default would apply.
const ENDLESS: Duration = Duration::from_hours(365 * 24);
/// The number of rows in a transaction. They reach their queue at once, so many more would make a
/// bounded queue refuse or drop messages although its consumer keeps up.
const MAX_RUN: usize = 20;
/// The fewest rows that are worth a session of their own.
const MIN_RUN: usize = 8;
/// A row of this size goes in a transaction even alone, so that it cannot block the connection.
const LARGE_ROW_BYTES: usize = 1 << 20;

/// Rows that are sent one after the other: the rows of a group, or one row without a group.
type Chain = VecDeque<Outgoing>;

pub(super) struct Lane {
    link: Arc<Link>,
    outcomes: Arc<Mutex<Outcomes>>,
    /// How long the broker may leave all sends of the lane unanswered.
    patience: Duration,
    /// How long the connection may be out of touch with its broker.
    lease: Duration,
    /// Whether the destination's previous lane got no answer.
    was_silent: bool,
    turn_end: Instant,
    /// Whether the broker has said that the destination is full, which explains its silence.
    is_full: AtomicBool,
    /// The producers for ordinary rows, for scheduled rows, and for sends that are likely to block.
    /// A blocked send holds up its producer's later sends, and a scheduler needs no room.
    producers: [OnceCell<Producer>; 3],
    progress: Mutex<Progress>,
}

struct Progress {
    answered_at: Instant,
    /// The first row of each unconfirmed send or transaction, by its id.
    unconfirmed: HashMap<i64, RowIdentity>,
    failures: usize,
}

/// What a lane has learned about its destination.
pub(super) struct Report {
    /// The number of rows that have failed.
    pub(super) failures: usize,
    /// Whether the lane has given up on the broker's answer.
    pub(super) is_unanswered: bool,
}

impl Lane {
    pub(super) fn new(
        link: Arc<Link>,
        outcomes: Arc<Mutex<Outcomes>>,
        patience: Duration,
        lease: Duration,
        was_silent: bool,
    ) -> Self {
        let progress = Progress {
            answered_at: Instant::now(),
            unconfirmed: HashMap::new(),
            failures: 0,
        };
        Self {
            link,
            outcomes,
            patience,
            lease,
            was_silent,
            turn_end: Instant::now() + TURN,
            is_full: AtomicBool::new(false),
            producers: Default::default(),
            progress: Mutex::new(progress),
        }
    }

    /// Publishes `rows`, and adds the result of each to the outcomes as soon as it is known.
    pub(super) async fn run(self, rows: Vec<Outgoing>) -> Report {
        let chains = chains(rows).into_iter().map(|chain| self.publish(chain));
        // A batch would use up Tokio's cooperative budget many times. Each time, every remaining
        // chain would be polled without making progress.
        let publishing = unconstrained(FuturesUnordered::from_iter(chains).count());
        let silence = tokio::select! {
            biased;
            _ = publishing => None,
            reason = self.wait_for_silence() => Some(reason),
        };

        let progress = self.progress.into_inner();
        if let Some(reason) = &silence {
            let rows = progress.unconfirmed.into_values();
            let failed = rows.map(|row| (row, reason.clone()));
            self.outcomes.lock().failed.extend(failed);
        } else {
            let [ordinary, scheduled, _] = self.producers.map(OnceCell::into_inner);
            for producer in ordinary.into_iter().chain(scheduled) {
                self.link.keep_producer(producer);
            }
        }
        Report {
            failures: progress.failures,
            is_unanswered: silence.is_some(),
        }
    }

    async fn publish(&self, mut chain: Chain) {
        // A transaction would hide that a temporary destination has been deleted.
        let mut may_commit = self.link.prefers_transactions() && !chain[0].is_temporary();
        while let Some(first) = chain.front() {
            let identity = first.identity;
            let is_run = chain.len() >= MIN_RUN || first.bytes() >= LARGE_ROW_BYTES;
            let is_transaction = may_commit && is_run;
            let length = if is_transaction { MAX_RUN } else { 1 };
            let mut run = Vec::from_iter(chain.drain(..length.min(chain.len())));

            self.progress
                .lock()
                .unconfirmed
                .insert(identity.id, identity);
            let answer = {
                let mut answer = pin!(async {
                    if is_transaction {
                        self.commit(&run).await
                    } else {
                        self.send(&run[0]).await
                    }
                });
                tokio::select! {
                    biased;
                    () = sleep_until(self.turn_end), if !chain.is_empty() => {
                        chain.clear();
                        answer.await
                    }
                    answer = &mut answer => answer,
                }
            };

            let mut progress = self.progress.lock();
            progress.answered_at = Instant::now();
            progress.unconfirmed.remove(&identity.id);
            match answer {
                Ok(()) => {
                    let published = run.iter().map(|row| row.identity);
                    self.outcomes.lock().published.extend(published);
                }
                // Single sends show which row is refused, and wait in line for a full destination.
                Err(error) if is_transaction && !is_in_doubt(&error) => {
                    self.is_full.fetch_or(error.is_full(), Ordering::Relaxed);
                    may_commit = false;
                    run.extend(chain);
                    chain = run.into();
                }
                // The group's other rows wait for the retry of this row.
                Err(error) => {
                    progress.failures += 1;
                    let failure = (identity, error.to_string());
                    return self.outcomes.lock().failed.push(failure);
                }
            }
        }
    }

    /// Sends `rows` in one transaction, which costs the broker one sync of its disk.
    async fn commit(&self, rows: &[Outgoing]) -> Result<(), JmsError> {
        // A transaction that waited for room could be waiting for its own messages.
        let timeout = if self.link.profile().has_flow_control {
            Duration::ZERO
        } else {
            ENDLESS
        };

        let session = self.link.transacted_session().await?;
        for row in rows {
            let options = row.options(timeout);
            session
                .send(&row.destination, &row.message, &options)
                .await?;
        }
        session.commit().await?;
        self.link.keep_session(session);
        Ok(())
    }

    async fn send(&self, row: &Outgoing) -> Result<(), JmsError> {
        let [ordinary, scheduled, blocked] = &self.producers;
        let open = || self.link.producer();
        let own;
        let producer = if !self.link.profile().can_pipeline_outputs {
            // Such a provider confirms the sends of a producer one at a time.
            own = open().await?;
            &own
        } else if row.is_scheduled {
            scheduled.get_or_try_init(open).await?
        } else if self.was_silent || self.is_full.load(Ordering::Relaxed) {
            let open = async || self.link.for_blocked_sends().await?.producer().await;
            blocked.get_or_try_init(open).await?
        } else {
            ordinary.get_or_try_init(open).await?
        };

        // An embedded broker's timeout withdraws the send, and says that the destination is full.
        let timeout = if self.link.is_embedded() {
            self.patience / 2
        } else {
            ENDLESS
        };
        let options = row.options(timeout);
        match producer
            .send_with(Some(&row.destination), &row.message, &options)
            .await
        {
            Err(JmsError::Provider(ProviderError::InvalidDestination { .. }))
                if row.is_temporary() =>
            {
                DiscardReason::TemporaryDeleted.count(1);
                tracing::warn!(destination = %row.destination, "outbox row dropped: its temporary destination was deleted");
                Ok(())
            }
            answer => answer.map(drop),
        }
    }

    /// Waits until there is no hope for an answer, and returns the reason.
    async fn wait_for_silence(&self) -> String {
        let mut in_touch_at = Instant::now();
        loop {
            sleep(self.lease / 10).await;
            if !self.link.is_out_of_touch() {
                in_touch_at = Instant::now();
            } else if in_touch_at.elapsed() > self.lease {
                return "the broker is out of reach, but may have received the message".to_owned();
            }

            let answered_at = &mut self.progress.lock().answered_at;
            if self.is_full.load(Ordering::Relaxed) || self.link.has_alarm() {
                *answered_at = Instant::now();
            } else if answered_at.elapsed() > self.patience {
                return format!(
                    "the broker has not answered for {} s, but may still deliver the message; the \
                     destination may be full",
                    self.patience.as_secs()
                );
            }
        }
    }
}

fn chains(rows: Vec<Outgoing>) -> Vec<Chain> {
    let mut chains = Vec::<Chain>::new();
    let mut positions = HashMap::new();
    for row in rows {
        let position = *positions.entry(row.group.clone()).or_insert(chains.len());
        match chains.get_mut(position) {
            Some(chain) if !row.group.is_empty() => chain.push_back(row),
            _ => chains.push(Chain::from([row])),
        }
    }
    chains
}

/// Returns whether the broker may have committed the transaction that ended with `error`.
fn is_in_doubt(error: &JmsError) -> bool {
    matches!(error, JmsError::Provider(error)
        if error.ends_connection() || matches!(error, ProviderError::CommitInDoubt { .. }))
}
