//! Consumes one queue or subscription on behalf of all of its local consumers.
//!
//! Many brokers count every requeue as a delivery, even if the message was only prefetched. The
//! local consumers therefore share one [`Receiver`], so that messages move between the workers of a
//! listener without a requeue.

use std::collections::BTreeMap;
use std::future::ready;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::dead_letter::Subscriber;
use corriere_core::provider::{
    Ack, AckKind, Command, Confirmation, Confirmer, ConsumerProblem, Credit, Event, ProviderError,
    Receipt, RetryRequest, Subscribe, SubscriptionKind, WaitingRetry,
};
use corriere_core::{Clock, Destination, DiscardReason, SubscriptionId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::dead_letter;
use crate::driver::{Failed, Link, Receiver};
use crate::publisher::{PendingAcks, Publisher};
use crate::subscription::Subscription;
use crate::window::Window;

const DEAD_LETTER_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Carries the answer of each source to a [`RetryRequest`].
pub(crate) type RetrySender = mpsc::UnboundedSender<Vec<WaitingRetry>>;
type Requests<L> = mpsc::UnboundedReceiver<Request<<L as Link>::Record>>;
type WindowOf<L> = Window<<<L as Link>::Receiver as Receiver>::Tag>;

/// What a source consumes. Consumers with the same key share a source.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum SourceKey {
    /// A queue, and the consumer group that a consumer has named.
    Queue(Destination, Option<Arc<str>>),
    Named(SubscriptionKind),
    Private(SubscriptionId),
}

impl SourceKey {
    pub(crate) fn of(subscribe: &Subscribe) -> Self {
        if subscribe.kind.name().is_some() {
            Self::Named(subscribe.kind.clone())
        } else if subscribe.destination.is_topic() {
            Self::Private(subscribe.subscription)
        } else {
            Self::Queue(
                subscribe.destination.clone(),
                subscribe.cursor.group.clone(),
            )
        }
    }
}

/// A message from a source to the router.
pub(crate) enum Report {
    /// The consumer is closed and has no unsettled messages.
    Finished(SubscriptionId),
    /// The source has no consumers and no other reason to run.
    Idle(SourceKey),
}

enum Request<R> {
    Command(Command, Confirmer),
    /// Asks for the records with which an atomic commit applies an ack.
    EncodeAck(Ack, oneshot::Sender<Vec<R>>),
    WaitingRetries(RetryRequest, RetrySender),
}

/// A handle to the task that owns a receiver. The task closes it when all handles have been
/// dropped.
pub(crate) struct Source<R> {
    destination: Destination,
    commands: mpsc::UnboundedSender<Request<R>>,
    ended: CancellationToken,
}

impl<R> Clone for Source<R> {
    fn clone(&self) -> Self {
        let Self {
            destination,
            commands,
            ended,
        } = self;
        Self {
            destination: destination.clone(),
            commands: commands.clone(),
            ended: ended.clone(),
        }
    }
}

pub(crate) struct SourceConfig<L: Link> {
    pub(crate) context: Arc<Context>,
    pub(crate) link: Arc<L>,
    pub(crate) publisher: Arc<Publisher<L::Record>>,
    pub(crate) reports: mpsc::UnboundedSender<Report>,
    pub(crate) key: SourceKey,
    pub(crate) subscription: Subscription,
}

impl<R: Send + 'static> Source<R> {
    pub(crate) fn start<L: Link<Record = R>>(
        config: SourceConfig<L>,
        receiver: L::Receiver,
        mut window: WindowOf<L>,
    ) -> Self {
        window.stores_attempts = L::Receiver::STORES_ATTEMPTS;
        window.keeps_messages = receiver.keeps_messages();

        let destination = config.subscription.destination.clone();
        let (sender, mut commands) = mpsc::unbounded_channel();
        let context = Arc::clone(&config.context);
        let watchdog = config
            .subscription
            .health
            .clone()
            .watch(L::Receiver::CONFIRMS_HEALTH);
        let mut task = Task {
            config,
            receiver,
            window,
            confirmers: Vec::new(),
            finished: Vec::new(),
            dead_letters: JoinSet::new(),
            stuck_letters: BTreeMap::new(),
            reported_letters: None,
            stopping: CancellationToken::new(),
            release_at: None,
            extend_at: None,
            awaits_pull_until: None,
        };

        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let running = ended.child_token();
        let watching = running.clone();
        context.spawn(async move { _ = watching.run_until_cancelled(watchdog).await });

        context.spawn_tracked(async move {
            let result = task.run(&mut commands).await;
            running.cancel();
            match result {
                Ok(()) => task.close().await,
                Err(error) => task.fail(error, commands).await,
            }
            drop(task);
            drop(guard);
        });

        Self {
            destination,
            commands: sender,
            ended,
        }
    }

    pub(crate) fn submit(&self, command: Command, confirmer: Confirmer) {
        // If the task has ended, the dropped confirmer fails the receipt.
        let _ = self.commands.send(Request::Command(command, confirmer));
    }

    pub(crate) fn encode_ack(&self, ack: Ack) -> PendingAcks<R> {
        let (sender, records) = oneshot::channel();
        // If the task has ended, the dropped sender fails the commit.
        let _ = self.commands.send(Request::EncodeAck(ack, sender));
        PendingAcks {
            source: self.destination.clone(),
            records,
        }
    }

    pub(crate) fn waiting_retries(&self, request: RetryRequest, answers: RetrySender) {
        // If the task has ended, it has no messages.
        let _ = self
            .commands
            .send(Request::WaitingRetries(request, answers));
    }

    /// Drops this handle, and returns a token that is cancelled when the task has ended.
    pub(crate) fn stop(self) -> CancellationToken {
        self.ended
    }
}

/// The progress of the dead letter of the message with this arrival number.
enum DeadLetterOutcome {
    /// The consumer's dead-letter hook has ended, so the letter can be made.
    Ready(u64),
    Done(u64),
    Failed(u64, ProviderError),
    /// The pause after a failure has ended.
    Retry(u64),
    /// The source is stopping, and returns the original to the broker.
    Abandoned,
}

struct Task<L: Link> {
    config: SourceConfig<L>,
    receiver: L::Receiver,
    window: WindowOf<L>,
    /// The confirmers of the commands that will take effect at the next `flush`.
    confirmers: Vec<Confirmer>,
    /// The finished consumers that have not been reported yet.
    finished: Vec<SubscriptionId>,
    dead_letters: JoinSet<DeadLetterOutcome>,
    /// The latest error of each dead letter that has not been sent yet, by arrival.
    stuck_letters: BTreeMap<u64, ProviderError>,
    /// The arrival number of the stuck dead letter that was last reported to `Health`, and whether
    /// the window was full at that time.
    reported_letters: Option<(u64, bool)>,
    /// The token that is cancelled when no more commands can arrive.
    stopping: CancellationToken,
    /// The time at which to release what the local consumers do not need. Set only while there is a
    /// surplus.
    release_at: Option<Instant>,
    /// The time at which to extend the acknowledgement timeouts. Set only while the window has
    /// messages.
    extend_at: Option<Instant>,
    /// The end of [`Receiver::ACK_LINGER`], while an acknowledgement waits for the next pull.
    awaits_pull_until: Option<Instant>,
}

impl<L: Link> Task<L> {
    async fn run(&mut self, commands: &mut Requests<L>) -> Result<(), ProviderError> {
        // Wait for the command that opens the first consumer. Without a consumer, the source would
        // release every message that arrives.
        let Some(first) = commands.recv().await else {
            return Ok(());
        };

        let health = self.config.subscription.health.clone();
        health.step();
        self.execute(first).await?;

        loop {
            self.flush().await?;
            let is_open = !self.stopping.is_cancelled();
            let has_work = self.window.backlog.has_work();
            if !is_open && !has_work && self.dead_letters.is_empty() {
                return Ok(());
            }

            let wakeup = [self.window.next_wakeup(), self.release_at, self.extend_at]
                .into_iter()
                .flatten()
                .min();
            let mut first = None;
            health.step();
            tokio::select! {
                request = commands.recv(), if is_open => match request {
                    Some(request) => first = Some(request),
                    None => self.stopping.cancel(),
                },
                result = self.receiver.receive(&mut self.window), if is_open => result?,
                () = ready(()), if has_work => {}
                Some(outcome) = self.dead_letters.join_next() => match outcome {
                    Ok(DeadLetterOutcome::Ready(arrival)) => self.dead_letter(arrival).await?,
                    Ok(DeadLetterOutcome::Done(arrival)) => {
                        self.stuck_letters.remove(&arrival);
                        self.window.backlog.finish_dead_letter(arrival);
                    }
                    Ok(DeadLetterOutcome::Failed(arrival, error)) => self.retry_dead_letter(arrival, error),
                    Ok(DeadLetterOutcome::Retry(arrival)) => self.publish_dead_letter(arrival),
                    Ok(DeadLetterOutcome::Abandoned) => {}
                    Err(_) => return Err(ProviderError::ConnectionLost),
                },
                () = sleep_until(wakeup.unwrap_or_else(Instant::now)), if wakeup.is_some() => {}
            }

            health.step();
            if let Some(request) = first {
                self.execute(request).await?;
            }

            // A receiver that is always ready must not starve the runtime's other tasks.
            consume_budget().await;
            for _ in 0..commands.len() {
                let Ok(request) = commands.try_recv() else {
                    break;
                };
                self.execute(request).await?;
            }

            // Hold back the flush, so that one request carries the ack and the next pull.
            while let Some(deadline) = self.awaits_pull_until
                && !self.window.has_demand()
                && let Ok(Some(request)) = timeout_at(deadline, commands.recv()).await
            {
                self.execute(request).await?;
            }
            self.awaits_pull_until = None;
        }
    }

    async fn close(&mut self) {
        let unsettled = self.window.take_all();
        if let Err(error) = self.receiver.close(unsettled).await
            && (error.ends_connection() || self.window.has_received())
        {
            self.config.context.fail(&error.to_string());
        }
    }

    async fn fail(&mut self, error: ProviderError, mut commands: Requests<L>) {
        if error.ends_connection() || self.window.has_received() {
            // The broker will redeliver the receiver's messages, so the client must discard its
            // deliveries.
            return self.config.context.fail(&error.to_string());
        }

        // The broker rejected the consumer, for example because of a missing permission.
        // Reconnecting would not help.
        self.config
            .context
            .remember_refusal(&self.config.subscription.destination, &error);
        for subscription in self.window.subscriptions() {
            self.finished.push(subscription);
            self.config.context.notify(Event::SubscriptionEnded {
                subscription,
                error: error.clone(),
            });
        }

        loop {
            self.report(true);
            for confirmer in self.confirmers.drain(..) {
                confirmer.confirm(Err(error.clone()));
            }
            let Some(request) = commands.recv().await else {
                break;
            };
            let Request::Command(command, confirmer) = request else {
                continue;
            };
            if let Command::OpenSubscription(subscribe) = command {
                self.finished.push(subscribe.subscription);
            }
            self.confirmers.push(confirmer);
        }

        // The consumers already have the cause of the failure.
        let _ = self.receiver.close(Vec::new()).await;
    }

    async fn execute(&mut self, request: Request<L::Record>) -> Result<(), ProviderError> {
        let (command, confirmer) = match request {
            Request::Command(command, confirmer) => (command, confirmer),
            Request::EncodeAck(ack, records) => {
                let tags = self.window.covered_tags(&ack).into_iter();
                // Ignore a closed channel, because the commit may have timed out.
                let _ = records.send(
                    tags.filter_map(|tag| self.config.link.encode_ack(tag))
                        .collect(),
                );
                return Ok(());
            }
            Request::WaitingRetries(request, answers) => {
                // If the operator no longer waits for the answer, the request must not change
                // anything.
                if !answers.is_closed() {
                    let _ = answers.send(self.window.waiting_retries(&request, Instant::now()));
                }
                return Ok(());
            }
        };

        if let Command::OpenSubscription(subscribe) = &command {
            self.config
                .subscription
                .health
                .add_consumer(subscribe.subscription);
        }
        if let Command::MarkDelivered {
            subscription,
            number,
        } = command
            && L::Receiver::STORES_ATTEMPTS
            && let Some(message) = self.window.starting_redelivery(subscription, number)
        {
            self.receiver.record_attempt(message, true);
        }

        if let Command::Acknowledge(ack) = &command
            && ack.kind == AckKind::Durable
        {
            return self.acknowledge_durably(ack, confirmer).await;
        }

        if let Some(linger) = L::Receiver::ACK_LINGER
            && self.window.prefetch() == 0
        {
            match &command {
                Command::Acknowledge(_) if !confirmer.is_awaited() => {
                    self.awaits_pull_until
                        .get_or_insert_with(|| Instant::now() + linger);
                }
                // A template opens a consumer for each receive, and pulls only after this
                // confirmation. Waiting for the flush would send the ack alone.
                Command::OpenSubscription(subscribe)
                    if self.awaits_pull_until.is_some() && subscribe.credit == Credit::Explicit =>
                {
                    self.window.apply(command, Instant::now());
                    confirmer.confirm(Ok(Confirmation::Done));
                    return Ok(());
                }
                _ if confirmer.is_awaited() => self.awaits_pull_until = None,
                _ => {}
            }
        }

        self.confirmers.push(confirmer);
        if matches!(command, Command::Drain { .. }) {
            self.settle().await?;
            if self.window.has_demand() {
                self.receiver.drain(&mut self.window).await?;
            }
            self.deliver();
        }
        if matches!(command, Command::GrantCredit { .. }) {
            return self.grant_credit(command).await;
        }

        self.window.apply(command, Instant::now());
        Ok(())
    }

    async fn grant_credit(&mut self, command: Command) -> Result<(), ProviderError> {
        // The receiver may push messages below, and the earlier commands must have taken effect by
        // then.
        self.settle().await?;
        self.window.apply(command, Instant::now());
        if self.window.must_look_ahead() {
            self.receiver.drain(&mut self.window).await?;
        }
        Ok(())
    }

    async fn acknowledge_durably(
        &mut self,
        ack: &Ack,
        confirmer: Confirmer,
    ) -> Result<(), ProviderError> {
        // Send the earlier acks first. The receiver may revoke this message while it does so.
        self.settle().await?;
        let tag = self.window.take_delivery(ack.subscription, ack.last);
        self.window.dispatch(Instant::now());

        if let Some(tag) = tag
            && self
                .receiver
                .acknowledge_durably(tag, &mut self.window)
                .await?
        {
            self.confirmers.push(confirmer);
            return Ok(());
        }

        let destination = &self.config.subscription.destination;
        let reason = format!(
            "the acknowledgement of a message from `{destination}` was not confirmed, so it may be redelivered"
        );
        confirmer.confirm(Err(self.config.context.rejected(reason)));
        Ok(())
    }

    /// Passes the effects of the commands on to the receiver, and confirms the commands.
    async fn flush(&mut self) -> Result<(), ProviderError> {
        self.settle().await?;
        self.finished.extend(self.window.take_finished());

        self.extend_if_due().await?;
        self.release_if_due().await?;
        self.receiver.adjust(&mut self.window).await?;

        self.window.report_isolation(self.receiver.is_isolating());
        self.deliver();
        self.set_timers();
        self.report_stuck_letters();

        self.report(self.is_idle());
        for confirmer in self.confirmers.drain(..) {
            confirmer.confirm(Ok(Confirmation::Done));
        }
        Ok(())
    }

    /// Dispatches the ready messages, and sends the pending retries, dead letters and acks.
    async fn settle(&mut self) -> Result<(), ProviderError> {
        if L::Receiver::STORES_ATTEMPTS {
            self.store_retries().await?;
        } else {
            self.offer_retries().await?;
        }

        self.window.dispatch(Instant::now());
        self.deliver();

        for arrival in take(&mut self.window.backlog.new_dead_letters) {
            let Some(recorded) = self.start_hook(arrival) else {
                self.dead_letter(arrival).await?;
                continue;
            };
            let stopping = self.stopping.clone();
            self.dead_letters.spawn(async move {
                match stopping.run_until_cancelled(recorded).await {
                    Some(_) => DeadLetterOutcome::Ready(arrival),
                    None => DeadLetterOutcome::Abandoned,
                }
            });
        }

        let tags = take(&mut self.window.backlog.acks);
        if !tags.is_empty() {
            self.receiver.acknowledge(tags, &mut self.window).await?;
            // Dispatch again, because a message that must run alone may have been waiting for these
            // acks.
            self.window.dispatch(Instant::now());
            self.deliver();
        }
        Ok(())
    }

    fn start_hook(&self, arrival: u64) -> Option<oneshot::Receiver<()>> {
        let (entry, cause) = self.window.backlog.dead_letter(arrival)?;
        if cause.is_logged {
            return None;
        }
        let redelivery = &self.config.subscription.redelivery;
        let hook = redelivery.dead_letter_hook.as_ref()?;
        hook.start(&entry.incoming.message, &cause.text)
    }

    async fn dead_letter(&mut self, arrival: u64) -> Result<(), ProviderError> {
        if self.config.subscription.options.uses_dead_letter_exchange {
            return self.reject(arrival).await;
        }
        self.publish_dead_letter(arrival);
        Ok(())
    }

    async fn reject(&mut self, arrival: u64) -> Result<(), ProviderError> {
        // The message is missing if it has been revoked.
        let Some((tag, cause)) = self.window.backlog.take_rejected(arrival) else {
            return Ok(());
        };
        self.receiver.reject(tag, &mut self.window).await?;
        let destination = &self.config.subscription.destination;
        if !cause.is_logged {
            tracing::warn!(%destination, cause = &*cause.text, "rejected a message to its dead-letter exchange");
        }
        self.window.dispatch(Instant::now());
        Ok(())
    }

    async fn offer_retries(&mut self) -> Result<(), ProviderError> {
        for (due, arrival) in take(&mut self.window.backlog.retries) {
            let Some(tag) = self.window.backlog.delayed_tag(due, arrival) else {
                continue;
            };
            if self
                .receiver
                .retry_later(tag, due.saturating_duration_since(Instant::now()))
                .await?
            {
                self.window.backlog.forget_delayed(due, arrival);
            }
        }
        Ok(())
    }

    /// Passes the latest failures to a receiver that stores attempts.
    ///
    /// A failed message returns to the broker for its delay, unless its consumer has to wait for
    /// the retry.
    async fn store_retries(&mut self) -> Result<(), ProviderError> {
        let mut replaceable = Vec::new();
        for (due, arrival) in take(&mut self.window.backlog.unrecorded) {
            if let Some(message) = self.window.backlog.delayed_message(due, arrival) {
                self.receiver.record_attempt(message, false);
                if message.key.is_none() && message.may_be_replaced() {
                    replaceable.push((due, arrival));
                }
            }
        }

        let (postponed, mut followers) = self.window.backlog.take_postponed(Instant::now());
        for message in postponed {
            self.receiver.postpone(message);
        }

        // A later send with the same replace key may have replaced a failed message. Only the
        // broker knows, so the message must return to the broker before its retry. If the message
        // is still delayed here, its consumer is waiting for it to keep the order. The messages
        // behind it must therefore return to the broker too.
        let backlog = &mut self.window.backlog;
        if replaceable
            .into_iter()
            .any(|(due, arrival)| backlog.delayed_message(due, arrival).is_some())
        {
            followers.extend(backlog.take_unkeyed());
        }

        if followers.is_empty() {
            return Ok(());
        }
        self.receiver.release(followers, &mut self.window).await
    }

    fn deliver(&mut self) {
        self.config
            .context
            .deliver(take(&mut self.window.dispatched));
        for event in self.window.events.drain(..) {
            self.config.context.notify(event);
        }
    }

    async fn extend_if_due(&mut self) -> Result<(), ProviderError> {
        if self
            .extend_at
            .take_if(|due| *due <= Instant::now())
            .is_none()
        {
            return Ok(());
        }
        let tags = self.window.tags().collect();
        self.receiver.extend(tags).await
    }

    async fn release_if_due(&mut self) -> Result<(), ProviderError> {
        let is_due = self
            .release_at
            .take_if(|due| *due <= Instant::now())
            .is_some();
        if (is_due || !self.window.has_consumers()) && self.has_surplus() {
            let messages = self.window.backlog.take_ready();
            self.receiver.release(messages, &mut self.window).await?;
        }
        Ok(())
    }

    fn has_surplus(&self) -> bool {
        if self.window.must_keep_ready() {
            return false;
        }
        (self.window.backlog.has_ready()
            && self.window.prefetch() == 0
            && !self.window.is_reserved())
            || self.receiver.has_surplus(&self.window)
    }

    fn set_timers(&mut self) {
        if !self.has_surplus() {
            self.release_at = None;
        } else if self.release_at.is_none() {
            self.release_at = Some(Instant::now() + L::Receiver::SURPLUS_LINGER);
        }

        if self.window.is_empty() {
            self.extend_at = None;
        } else if self.extend_at.is_none() {
            self.extend_at = self
                .receiver
                .extend_interval()
                .map(|interval| Instant::now() + interval);
        }
    }

    fn is_idle(&self) -> bool {
        if self.window.has_consumers() || self.receiver.lingers() {
            return false;
        }
        let awaits_redelivery =
            self.window.next_wakeup().is_some() && !self.config.subscription.is_private();
        self.receiver.blocks_others() || (!awaits_redelivery && self.dead_letters.is_empty())
    }

    fn report(&mut self, is_idle: bool) {
        // The router no longer listens if the connection is closing.
        for subscription in self.finished.drain(..) {
            self.config
                .subscription
                .health
                .remove_consumer(subscription);
            let _ = self.config.reports.send(Report::Finished(subscription));
        }
        if is_idle {
            let _ = self
                .config
                .reports
                .send(Report::Idle(self.config.key.clone()));
        }
    }

    /// Reports the oldest dead letter that cannot be sent to `Health`. Stuck dead letters can fill
    /// the window, and the consumers are then down.
    fn report_stuck_letters(&mut self) {
        let oldest = self.stuck_letters.first_key_value();
        let state = oldest.map(|(arrival, _)| (*arrival, self.window.is_full()));
        if state == self.reported_letters {
            return;
        }

        self.reported_letters = state;
        let Subscription {
            destination,
            health,
            ..
        } = &self.config.subscription;
        health.set_dead_letters(oldest.map(|(_, error)| {
            let reason =
                format!("cannot dead-letter a message from `{destination}`: {error}").into();
            if self.window.is_full() {
                ConsumerProblem::Down(reason)
            } else {
                ConsumerProblem::Degraded(reason)
            }
        }));
    }

    fn retry_dead_letter(&mut self, arrival: u64, error: ProviderError) {
        if !self.stuck_letters.contains_key(&arrival) {
            tracing::warn!(%error, "cannot dead-letter a message; retrying");
        }
        self.stuck_letters.insert(arrival, error);
        self.window.backlog.mark_stuck(arrival);

        // The reason may have changed.
        self.reported_letters = None;
        self.report_stuck_letters();

        let stopping = self.stopping.clone();
        self.dead_letters.spawn(async move {
            match stopping
                .run_until_cancelled(sleep(DEAD_LETTER_RETRY_INTERVAL))
                .await
            {
                Some(()) => DeadLetterOutcome::Retry(arrival),
                None => DeadLetterOutcome::Abandoned,
            }
        });
    }

    /// Starts to publish a copy of a failed message to its dead-letter queue. The original is
    /// acknowledged once the broker has confirmed the copy.
    fn publish_dead_letter(&mut self, arrival: u64) {
        // The message is missing if it has been revoked.
        let Some((entry, cause)) = self.window.backlog.dead_letter(arrival) else {
            self.stuck_letters.remove(&arrival);
            return;
        };

        let SourceConfig {
            context,
            link,
            publisher,
            subscription,
            ..
        } = &self.config;
        let message = &entry.incoming.message;
        let is_expired = message.headers().is_expired(Clock::system().now());
        // A message of a private subscription, such as a late reply, would have been deleted with
        // the subscription anyway.
        let is_private = subscription.is_private() && cause.dead_letter_queue.is_none();
        // Being non-persistent is a reason to discard an expired message, but not a failed message.
        // Many of the broker's own clients never set the delivery mode, so it does not show that a
        // message is unimportant.
        let is_obsolete = is_expired && (is_private || !message.headers().is_persistent());
        if subscription.destination.is_temporary() || is_obsolete {
            if is_expired {
                DiscardReason::Expired.record(&subscription.destination, 1);
            } else {
                DiscardReason::Undeliverable.count(1);
                tracing::warn!(
                    destination = %subscription.destination,
                    cause = &*cause.text,
                    "discarding a failed message of a temporary destination"
                );
            }
            self.dead_letters
                .spawn(ready(DeadLetterOutcome::Done(arrival)));
            return;
        }

        let source = message
            .headers()
            .destination
            .as_ref()
            .unwrap_or(&subscription.destination);
        let client_id = context.options().client_id.as_deref();
        let group = link.consumer_group(subscription);
        let subscriber = Subscriber::new(&subscription.kind, client_id, group.as_deref());
        let failed = Failed {
            message,
            subscribed: &subscription.destination,
            tag: Some(&entry.incoming.tag),
        };
        let encoded = dead_letter::encode(
            &**link,
            &subscriber,
            failed,
            cause,
            entry.attempts.failures(),
        );

        let (confirmer, receipt) = Receipt::pending();
        match encoded {
            Ok(letter) => publisher.publish(vec![letter], Vec::new(), None, false, |result| {
                confirmer.confirm(result.map(|()| Confirmation::Done));
            }),
            Err(error) => confirmer.confirm(Err(error)),
        }

        let source = source.clone();
        let cause = cause.clone();
        let message_id = message.headers().jms_message_id();
        self.dead_letters.spawn(async move {
            if let Err(error) = receipt.await {
                return DeadLetterOutcome::Failed(arrival, error);
            }
            if !cause.is_logged {
                let cause = &*cause.text;
                tracing::warn!(destination = %source, message_id, cause, "moved a message to its dead-letter queue");
            }
            DeadLetterOutcome::Done(arrival)
        });
    }
}
