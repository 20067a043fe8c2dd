//! Consumes one RabbitMQ queue, and adapts the AMQP consumers to what the local consumers need.
//!
//! AMQP cannot resize a consumer's prefetch window, and the [reader] must not cancel a consumer
//! that holds messages. A listener's window therefore changes in these ways:
//!
//! - For several workers, it grows by another consumer.
//! - For one worker, a second consumer would break the order after a crash. The acks are withheld
//!   for a moment, so that the window runs empty and a larger one can replace it.
//! - It shrinks when it runs empty, or by closing its channel once none of its messages is running.
//!
//! A replacement would give away the turn of a single active consumer, and delete an auto-delete
//! queue. Unless its queue is known to be neither, a listener therefore has a *fixed* window, and
//! fetches single messages from beyond it to pass waiting retries.

mod channel;
mod prefetch;
mod reader;
mod returns;
mod surplus;

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::{Cause, LagGauge, ProviderError, SubscriptionKind};
use corriere_core::{Destination, DiscardReason, Message};
use corriere_provider_kit::{Incoming, Receiver, Subscription, Window, invalid_destination};
use futures_util::FutureExt;
use lapin::Connection;
use lapin::message::Delivery;
use lapin::types::ShortString;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::channel::Disposition;
use self::reader::{Fetched, QueueReader, TRANSIT_TIMEOUT, Tag};
use self::returns::{FetchMode, Returns};
use self::surplus::Surplus;
use crate::connector::Connector;
use crate::direct_reply::Replies;
use crate::error::REPLY_SUCCESS;
use crate::queue_settings::{Kind, QueueSettings};
use crate::subscriptions::FormerTopics;
use crate::topology::{Topology, inspect};
use crate::{letter, message, names};

/// The factor by which a listener may hold more than its workers ask for.
const OVERSIZE_FACTOR: usize = 4;
/// How long a listener keeps an oversized window if nobody else wants its messages. They must not
/// reach RabbitMQ's `consumer_timeout`, which is 30 minutes by default.
const MAX_OVERSIZE_TIME: Duration = Duration::from_secs(300);
/// The number of extra messages for waiting retries in a fixed window, if the queue allows no
/// fetching beyond the window.
const RETRY_ROOM: u16 = 32;
/// The time between two fetches beyond the window while the queue is empty, if no additional
/// consumer can wait for a message. Beside a fixed window, it might never be served.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time between checks whether a window that may grow is what limits its listener. Each takes
/// two round trips.
const GROWTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long acks are withheld so that one worker's window can grow. A window that is too small
/// holds less than 100 ms of work.
const GROWTH_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a quorum queue's window stays idle before it is replaced. If the queue is deleted and
/// recreated at once, RabbitMQ 3 neither cancels nor serves its consumers, and no request shows it.
/// A message that arrives during the replacement is returned, so this is no usual period of a job.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(23);
/// How long a fixed window stays full before the first warning, and between further warnings.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(5);
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(60);
const LAG_INTERVAL: Duration = Duration::from_secs(5);

/// A delivery that has not been acknowledged.
pub(crate) struct Unacked {
    /// The delivery's tag, or `None` for a direct reply, which RabbitMQ does not track.
    tag: Option<Tag>,
    was_returned: bool,
}

impl Unacked {
    fn is_prefetched(&self) -> bool {
        self.tag.is_some_and(|tag| !tag.is_pulled)
    }
}

/// What a request has revealed about the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Supply {
    /// A message has arrived, or a consumer will receive the next one.
    More,
    Empty,
}

pub(crate) struct RabbitReceiver {
    connector: Arc<Connector>,
    connection: Arc<Connection>,
    /// Whether the receiver may have missed the deletion of its queue, because it did not consume.
    may_be_unbound: bool,
    subscription: Subscription,
    former_topics: FormerTopics,
    kind: Kind,
    /// Whether the first AMQP consumer must stay, and with it the size of the window.
    is_fixed: bool,
    /// The message that has shown the queue to have no single active consumer, until the window
    /// takes it.
    probed: Option<(Tag, Delivery)>,
    /// The time before which the receiver does not ask the empty queue again.
    poll_at: Option<Instant>,
    /// Whether the listener has one worker, and the queue had no other consumer when it started.
    is_only_worker: bool,
    returns: Returns,
    reader: QueueReader,
    /// The source of messages in place of the reader, if the queue gets direct replies.
    replies: Option<Replies>,
    next_growth_check: Instant,
    /// The time until which acks are withheld, so that a larger window can follow.
    growth_deadline: Option<Instant>,
    /// The time at which the window last settled a message or was renewed.
    active_at: Instant,
    /// The latest time at which the listener held no more than it may.
    fitted_at: Instant,
    surplus: Surplus,
    /// Whether a message has been settled since the listener last paused.
    is_advancing: bool,
    /// The number of the queue's consumers in all processes, as of the latest measurement of the
    /// lag.
    queue_consumers: Arc<AtomicU32>,
    /// The time of the next warning. Set only while a fixed window keeps its consumer from working.
    warn_at: Option<Instant>,
    /// Stops the task that measures the lag.
    _lag_guard: DropGuard,
}

#[async_trait]
impl Receiver for RabbitReceiver {
    type Tag = Unacked;

    async fn receive(&mut self, window: &mut Window<Unacked>) -> Result<(), ProviderError> {
        if let Some(replies) = &self.replies {
            let reply = replies
                .lock()
                .await
                .recv()
                .await
                .ok_or(ProviderError::ConnectionLost)?;
            window.push(self.incoming(None, reply));
            return Ok(());
        }

        if !self.needs_request(window) {
            let wakeup = match self.returns.fetch_mode {
                FetchMode::Isolating(until) => Some(until),
                FetchMode::Single | FetchMode::Prefetching => {
                    let times = [
                        self.growth_deadline,
                        self.surplus.deadline,
                        self.warn_at,
                        self.poll_at,
                        self.renew_at(window),
                    ];
                    times.into_iter().flatten().min()
                }
            };
            let delivery = tokio::select! {
                delivery = self.reader.next() => delivery.map_err(|error| self.report(&error))?,
                () = sleep_until(wakeup.unwrap_or_else(Instant::now)), if wakeup.is_some() => return Ok(()),
            };
            self.accept(delivery, window);
        }
        self.receive_buffered(window)
            .map_err(|error| self.report(&error))
    }

    async fn drain(&mut self, window: &mut Window<Unacked>) -> Result<(), ProviderError> {
        self.restore_bindings(window).await?;
        self.fill(window).await.map_err(|error| self.report(&error))
    }

    async fn acknowledge(
        &mut self,
        tags: Vec<Unacked>,
        window: &mut Window<Unacked>,
    ) -> Result<(), ProviderError> {
        self.settle(tags, Disposition::Acknowledge, window)
            .await
            .map_err(|error| self.report(&error))
    }

    async fn reject(
        &mut self,
        tag: Unacked,
        window: &mut Window<Unacked>,
    ) -> Result<(), ProviderError> {
        self.settle(vec![tag], Disposition::Reject, window)
            .await
            .map_err(|error| self.report(&error))
    }

    async fn release(
        &mut self,
        messages: Vec<Incoming<Unacked>>,
        window: &mut Window<Unacked>,
    ) -> Result<(), ProviderError> {
        if self.replies.is_some() {
            DiscardReason::UnroutableReply.count(messages.len() as u64);
        }
        if !window.has_demand() {
            self.reader
                .stop_waiting()
                .await
                .map_err(|error| self.report(&error))?;
        }

        self.may_be_unbound = true;
        if self.is_resizable(window) && window.prefetch() > 0 {
            let shrunk = self.shrink(messages, window).await;
            return shrunk.map_err(|error| self.report(&error));
        }

        let mut tags = tags_of(messages.into_iter().chain(self.surplus.take()));
        if !window.has_consumers() {
            tags.extend(self.collect_for_close().await?);
        }
        self.reader
            .release(tags)
            .await
            .map_err(|error| self.report(&error))
    }

    async fn adjust(&mut self, window: &mut Window<Unacked>) -> Result<(), ProviderError> {
        if self.subscription.is_exclusive && window.prefetch() == 0 && window.has_demand() {
            let reason = "an exclusive consumer on RabbitMQ needs a prefetch of at least 1";
            return Err(invalid_destination(&self.subscription.destination, reason));
        }
        self.restore_bindings(window).await?;
        self.match_demand(window)
            .await
            .map_err(|error| self.report(&error))?;
        self.warn_if_stalled(window);
        Ok(())
    }

    fn has_surplus(&self, window: &Window<Unacked>) -> bool {
        // Flushing acks can requeue a message, which must happen before the application opens its
        // next consumer.
        if !window.has_consumers() && self.reader.may_hold_acks() {
            return true;
        }
        let prefetch = self.prefetch(window);
        let is_unused = (prefetch == 0 && !window.is_reserved()) || self.reader.is_idle();
        (self.reader.prefetch() > prefetch && is_unused) || self.holds_too_many(window)
    }

    fn is_isolating(&self) -> bool {
        matches!(self.returns.fetch_mode, FetchMode::Isolating(_))
    }

    fn keeps_messages(&self) -> bool {
        !self.subscription.is_private() && !self.subscription.destination.is_temporary()
    }

    async fn close(&mut self, unsettled: Vec<Incoming<Unacked>>) -> Result<(), ProviderError> {
        let collected = self.collect_for_close().await?;
        if self.subscription.is_ordered && self.reader.uses_both_channels() {
            let mut tags = tags_of(unsettled.into_iter().chain(self.surplus.take()));
            tags.extend(collected);
            self.reader
                .release(tags)
                .await
                .map_err(|error| self.report(&error))?;
        }

        self.reader
            .close()
            .await
            .map_err(|error| self.report(&error))?;
        if self.subscription.is_private() {
            let deleted = self
                .reader
                .delete_queue(&self.subscription.destination)
                .await;
            deleted.map_err(|error| self.report(&error))?;
        }
        Ok(())
    }
}

impl RabbitReceiver {
    pub(crate) async fn open(
        connector: &Arc<Connector>,
        connection: &Arc<Connection>,
        queue: &ShortString,
        subscription: &Subscription,
        mut settings: QueueSettings,
        is_only_worker: bool,
        replies: Option<Replies>,
    ) -> lapin::Result<Self> {
        let is_exclusive_queue =
            subscription.is_private() || subscription.destination.is_temporary();
        let is_listener = subscription.redelivery.listener.is_some();
        let mut reader = QueueReader::new(connection, queue, is_exclusive_queue);
        let mut probed = None;
        if is_listener && settings.kind == Kind::Quorum && settings.is_single_active.is_none() {
            let fetched = reader.get().await?;
            settings.is_single_active = Some(reader.refuses_get);
            if let Fetched::Message(delivery) = fetched {
                probed = Some(*delivery);
            }
        }

        let is_single_active = settings.is_single_active == Some(true);
        reader.refuses_get = is_single_active && settings.kind == Kind::Quorum;
        let is_ordinary =
            settings.is_single_active == Some(false) && !settings.kind.may_auto_delete();
        let is_fixed = subscription.is_exclusive || (is_listener && !is_ordinary);
        let mut subscription = subscription.clone();
        if is_listener && is_single_active && !subscription.destination.is_topic() {
            // The destination of its messages tells the listener that no other process may run
            // their retries.
            let exclusive = Destination::queue(&format!("{queue}?consumer.exclusive=true"));
            subscription.destination = exclusive.unwrap_or(subscription.destination);
        }

        let queue_consumers = Arc::default();
        let stopped = CancellationToken::new();
        if !is_exclusive_queue {
            let lag = subscription.lag.clone();
            connector.context.spawn(measure_lag(
                Arc::clone(connection),
                queue.clone(),
                lag,
                Arc::clone(&queue_consumers),
                stopped.clone(),
            ));
        }

        Ok(Self {
            connector: Arc::clone(connector),
            connection: Arc::clone(connection),
            may_be_unbound: true,
            returns: Returns::new(
                &subscription,
                settings,
                connector.endpoint.delivery_limit,
                is_fixed,
            ),
            subscription,
            former_topics: FormerTopics::default(),
            kind: settings.kind,
            is_fixed,
            probed,
            poll_at: None,
            is_only_worker,
            replies,
            next_growth_check: Instant::now(),
            growth_deadline: None,
            active_at: Instant::now(),
            fitted_at: Instant::now(),
            surplus: Surplus::new(),
            is_advancing: false,
            queue_consumers,
            reader,
            warn_at: None,
            _lag_guard: stopped.drop_guard(),
        })
    }

    /// Converts `error`, and notes if the deletion of the queue may have caused it.
    fn report(&self, error: &lapin::Error) -> ProviderError {
        if reader::is_cancellation(error) {
            let creation = &self.connector.context.options().creation;
            creation.note_event(self.reader.queue().as_str(), std::time::SystemTime::now());
        }
        self.connector.report(error)
    }

    pub(crate) fn with_former_topics(mut self, topics: FormerTopics) -> Self {
        self.former_topics = topics;
        self
    }

    /// Binds a listener's configured queue when the listener starts or resumes.
    async fn restore_bindings(&mut self, window: &Window<Unacked>) -> Result<(), ProviderError> {
        let destination = &self.subscription.destination;
        if self.subscription.redelivery.listener.is_none() || destination.is_topic() {
            return Ok(());
        }

        self.may_be_unbound |= !window.has_open_consumers();
        if window.has_demand() && take(&mut self.may_be_unbound) {
            Topology::new(Arc::clone(&self.connection))
                .restore_configured(&self.connector, &self.subscription)
                .await?;
        }
        Ok(())
    }

    /// Returns the prefetch count to request from RabbitMQ.
    fn prefetch(&self, window: &Window<Unacked>) -> u16 {
        let wanted = u16::try_from(window.prefetch()).unwrap_or(u16::MAX);
        if !self.is_fixed || !window.is_reserved() {
            return wanted;
        }
        if wanted == 0 && !window.has_demand() && !self.kind.may_auto_delete() {
            // A listener that has paused lets a standby work.
            return 0;
        }
        match self.reader.prefetch() {
            0 => self.fixed_size(wanted),
            current => current,
        }
    }

    /// Returns the size of a listener's fixed window, whose first worker asks for `wanted`
    /// messages.
    fn fixed_size(&self, wanted: u16) -> u16 {
        let Subscription {
            options,
            is_exclusive,
            is_ordered,
            ..
        } = &self.subscription;
        // Each deployment returns every prefetched message, which counts towards its delivery
        // limit.
        let may_prefetch =
            !options.has_default_prefetch || (*is_exclusive && self.returns.are_free());
        let share = if may_prefetch { wanted.max(1) } else { 1 };
        let workers = if *is_exclusive {
            1
        } else {
            options.max_workers.try_into().unwrap_or(u16::MAX)
        };
        let needs_room = self.reader.refuses_get && !is_ordered && !self.returns.has_low_limit();
        share
            .saturating_mul(workers.max(1))
            .saturating_add(if needs_room { RETRY_ROOM } else { 0 })
    }

    /// Returns the size of a new window. Workers that are busy with earlier messages enlarge it
    /// when they are free.
    fn window_size(&self, window: &Window<Unacked>) -> u16 {
        let prefetch = self.prefetch(window).max(1);
        if window.has_competing_consumers() && !self.is_fixed {
            room(window).min(prefetch)
        } else {
            prefetch
        }
    }

    /// Returns whether a return would put an ordered listener's messages behind others that
    /// returned with them before.
    fn must_collect(&self) -> bool {
        self.subscription.is_ordered
            && self.kind == Kind::Quorum
            && !self.is_fixed
            && self.surplus.is_empty()
            && self.reader.may_collect(self.returns.affordable())
    }

    /// Takes the messages that must return together with those that the receiver is about to
    /// requeue.
    async fn collect_for_close(&mut self) -> Result<Vec<Tag>, ProviderError> {
        if !self.must_collect() {
            return Ok(Vec::new());
        }
        let collected = self
            .reader
            .collect_returned(self.returns.affordable())
            .await;
        let collected = collected.map_err(|error| self.report(&error))?;
        Ok(collected.into_iter().map(|(tag, _)| tag).collect())
    }

    /// Withdraws the requests that the local consumers no longer need, or asks RabbitMQ for more.
    async fn match_demand(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        if let Some(delivery) = self.probed.take() {
            self.accept(delivery, window);
        }
        self.receive_buffered(window)?;
        self.poll_at.take_if(|due| *due <= Instant::now());
        if let FetchMode::Isolating(until) = self.returns.fetch_mode
            && (until <= Instant::now() || !window.has_runnable_messages())
        {
            self.returns.fetch_mode = FetchMode::Single;
        }

        self.return_surplus(window).await?;
        if self.growth_deadline.is_some_and(|it| it <= Instant::now()) {
            self.growth_deadline = None;
            self.next_growth_check = Instant::now() + GROWTH_CHECK_INTERVAL;
            self.reader.send_withheld_acks().await?;
        }

        if self.is_resizable(window) && self.surplus.is_empty() {
            // A message that has failed did not crash the process, but the process can be killed
            // during its delay.
            if self.is_only_worker
                && self.must_collect()
                && window.failed_and_waiting().next().is_some()
            {
                for delivery in self
                    .reader
                    .collect_returned(self.returns.affordable())
                    .await?
                {
                    self.accept(delivery, window);
                }
            }
            self.follow_listener(window).await?;
        }
        if self.renew_at(window).is_some_and(|it| it <= Instant::now()) {
            self.active_at = Instant::now();
            self.may_be_unbound = true;
            self.close_idle_window(window).await?;
            if self.reader.waits_idly() {
                self.reader.close_pull_channel().await?;
            }
        }

        let prefetch = self.prefetch(window);
        if prefetch == 0 && self.subscription.destination.is_temporary() {
            // The queue may be deleted next. It does not survive its node, so a cancel cannot
            // strand messages.
            for delivery in self.reader.cancel_consumers().await? {
                self.accept(delivery, window);
            }
        }

        self.is_advancing &= window.prefetch() > 0;
        if window.len() <= OVERSIZE_FACTOR * window.prefetch() {
            self.fitted_at = Instant::now();
        }
        if !window.has_demand() {
            self.reader.stop_waiting().await?;
        }
        let expires = matches!(self.subscription.kind, SubscriptionKind::Shared(_));
        if expires
            && prefetch > 0
            && self.reader.prefetch() == 0
            && self.returns.fetch_mode == FetchMode::Prefetching
        {
            // A paused listener has no demand, but its subscription must not expire.
            self.reader.add_consumer(prefetch).await?;
        }

        if self.needs_request(window) && self.request(window).await? == Supply::Empty {
            if self.is_fixed || !self.reader.may_wait() {
                self.poll_at = Some(Instant::now() + POLL_INTERVAL);
            } else {
                self.reader.wait_for_message().await?;
            }
        }
        if !self.surplus.is_empty() {
            let mut retries = window.failed_and_waiting();
            let has_retry = retries.any(|(unacked, _)| unacked.is_prefetched());
            self.surplus.set_costly(window.has_demand() || has_retry);
        }
        Ok(())
    }

    /// Returns whether the window belongs to a listener, and can be replaced by one of another
    /// size.
    fn is_resizable(&self, window: &Window<Unacked>) -> bool {
        let is_listener = window.is_reserved() || self.subscription.redelivery.listener.is_some();
        is_listener && window.has_consumers() && !self.is_fixed && self.reader.prefetch() > 0
    }

    /// Returns the end of the [`RENEWAL_INTERVAL`], if it applies.
    fn renew_at(&self, window: &Window<Unacked>) -> Option<Instant> {
        let is_listener = self.subscription.redelivery.listener.is_some();
        let is_idle = (self.is_resizable(window) && self.reader.prefetched() == 0)
            || (is_listener && !self.is_fixed && self.reader.waits_idly());
        (is_idle && self.kind == Kind::Quorum).then(|| self.active_at + RENEWAL_INTERVAL)
    }

    /// Ends the idle window of a listener that has paused, and prepares the growth of one that has
    /// become faster.
    async fn follow_listener(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        let prefetch = self.prefetch(window);
        if prefetch == 0 {
            self.close_idle_window(window).await?;
            self.may_be_unbound |= self.reader.prefetch() == 0;
            return Ok(());
        }
        if prefetch <= self.reader.prefetch() || !window.has_demand() {
            return Ok(());
        }

        let is_due = self.next_growth_check <= Instant::now();
        if is_due && !self.reader.is_full() {
            // Only a full window grows, but one whose messages are acknowledged as they arrive
            // never looks full.
            self.await_transit(window, GROWTH_CHECK_INTERVAL).await?;
            self.next_growth_check = Instant::now() + GROWTH_CHECK_INTERVAL;
        }
        if is_due && self.reader.is_full() && self.grows_by_replacement(window) {
            self.growth_deadline
                .get_or_insert_with(|| Instant::now() + GROWTH_TIMEOUT);
        }
        Ok(())
    }

    /// Returns whether the window must run empty before a larger one can take its place.
    fn grows_by_replacement(&self, window: &Window<Unacked>) -> bool {
        self.is_resizable(window) && self.reader.prefetch() > 1 && !self.may_add_consumer(window)
    }

    /// Returns whether the listener has no order that a further AMQP consumer could break. RabbitMQ
    /// requeues the messages of one consumer after those of the other.
    fn may_add_consumer(&self, window: &Window<Unacked>) -> bool {
        let passes_retries = || {
            self.is_resizable(window)
                && !self.subscription.is_ordered
                && window.failed_and_waiting().next().is_some()
        };
        window.has_competing_consumers() || passes_retries()
    }

    /// Closes the window if it holds no message, and none is on its way.
    async fn close_idle_window(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        if self.reader.prefetched() == 0 {
            self.await_transit(window, TRANSIT_TIMEOUT).await?;
        }
        if self.reader.prefetched() == 0 {
            self.reader.close_window().await?;
        }
        Ok(())
    }

    /// Sets aside the messages that a listener has prefetched beyond its needs. Until their window
    /// is closed, the workers fetch single messages.
    async fn shrink(
        &mut self,
        messages: Vec<Incoming<Unacked>>,
        window: &mut Window<Unacked>,
    ) -> lapin::Result<()> {
        for incoming in messages {
            // A return would reset the attempts of a retry.
            let is_retry = incoming.failures > 0 || incoming.retry_at.is_some();
            if incoming.tag.is_prefetched() && !is_retry {
                self.surplus.push(incoming);
            } else {
                window.push(incoming);
            }
        }
        self.close_idle_window(window).await
    }

    /// Closes a window that holds only surplus messages, or gives them back to the workers.
    async fn return_surplus(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        if self.surplus.is_empty() {
            return Ok(());
        }
        if self.reader.prefetched() == self.surplus.len() {
            // The last acks can bring a message that has already been returned.
            self.await_transit(window, TRANSIT_TIMEOUT).await?;
        }

        if self.surplus.must_be_kept() {
            for incoming in self.surplus.keep() {
                window.push(incoming);
            }
        } else if self.reader.prefetched() == self.surplus.len() {
            self.surplus.take();
            self.reader.close_window().await?;
        }
        Ok(())
    }

    /// Receives until the AMQP consumers are full or the queue is empty.
    async fn await_transit(
        &mut self,
        window: &mut Window<Unacked>,
        limit: Duration,
    ) -> lapin::Result<()> {
        let deadline = Instant::now() + limit;
        while let Some(delivery) = self.reader.next_in_transit(deadline).await? {
            self.accept(delivery, window);
        }
        Ok(())
    }

    /// Returns `true` if a listener that was fast has become slow, and should let other processes
    /// have its messages. RabbitMQ counts that as a return, so it happens only once to each
    /// message.
    fn holds_too_many(&self, window: &Window<Unacked>) -> bool {
        let has_other_consumers =
            self.queue_consumers.load(Ordering::Relaxed) as usize > self.reader.consumers().max(1);
        // The only worker of a queue must keep its order.
        let may_time_out =
            !self.subscription.is_ordered && self.fitted_at.elapsed() > MAX_OVERSIZE_TIME;
        let limit = OVERSIZE_FACTOR * window.prefetch();
        self.is_advancing
            && window.is_reserved()
            && !self.is_fixed
            && (has_other_consumers || may_time_out)
            && self.surplus.may_begin()
            && limit > 0
            && window.len() > limit
            && window.len() > limit + window.failed_and_waiting().count()
            && (!self.subscription.is_ordered || window.has_spare_messages())
            && !window.tags().any(|unacked| unacked.was_returned)
    }

    async fn settle(
        &mut self,
        tags: Vec<Unacked>,
        disposition: Disposition,
        window: &mut Window<Unacked>,
    ) -> lapin::Result<()> {
        self.receive_buffered(window)?;
        self.warn_at = None;
        self.active_at = Instant::now();
        self.is_advancing = window.prefetch() > 0;

        let prefetch = match self.returns.fetch_mode {
            _ if self.is_fixed => self.reader.prefetch(),
            FetchMode::Prefetching => self.prefetch(window),
            FetchMode::Single | FetchMode::Isolating(_) => 0,
        };
        let tags: Vec<_> = tags.into_iter().filter_map(|unacked| unacked.tag).collect();
        let consumers = self.reader.consumers();
        self.reader.settle(&tags, disposition, prefetch).await?;
        if self.reader.consumers() < consumers {
            // The measurement includes consumers that have ended, which would pass for another
            // process's.
            self.queue_consumers.store(0, Ordering::Relaxed);
        }

        if self.reader.prefetch() == 0 {
            self.growth_deadline = None;
            self.next_growth_check = Instant::now();
        } else if prefetch <= self.reader.prefetch() {
            self.growth_deadline = None;
        }
        if self.growth_deadline.is_none() {
            self.reader.send_withheld_acks().await?;
        }
        Ok(())
    }

    /// Reports a single active consumer that cannot receive until it settles a message. This is not
    /// an error, because the application may be about to commit.
    fn warn_if_stalled(&mut self, window: &Window<Unacked>) {
        let is_working = window.is_reserved() && window.has_runnable_messages();
        let is_stalled = self.is_fixed
            && self.reader.refuses_get
            && self.reader.is_full()
            && window.has_demand()
            && !is_working;
        if !is_stalled {
            if self.warn_at.take().is_some() {
                self.subscription.health.set_stuck(None);
            }
            return;
        }
        let now = Instant::now();
        if *self.warn_at.get_or_insert(now + STALL_WARNING_DELAY) <= now {
            self.warn_at = Some(now + STALL_WARNING_INTERVAL);
            let problem = "a single active consumer on RabbitMQ receives nothing more until it commits or acknowledges; \
                           raise `prefetch` to cover its transactions and delayed redeliveries";
            tracing::warn!(destination = %self.subscription.destination, unsettled = window.len(), "{problem}");
            self.subscription.health.set_stuck(Some(problem.to_owned()));
        }
    }

    /// Returns `true` if a local consumer could take a message, but RabbitMQ will send none unless
    /// asked.
    fn needs_request(&self, window: &Window<Unacked>) -> bool {
        if self.replies.is_some() || matches!(self.returns.fetch_mode, FetchMode::Isolating(_)) {
            return false;
        }
        if !self.reader.is_full() || !window.has_demand() {
            return false;
        }
        let size = usize::from(self.reader.prefetch());
        if size == 0 && (self.is_fixed || window.prefetch() > 0) {
            return true;
        }
        if self.poll_at.is_some() || self.reader.withholds_acks() {
            return false;
        }
        if self.grows_by_replacement(window) {
            // The larger window will meet the demand that comes from the larger prefetch.
            return window.room() > window.prefetch().saturating_sub(size);
        }
        if !self.is_fixed {
            return true;
        }
        // A listener fetches extra messages only for the part of its window that waiting retries
        // occupy.
        let has_its_share = window.is_reserved()
            && window.has_runnable_messages()
            && window.len() >= size + window.failed_and_waiting().count();
        !self.reader.refuses_get && !has_its_share
    }

    /// Starts an AMQP consumer or, if the prefetch window is full, fetches one message from beyond
    /// it.
    async fn request(&mut self, window: &mut Window<Unacked>) -> lapin::Result<Supply> {
        let prefetch = self.prefetch(window);
        if self.returns.fetch_mode == FetchMode::Single {
            self.reader.retire_window();
            return self.reader.add_consumer(1).await.map(|()| Supply::More);
        }

        let may_resize = self.surplus.is_empty();
        // A window of one message has no ack to withhold.
        if may_resize
            && prefetch > 1
            && self.reader.prefetch() == 1
            && !window.has_competing_consumers()
            && self.is_resizable(window)
        {
            self.reader.retire_window();
        }

        if self.reader.prefetch() == 0 && prefetch > 0 {
            if self.is_fixed && self.subscription.options.has_default_prefetch {
                tracing::info!(
                    destination = %self.subscription.destination,
                    prefetch,
                    "the prefetch does not adapt, because the RabbitMQ queue may be auto-delete or have a single active \
                     consumer; set `prefetch` to change it"
                );
            }
            return self
                .reader
                .add_consumer(self.window_size(window))
                .await
                .map(|()| Supply::More);
        }

        let mut supply = Supply::More;
        match self.reader.get().await? {
            Fetched::Message(delivery) => self.accept(*delivery, window),
            Fetched::Empty => supply = Supply::Empty,
            Fetched::SingleActiveConsumer if self.is_fixed => supply = Supply::Empty,
            Fetched::SingleActiveConsumer => {
                // Only a replacement of the full consumer can receive more. A node failure does
                // requeue the messages of such a queue's cancelled consumers.
                for delivery in self.reader.cancel_consumers().await? {
                    self.accept(delivery, window);
                }
                match prefetch {
                    0 => self.reader.wait_for_message().await?,
                    _ => self.reader.add_consumer(prefetch).await?,
                }
            }
        }

        if may_resize
            && prefetch > self.reader.prefetch()
            && self.may_add_consumer(window)
            && window.has_demand()
        {
            // A new consumer covers at least half of the missing prefetch, so that the consumers
            // stay few.
            let missing = prefetch - self.reader.prefetch();
            self.reader
                .add_consumer(room(window).clamp(missing / 2, missing))
                .await?;
            supply = Supply::More;
        }
        self.receive_buffered(window).map(|()| supply)
    }

    /// Receives messages until the local consumers have no credit left or the queue is empty.
    async fn fill(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        let deadline = Instant::now() + TRANSIT_TIMEOUT;
        self.receive_buffered(window)?;
        while window.has_demand() && Instant::now() < deadline {
            if !self.reader.is_full() {
                let Some(delivery) = self.reader.next_in_transit(deadline).await? else {
                    break;
                };
                self.accept(delivery, window);
            } else if !self.needs_request(window) || self.request(window).await? == Supply::Empty {
                break;
            }
            self.receive_buffered(window)?;
        }
        Ok(())
    }

    /// Takes the deliveries that have already arrived from RabbitMQ.
    fn receive_buffered(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        while let Some(delivery) = self.reader.next().now_or_never() {
            self.accept(delivery?, window);
        }
        Ok(())
    }

    fn accept(&mut self, (tag, delivery): (Tag, Delivery), window: &mut Window<Unacked>) {
        let count = reader::returns(&delivery);
        self.returns
            .on_arrival(&self.subscription.destination, count);
        let topic = &self.subscription.destination;
        let (exchange, key) = (delivery.exchange.as_str(), delivery.routing_key.as_str());
        let former_topic = self.former_topics.source_of(topic, exchange, key);
        let mut incoming = self.incoming(Some(tag), delivery);
        if self.subscription.redelivery.listener.is_none() {
            // A consumer may be opened for each receive, so nothing else remembers that its message
            // has failed.
            incoming.requeues = count;
        }
        // The receiver detects crashes itself, so the kit must not estimate them too.
        incoming.crashes = Some(0);
        if let Some(published_to) = former_topic {
            return window.dead_letter_of_former_topic(incoming, &published_to, topic);
        }
        match self.returns.give_up(count) {
            Some(cause) => window.dead_letter(incoming, Cause::failure(cause)),
            None if !self.surplus.is_empty() && !tag.is_pulled => self.surplus.push(incoming),
            None => window.push(incoming),
        }
    }

    fn incoming(&self, tag: Option<Tag>, mut delivery: Delivery) -> Incoming<Unacked> {
        let message = decode(&self.subscription, &mut delivery);
        let unacked = Unacked {
            tag,
            was_returned: delivery.redelivered,
        };
        let mut incoming = Incoming::new(unacked, message);
        incoming.is_redelivered = delivery.redelivered;
        incoming
    }
}

fn tags_of(messages: impl IntoIterator<Item = Incoming<Unacked>>) -> Vec<Tag> {
    messages.into_iter().filter_map(|it| it.tag.tag).collect()
}

/// Converts a delivery, and takes its body.
fn decode(subscription: &Subscription, delivery: &mut Delivery) -> Message {
    let Delivery {
        exchange,
        routing_key,
        properties,
        data,
        ..
    } = delivery;
    let source = &subscription.destination;
    let key = routing_key.as_str();
    let topic = if source.is_wildcard() {
        names::matched_topic(source, key)
    } else {
        None
    };
    let mut message = message::decode(
        topic.unwrap_or_else(|| source.clone()),
        properties,
        take(data),
    );

    // For a listener, `x-death` is only history, such as a wait in a delay queue.
    let may_read_letters = subscription.redelivery.listener.is_none();
    // A letter that the provider has written keeps the route of its original.
    if !letter::is_in_its_queue(&message) {
        let is_plain_topic = source.is_topic() && source.exchange_and_key().is_none();
        message::set_route(
            &mut message,
            if is_plain_topic {
                ""
            } else {
                exchange.as_str()
            },
            key,
        );
        if may_read_letters {
            letter::describe_death(&mut message, properties, source);
        }
    }
    letter::attach_properties(&mut message, properties);
    message::identify(&mut message, properties);
    message
}

/// Returns how many messages the workers can take now. It is at least 1, because a prefetch count
/// of 0 has no limit.
fn room(window: &Window<Unacked>) -> u16 {
    window.room().max(1).try_into().unwrap_or(u16::MAX)
}

/// Reports the number of ready messages and of consumers. Uses a channel of its own, because a
/// failed request closes it.
async fn measure_lag(
    connection: Arc<Connection>,
    queue: ShortString,
    lag: LagGauge,
    consumers: Arc<AtomicU32>,
    stopped: CancellationToken,
) {
    while stopped
        .run_until_cancelled(sleep(LAG_INTERVAL))
        .await
        .is_some()
    {
        let Ok(channel) = connection.create_channel().await else {
            continue;
        };
        if let Ok(state) = inspect(&channel, &queue).await {
            consumers.store(state.consumer_count(), Ordering::Relaxed);
            lag.set(state.message_count().into());
            let _ = channel.close(REPLY_SUCCESS, "OK".into()).await;
        }
    }
}
