//! Consumes one queue or subscription.
//!
//! The receiver collects the acknowledgements, failures and returned messages that the kit passes
//! to it. In `adjust`, it makes one round trip to the database, called an *exchange*. The exchange
//! stores the collected changes and *claims* more messages, which marks their rows as owned by this
//! receiver.
//!
//! During an exchange, the handlers keep working on their prefetched messages. Batches therefore
//! grow with the load, and no timer delays them.
//!
//! A claim may find a message that has to wait behind another message of its group. It then *parks*
//! the message, so that later claims skip it until the group can continue.
//!
//! If the answer to an exchange is lost, the exchange may have claimed messages, or may still claim
//! some. A *recovery* returns any such messages, and prevents the lost exchange from taking effect
//! later. The receiver then repeats the exchange.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::mem::{replace, take};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::provider::{Cause, CauseKind, ProviderError};
use corriere_core::{DiscardReason, Message, RedeliveryPolicy};
use corriere_provider_kit::plain::row::Stored;
use corriere_provider_kit::{Incoming, Receiver, Subscription, Window};
use sqlx::Row;
use sqlx::postgres::PgRow;
use tokio::time::{Instant, sleep_until};

use crate::changes::Changes;
use crate::claim::Tag;
use crate::client::Client;
use crate::database::only_row;
use crate::failure::Failure;
use crate::instance::{Instance, Retries, Watch};
use crate::record::{
    HAS_FAILED_CONVERSION, IS_REDELIVERED, IS_RUNNING, WAS_IN_CRASH, decode, duration, error_text,
    millis, report_discarded,
};

const MAX_CLAIM_MESSAGES: usize = 1_000;
/// The maximum number of messages of one group that a claim takes if there are several workers.
/// Only one worker at a time can handle a group.
const MAX_GROUP_MESSAGES: usize = 32;
/// The maximum number of messages that a claim reads in addition to the number that it wants to
/// take.
const MAX_LOOKAHEAD_MESSAGES: i32 = 2_000;
/// If an exchange deletes at least this many messages and also asks for this many, the deletion
/// runs as a second statement. Two server processes then share the work.
const MIN_PARALLEL_MESSAGES: usize = 100;
/// How long to wait before checking again for a message whose delay is over, but whose row another
/// transaction has locked.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum delay of a claim once a consumer has used half of its prefetch window. The delay
/// lets one claim fetch messages for several consumers.
const URGENT_REFILL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum delay of a claim while every consumer's prefetch window is more than half full.
const REFILL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct PostgresReceiver {
    instance: Arc<Instance>,
    client: Arc<Client>,
    watch: Arc<Watch>,
    /// The id of this receiver's row in `queue_consumers`.
    consumer: i64,
    /// The number of recoveries. The database refuses an exchange from before the latest recovery.
    epoch: i64,
    is_exclusive: bool,
    policy: RedeliveryPolicy,
    /// `None` unless a listener has changed the subscription's topic or selector.
    subscription_changes: Option<Changes>,
    pending: Pending,
    /// The groups that may have more messages than the last exchange had room for.
    busy_groups: HashSet<i64>,
    /// The cursor for message ids. A claim skips all lower ids, which saves reading the dead rows
    /// that vacuum has not removed yet.
    floor_id: i64,
    /// The cursor for delays, in milliseconds since the Unix epoch. A claim skips the delays that
    /// ended before this time. This cursor is reset whenever `floor_id` is reset.
    floor_due_ms: i64,
    /// Whether the receiver has seen a message with a group. From then on, its exchanges lock the
    /// queue exclusively, and so take turns with the queue's other receivers.
    has_groups: bool,
    /// How many extra messages a claim reads. The value adapts to the number of messages that
    /// recent claims had to park.
    lookahead: i32,
    /// Whether the next claim serves the groups round-robin before it takes the oldest messages.
    /// While the queue has a backlog, every second claim does so.
    is_rotation_due: bool,
    /// The group that the round-robin has visited last.
    rotation: i64,
    /// Whether the next claim starts with the retries that are due. They take turns with the other
    /// messages.
    is_retry_turn: bool,
    /// Whether this receiver has neither claimed retries nor seen a message handled.
    is_new: bool,
    /// Whether a claim has left due retries behind, and no retry has been handled since.
    has_passed_retries: bool,
    /// Whether a claim may find a message.
    has_more: bool,
    /// The time at which the queue's next delayed message is due.
    next_due: Option<Instant>,
    exchanged_at: Instant,
}

/// What the next exchange must store.
#[derive(Default)]
struct Pending {
    consumed: Vec<i64>,
    changes: HashMap<i64, Change>,
    /// The groups that can continue now, and that may have parked messages.
    freed_groups: HashSet<i64>,
    /// Whether `changes` returns messages that another receiver can claim at once.
    has_returns: bool,
}

impl Pending {
    /// Returns whether a second statement deletes the consumed messages.
    fn deletes_aside(&self, demand: &Demand) -> bool {
        self.consumed.len().min(demand.messages) >= MIN_PARALLEL_MESSAGES
    }
}

/// The new state of a row.
struct Change {
    state: &'static str,
    failures: u32,
    flags: i16,
    retry_at: Option<Instant>,
    error: Option<Vec<u8>>,
}

/// How many messages an exchange may claim.
#[derive(Default)]
struct Demand {
    messages: usize,
    per_group: usize,
    busy_groups: HashSet<i64>,
    /// Whether the claim may serve the groups round-robin. This needs several workers, because
    /// there is then no order to keep between different groups.
    may_rotate: bool,
}

impl Demand {
    fn of(window: &Window<Tag>) -> Self {
        let messages = window.room().min(MAX_CLAIM_MESSAGES);
        let may_rotate = window.has_competing_consumers();
        let limit = if may_rotate {
            MAX_GROUP_MESSAGES
        } else {
            MAX_CLAIM_MESSAGES
        };
        let busy_groups = window.busy_keys().map(u64::cast_signed).collect();
        Self {
            messages,
            per_group: window.room_for_key().min(limit),
            busy_groups,
            may_rotate,
        }
    }
}

impl PostgresReceiver {
    pub(crate) fn new(
        instance: Arc<Instance>,
        client: Arc<Client>,
        consumer: i64,
        queue: String,
        subscription: &Subscription,
        subscription_changes: Option<Changes>,
    ) -> Self {
        let watch = Arc::new(Watch::new(subscription, queue, consumer));
        instance.add_watch(&watch);
        let is_retry_turn = client.is_retry_turn.load(Ordering::Relaxed);

        Self {
            instance,
            client,
            watch,
            consumer,
            epoch: 0,
            is_exclusive: subscription.is_exclusive,
            policy: subscription
                .redelivery
                .apply_to(&RedeliveryPolicy::default()),
            subscription_changes,
            pending: Pending::default(),
            busy_groups: HashSet::new(),
            floor_id: 0,
            floor_due_ms: 0,
            has_groups: false,
            lookahead: 0,
            is_rotation_due: false,
            rotation: i64::MIN,
            is_retry_turn,
            is_new: true,
            has_passed_retries: false,
            has_more: true,
            next_due: None,
            exchanged_at: Instant::now(),
        }
    }

    /// Records the new state of a message's row, for the next exchange to store.
    fn change(&mut self, message: &Incoming<Tag>, state: &'static str, is_running: bool) {
        let mut flags = 0;
        for (flag, is_set) in [
            (IS_REDELIVERED, message.is_redelivered),
            (HAS_FAILED_CONVERSION, message.has_failed_conversion),
            (WAS_IN_CRASH, message.was_in_crash),
            (IS_RUNNING, is_running),
        ] {
            if is_set {
                flags |= flag;
            }
        }

        let error = message.last_error.as_deref().map(error_text);
        let change = Change {
            state,
            failures: message.failures,
            flags,
            retry_at: message.retry_at,
            error,
        };
        self.pending.changes.insert(message.tag.claim.id, change);
    }

    fn release_all(&mut self, messages: Vec<Incoming<Tag>>, is_closing: bool) {
        for message in messages {
            if is_closing && self.takes_turns(&message) {
                // The retry has an old id. In the state `ready`, it would come before all other
                // messages instead of taking turns with them.
                self.change(&message, "retrying", false);
                // Reset the cursors, because the retry's delay ended before `floor_due_ms`.
                self.floor_id = 0;
            } else {
                self.change(&message, "ready", false);
            }
            self.pending.freed_groups.extend(message.tag.group);
            self.pending.has_returns = true;
        }
    }

    /// Returns whether `message` is a due retry that other messages may pass.
    fn takes_turns(&self, message: &Incoming<Tag>) -> bool {
        let cause = if message.failures == 0 {
            CauseKind::Postponed
        } else {
            CauseKind::Failure
        };
        message.tag.is_retry
            && message.retry_at.is_none()
            && !self.policy.blocks_consumer(cause, message.key.is_some())
    }

    /// Records that the message of `tag` has had its turn.
    fn on_handled(&mut self, tag: &Tag) {
        self.is_new = false;
        self.has_passed_retries &= !tag.is_retry;
        self.client
            .is_retry_turn
            .store(self.has_passed_retries, Ordering::Relaxed);
    }

    fn should_claim(&self, window: &Window<Tag>) -> bool {
        self.can_claim(window) && self.refill_at(window) <= Instant::now()
    }

    /// Returns the earliest time at which to run an exchange only to claim messages.
    ///
    /// A handler that deletes its message in its own transaction leaves the receiver nothing to
    /// store. Claiming a replacement at once would add a second commit for each such message, so
    /// claims are batched.
    fn refill_at(&self, window: &Window<Tag>) -> Instant {
        let (half_empty, consumers) = window.half_empty_consumers();
        if half_empty * 10 >= consumers {
            self.exchanged_at
        } else if half_empty > 0 {
            self.exchanged_at + URGENT_REFILL_INTERVAL
        } else {
            self.exchanged_at + REFILL_INTERVAL
        }
    }

    fn can_claim(&self, window: &Window<Tag>) -> bool {
        window.has_demand()
            && !self.watch.is_suspended()
            && (self.has_more || self.has_freed_group(window))
    }

    fn has_pending(&self) -> bool {
        let Pending {
            consumed,
            changes,
            freed_groups,
            ..
        } = &self.pending;
        !consumed.is_empty() || !changes.is_empty() || !freed_groups.is_empty()
    }

    /// Runs one exchange for the demand of `window`, and pushes the claimed messages into the
    /// window.
    async fn exchange_for(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        let mut demand = Demand::of(window);
        let per_group = demand.per_group;
        let wants_messages = demand.messages > 0;
        if wants_messages && self.is_retry_turn && take(&mut self.is_new) {
            // Claim only one retry, because this receiver may be closed after a single message. If
            // it claimed several retries, the oldest retry would run every time.
            demand.messages = 1;
        }

        self.exchanged_at = Instant::now();
        let row = self
            .exchange(demand)
            .await
            .map_err(|failure| self.client.error(failure))?;
        let groups = self
            .push_claimed(&row, window)
            .map_err(|error| self.client.error(error))?;
        if wants_messages {
            self.pass_turn(&row, window)
                .map_err(|error| self.client.error(error))?;
        }

        let mut counts = HashMap::<i64, usize>::new();
        for group in groups.into_iter().flatten() {
            let count = counts.entry(group).or_default();
            *count += 1;
            if *count == per_group {
                self.busy_groups.insert(group);
            }
        }
        Ok(())
    }

    /// Decides whether the next claim starts with the retries that are due.
    ///
    /// The retries get their turn once a claim has taken an ordinary message, or has found no more
    /// messages. A message that waits behind a retry in the same group does not count as an
    /// ordinary message, because it returns to the queue with that retry.
    fn pass_turn(&mut self, row: &PgRow, window: &Window<Tag>) -> sqlx::Result<()> {
        self.is_retry_turn = false;
        if !row.try_get::<bool, _>("has_due_retries")? {
            return Ok(());
        }

        self.has_passed_retries = true;
        let claimed: Vec<i64> = row.try_get::<Option<_>, _>("ids")?.unwrap_or_default();
        let claimed: HashSet<i64> = claimed.into_iter().collect();
        let retried: HashSet<i64> = window
            .tags()
            .filter(|tag| tag.is_retry)
            .filter_map(|tag| tag.group)
            .collect();
        let is_other =
            |tag: &Tag| !tag.is_retry && tag.group.is_none_or(|group| !retried.contains(&group));

        self.is_retry_turn = !self.has_more
            || window
                .tags()
                .any(|tag| claimed.contains(&tag.claim.id) && is_other(tag));
        self.has_more = true;
        Ok(())
    }

    /// Returns whether a consumer has room again for a group that was busy. A consumer in a
    /// transaction can regain room without settling any message.
    fn has_freed_group(&self, window: &Window<Tag>) -> bool {
        window
            .busy_keys()
            .filter(|key| self.busy_groups.contains(&key.cast_signed()))
            .count()
            < self.busy_groups.len()
    }

    /// Stores the pending changes, and returns the newly claimed messages as one row of arrays.
    async fn exchange(&mut self, mut demand: Demand) -> Result<PgRow, Failure> {
        let mut pending = take(&mut self.pending);
        if pending.deletes_aside(&demand) {
            // Until the separate deletion commits, another receiver may park more messages of these
            // groups. The next exchange therefore frees the groups again.
            self.pending.freed_groups.clone_from(&pending.freed_groups);
        }

        // Do not free a busy group, because its messages would only be parked again. The group is
        // freed as soon as it is no longer busy.
        pending.freed_groups.extend(replace(
            &mut self.busy_groups,
            take(&mut demand.busy_groups),
        ));
        pending
            .freed_groups
            .retain(|group| !self.busy_groups.contains(group));

        let mut retries = Retries::new();
        retries.has_outcomes = !pending.consumed.is_empty() || !pending.changes.is_empty();
        loop {
            let failure = match self.try_exchange(&pending, &demand, retries.timeout).await {
                Ok(row) => return Ok(row),
                Err(failure) => failure,
            };
            self.watch.health.doubt(failure.to_string());
            self.watch.request_recovery();
            retries.pause(&self.instance, &self.client, failure).await?;
        }
    }

    /// Makes the claims in the database match the messages that this receiver knows of, and starts
    /// a new epoch.
    async fn recover(&mut self, pending: &Pending, timeout: Duration) -> Result<(), Failure> {
        self.epoch += 1;
        self.floor_id = 0;

        let database = &self.instance.database;
        let statement = database
            .statement("SELECT corriere.queue_recover($1, $2, $3, $4, $5, $6)")
            .bind(&self.watch.queue)
            .bind(self.consumer)
            .bind(self.epoch)
            .bind(self.client.claims.ids_of(self.consumer))
            .bind(&pending.consumed)
            .bind(Vec::from_iter(pending.changes.keys().copied()));
        database.fetch_within(timeout, &statement).await?;

        self.watch.health.confirm();
        Ok(())
    }

    /// Forgets the messages that wait in the window, because an operator has changed their rows.
    ///
    /// A recovery then returns these messages to the queue without overwriting the operator's
    /// change. The next claim reads them again.
    async fn reload(&mut self, window: &mut Window<Tag>) -> Result<(), Failure> {
        if self.has_pending() {
            self.exchange(Demand::default()).await?;
        }

        let database = &self.instance.database;
        let statement = database
            .statement("UPDATE corriere.queue_consumers SET must_reload = false WHERE id = $1");
        self.instance
            .fetch_all(&self.client, statement.bind(self.consumer))
            .await?;

        for message in window.abandon_delays() {
            self.pending.freed_groups.extend(message.tag.group);
        }
        self.watch.request_recovery();
        Ok(())
    }

    async fn try_exchange(
        &mut self,
        pending: &Pending,
        demand: &Demand,
        timeout: Duration,
    ) -> Result<PgRow, Failure> {
        if self.watch.take_recovery() {
            self.recover(pending, timeout).await?;
        }

        let (consumed, deleted_aside): (&[i64], &[i64]) = if pending.deletes_aside(demand) {
            (&[], &pending.consumed)
        } else {
            (&pending.consumed, &[])
        };
        let rotates = self.is_rotation_due && demand.may_rotate;
        let now = Instant::now();
        let (ids, changes): (Vec<i64>, Vec<&Change>) = pending.changes.iter().unzip();
        let delay = |change: &&Change| {
            change
                .retry_at
                .map(|due| millis(due.saturating_duration_since(now)))
        };

        // Read the final id before the claim, so that the claim is certain to see every message up
        // to this id.
        let final_id = self.instance.final_id();
        let floor_id = self.floor_id.min(self.watch.take_lowest_id());

        let database = &self.instance.database;
        let statement = database
            .statement(
                "CALL corriere.queue_exchange($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, \
                 $11, $12, $13, $14, $15, $16, $17, $18, $19, $20)",
            )
            .bind(&self.watch.queue)
            .bind(self.consumer)
            .bind(self.epoch)
            .bind(consumed)
            .bind(ids)
            .bind(Vec::from_iter(changes.iter().map(|change| change.state)))
            .bind(Vec::from_iter(changes.iter().map(|change| {
                i32::try_from(change.failures).unwrap_or(i32::MAX)
            })))
            .bind(Vec::from_iter(changes.iter().map(|change| change.flags)))
            .bind(Vec::from_iter(changes.iter().map(delay)))
            .bind(Vec::from_iter(
                changes.iter().map(|change| change.error.as_deref()),
            ))
            .bind(Vec::from_iter(pending.freed_groups.iter().copied()))
            .bind(Vec::from_iter(self.busy_groups.iter().copied()))
            .bind(demand.messages as i32)
            .bind(demand.per_group.max(1) as i32)
            .bind(self.lookahead)
            .bind(self.is_retry_turn)
            .bind(rotates.then_some(self.rotation))
            .bind(floor_id)
            .bind(self.has_groups)
            .bind(if floor_id == 0 { 0 } else { self.floor_due_ms });

        let (rows, ()) = tokio::try_join!(
            database.fetch_within(timeout, &statement),
            self.delete(deleted_aside, timeout)
        )?;
        let row = only_row(rows)?;

        self.floor_id = row
            .try_get::<Option<i64>, _>("floor_id")?
            .unwrap_or(i64::MAX)
            .min(final_id + 1);
        self.floor_due_ms = row.try_get("floor_due_ms")?;
        self.has_groups = row.try_get("has_groups")?;
        self.has_more = row.try_get("has_more")?;
        if demand.messages > 0 {
            let parked: i32 = row.try_get("parked")?;
            self.lookahead = (self.lookahead / 2 + 2 * parked).min(MAX_LOOKAHEAD_MESSAGES);
            self.rotation = row
                .try_get::<Option<i64>, _>("rotation")?
                .unwrap_or(self.rotation);
            self.is_rotation_due = self.has_groups && self.has_more && !rotates;
        }

        let next_delay: Option<i64> = row.try_get("next_delay_ms")?;
        self.next_due = next_delay.map(|delay| {
            Instant::now()
                + if delay > 0 {
                    duration(delay)
                } else {
                    OVERDUE_INTERVAL
                }
        });
        report_discarded(
            DiscardReason::Superseded,
            &self.watch.destination,
            row.try_get("replaced")?,
        );
        Ok(row)
    }

    async fn delete(&self, consumed: &[i64], timeout: Duration) -> Result<(), Failure> {
        if consumed.is_empty() {
            return Ok(());
        }
        let database = &self.instance.database;
        let statement = database
            .statement("SELECT corriere.queue_settle($1, $2, '{}', '{}', '{}', '{}', '{}', '{}')");
        database
            .fetch_within(timeout, &statement.bind(self.consumer).bind(consumed))
            .await
            .map(drop)
    }

    /// Pushes the messages that an exchange has claimed into `window`, and returns the group of
    /// each message.
    fn push_claimed(
        &self,
        row: &PgRow,
        window: &mut Window<Tag>,
    ) -> sqlx::Result<Vec<Option<i64>>> {
        let ids: Vec<i64> = row.try_get::<Option<_>, _>("ids")?.unwrap_or_default();
        if ids.is_empty() {
            return Ok(Vec::new());
        }

        let groups: Vec<Option<i64>> = row.try_get("group_keys")?;
        let failures: Vec<i32> = row.try_get("failure_counts")?;
        let flags: Vec<i16> = row.try_get("flag_sets")?;
        let delays: Vec<Option<i64>> = row.try_get("delays_ms")?;
        let bodies: Vec<Vec<u8>> = row.try_get("bodies")?;
        let priorities: Vec<i16> = row.try_get("priorities")?;
        let headers: Vec<String> = row.try_get("header_sets")?;

        let mut contents = Vec::from_iter(headers.into_iter().zip(bodies).enumerate());
        contents.sort_by_key(|(index, _)| (Reverse(priorities[*index]), ids[*index]));
        for (index, (headers, body)) in contents {
            let stored = Stored {
                headers,
                body: Bytes::from(body),
            };
            let decoded = decode(&stored);
            let is_damaged = decoded.is_none();
            let message = decoded.unwrap_or_else(|| Message::from_bytes(stored.body));

            let is_retry = delays[index].is_some();
            let tag = self.client.claims.add(
                ids[index],
                self.consumer,
                groups[index],
                is_retry,
                &message,
            );
            let mut incoming = Incoming::new(tag, message);
            incoming.key = groups[index].map(i64::cast_unsigned);
            incoming.failures = failures[index].unsigned_abs();
            incoming.is_redelivered = flags[index] & IS_REDELIVERED != 0;
            incoming.has_failed_conversion = flags[index] & HAS_FAILED_CONVERSION != 0;
            incoming.was_in_crash = flags[index] & WAS_IN_CRASH != 0;
            incoming.retry_at = delays[index]
                .filter(|delay| *delay > 0)
                .map(|delay| Instant::now() + duration(delay));

            if is_damaged {
                window.dead_letter(
                    incoming,
                    Cause::failure("the stored message cannot be decoded"),
                );
            } else if let Some(changes) = &self.subscription_changes {
                changes.push(ids[index], incoming, window);
            } else {
                window.push(incoming);
            }
        }

        Ok(groups)
    }

    async fn end(&mut self) -> Result<(), Failure> {
        let has_returns = !self.pending.changes.is_empty() || self.has_groups || self.is_exclusive;
        if self.has_pending() || !self.busy_groups.is_empty() {
            self.exchange(Demand::default()).await?;
        }

        let database = &self.instance.database;
        let statement = database
            .statement("SELECT corriere.queue_end_consumer($1, 'closed')")
            .bind(self.consumer);
        let discarded = self
            .instance
            .fetch_one(&self.client, statement)
            .await?
            .try_get(0)?;
        report_discarded(
            DiscardReason::SubscriberClosed,
            &self.watch.destination,
            discarded,
        );

        if has_returns {
            self.instance.announce_returns();
        }
        Ok(())
    }
}

#[async_trait]
impl Receiver for PostgresReceiver {
    type Tag = Tag;

    const STORES_ATTEMPTS: bool = true;

    // On PostgreSQL, releasing a message does not use up an attempt, and another process may be
    // idle. So release surplus messages early.
    const SURPLUS_LINGER: Duration = Duration::from_secs(1);

    // In a loop of a template's receives, one exchange deletes a message and claims the next.
    const ACK_LINGER: Option<Duration> = Some(Duration::from_millis(1));

    async fn receive(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        if self.should_claim(window) {
            return Ok(());
        }

        let can_claim = self.can_claim(window);
        let refill_at = self.refill_at(window);
        tokio::select! {
            () = self.watch.signalled() => {}
            () = sleep_until(refill_at), if can_claim => {}
            () = sleep_until(self.next_due.unwrap_or_else(Instant::now)), if self.next_due.is_some() => {}
        }
        Ok(())
    }

    async fn drain(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        // Another receiver may have returned a message since the last poll.
        self.floor_id = 0;
        self.has_more = true;
        while self.has_more && window.has_demand() {
            self.exchange_for(window).await?;
        }
        Ok(())
    }

    async fn acknowledge(
        &mut self,
        tags: Vec<Tag>,
        _window: &mut Window<Tag>,
    ) -> Result<(), ProviderError> {
        for tag in tags {
            self.on_handled(&tag);
            self.pending.changes.remove(&tag.claim.id);
            self.pending.freed_groups.extend(tag.group);
            if !tag.claim.is_deleted() {
                self.pending.consumed.push(tag.claim.id);
            }
        }
        Ok(())
    }

    async fn acknowledge_durably(
        &mut self,
        tag: Tag,
        window: &mut Window<Tag>,
    ) -> Result<bool, ProviderError> {
        // An ordinary acknowledgement is already durable. `adjust` stores it, and the kit confirms
        // it only afterwards.
        self.acknowledge(vec![tag], window).await?;
        Ok(true)
    }

    async fn release(
        &mut self,
        messages: Vec<Incoming<Tag>>,
        window: &mut Window<Tag>,
    ) -> Result<(), ProviderError> {
        self.release_all(messages, window.prefetch() == 0);
        Ok(())
    }

    fn record_attempt(&mut self, message: &Incoming<Tag>, is_running: bool) {
        self.change(message, "claimed", is_running);
    }

    fn postpone(&mut self, message: Incoming<Tag>) {
        self.on_handled(&message.tag);
        self.change(&message, "retrying", false);
        // Free the group in case the row is gone. That happens if a commit that seemed to fail has
        // in fact succeeded.
        self.pending.freed_groups.extend(message.tag.group);
    }

    async fn adjust(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        let destination = &self.watch.destination;
        if !destination.is_temporary() && (destination.is_topic() || window.prefetch() > 0) {
            self.client.mark_listening();
        }

        if self.watch.take_reload() {
            Box::pin(self.reload(window))
                .await
                .map_err(|failure| self.client.error(failure))?;
        }

        let is_due = self
            .next_due
            .take_if(|due| *due <= Instant::now())
            .is_some();
        self.has_more |= self.watch.take_wakeup() || is_due;
        if !self.has_pending() && !self.watch.needs_recovery() && !self.should_claim(window) {
            return Ok(());
        }

        let has_returns = self.pending.has_returns;
        self.exchange_for(window).await?;
        if has_returns {
            self.instance.announce_returns();
        }
        Ok(())
    }

    fn has_surplus(&self, window: &Window<Tag>) -> bool {
        window.has_spare_messages()
    }

    fn blocks_others(&self) -> bool {
        self.is_exclusive
    }

    async fn close(&mut self, unsettled: Vec<Incoming<Tag>>) -> Result<(), ProviderError> {
        self.release_all(unsettled, true);
        self.end()
            .await
            .map_err(|failure| self.client.error(failure))
    }
}
