//! The workers. Each has its own session and consumer, receives messages and calls the handler.
//!
//! This is the only folder that receives messages or runs handlers. It passes the handlers' results
//! to `settle`.

mod batcher;
mod dispatch;
mod final_backlog;
mod loss;
mod receive_loop;
pub(super) mod retry;
mod scaling;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use corriere_core::client::pipeline_acks;
use corriere_core::internal::{
    ConnectionFactoryInternals, ConsumerInternals, DestinationInternals,
};
use corriere_core::provider::{SubscriptionKind, SubscriptionOptions};
use corriere_core::{Consumer, ConsumerOptions, JmsError, Session, with_session};
use futures_util::future::{Either, select};

use self::batcher::Batcher;
use self::receive_loop::ReceiveLoop;
use self::scaling::Backlog;
use super::settle::report;
use super::settle::settler::{Settler, Source};
use super::state::Shared;
use super::state::pool::Occupancy;
use super::state::window::Window;
use super::{ContainerState, drain};
use crate::listener::AckMode;
use crate::tracking::Tracker;

/// How long a backlog must last before the pool first grows.
///
/// A shorter burst usually ends before another worker could help. The threshold has two more uses.
/// A worker counts as idle after it has waited this long for a message. A worker may also return
/// its prefetched messages after its handler has run this long.
const BACKLOG_THRESHOLD: Duration = Duration::from_millis(50);
/// The running time after which a handler counts as slow. Its worker then returns its prefetched
/// messages if any other worker is free.
///
/// Before this threshold, the messages are returned only for a worker that is idle, which means
/// that it has waited `BACKLOG_THRESHOLD` for a message. That stricter rule is not enough by
/// itself, because no worker becomes idle under steady traffic.
const SLOW_HANDLER_THRESHOLD: Duration = Duration::from_millis(250);
/// How long a handler may run before its worker returns its prefetched messages, so that other
/// processes can handle them. This applies only if returning the messages has no side effects.
const HANDOVER_THRESHOLD: Duration = Duration::from_secs(1);
/// The default prefetch size of batch listeners and manually acknowledging listeners. They cannot
/// use adaptive prefetch, because they hold several unacknowledged messages at once.
const FIXED_PREFETCH: u32 = 10;
/// A worker returns its buffered messages to the broker when it holds more than `SURPLUS_FACTOR`
/// times the current adaptive prefetch size. The factor is large enough that a single slow message
/// does not trigger this.
const SURPLUS_FACTOR: usize = 8;

/// Receives and handles messages until the container stops or removes this worker from the pool.
async fn work(shared: Arc<Shared>, id: u64, mut backlog: Backlog) {
    let worker = Worker { shared, id };
    // The batch size limit outlives a session, because a failed batch can make its session
    // unusable.
    let mut batcher = worker
        .shared
        .listener
        .batch
        .then(|| Batcher::new(&worker.shared.settings.options));

    while !worker.shared.workers.pool().is_replaced(id) {
        let session = tokio::select! {
            biased;
            () = worker.shared.lifecycle.wait_for_stop() => return,
            session = worker.session() => session,
        };
        match worker
            .use_session(&session, &mut batcher, std::mem::take(&mut backlog))
            .await
        {
            Next::NewSession => {}
            Next::Exit => return,
        }
    }
}

struct Worker {
    shared: Arc<Shared>,
    id: u64,
}

enum Next {
    NewSession,
    Exit,
}

/// Closes `consumer` as soon as the earlier messages of `window` are settled.
async fn close_consumer(consumer: &mut Option<ActiveConsumer>, window: &Window) {
    window.flush().await;
    *consumer = None;
}

impl Worker {
    /// Reports `occupancy` to the pool if it differs from the last `reported` value.
    #[inline]
    fn report(&self, reported: &mut Occupancy, occupancy: Occupancy) {
        if *reported == occupancy {
            return;
        }
        // Publish the change only if the worker becomes idle or held, or stops being idle. No task
        // waits for the other changes, which can happen for every message.
        if std::mem::replace(reported, occupancy) == Occupancy::Idle
            || matches!(occupancy, Occupancy::Idle | Occupancy::Held)
        {
            self.shared
                .workers
                .update(|pool| pool.set_occupancy(self.id, occupancy));
        } else {
            self.shared.workers.pool().set_occupancy(self.id, occupancy);
        }
    }

    /// Creates a session, retrying until it succeeds.
    async fn session(&self) -> Session {
        let mode = self.shared.settings.acknowledge.session_mode();
        loop {
            let connection = self
                .shared
                .connector
                .connection(self.id, |error| self.on_connection_error(error))
                .await;
            match connection.create_session(mode).await {
                Ok(session) => return session,
                Err(error) => {
                    self.shared
                        .connector
                        .on_failure(&error, &connection, |error| self.on_connection_error(error))
                        .await;
                }
            }
        }
    }

    /// Receives messages on `session` until an error occurs or the worker must stop.
    async fn use_session(
        &self,
        session: &Session,
        batcher: &mut Option<Batcher>,
        backlog: Backlog,
    ) -> Next {
        let chain = self.shared.chain();
        let settler = Settler::new(&self.shared, &chain, self.id, session, Source::Consumer);
        let mut receive_loop = ReceiveLoop::new(self, session, &chain, &settler, batcher, backlog);

        let receiving = pin!(receive_loop.run());
        // Enter the session's scope once for all handler calls, instead of once for each message.
        let receiving = pin!(with_session(session.clone(), receiving));
        let settling = pin!(settler.run_with(receiving));
        let next = self.shared.id.scope(pipeline_acks(session, settling)).await;

        if matches!(next, Next::Exit) {
            drain::leave_session(&self.shared, &settler.window.session);
            Box::pin(settler.releases.confirm()).await;
        }
        next
    }

    /// Runs a handler's `call`, and lets other workers take the messages that arrive meanwhile.
    async fn run_call<F: Future>(
        &self,
        call: Pin<&mut F>,
        consumer: &mut Option<ActiveConsumer>,
        window: &Window,
        keeps_consumer: bool,
    ) -> F::Output {
        let released = pin!(self.release_prefetch_if_due(consumer, window, keeps_consumer));
        match select(call, released).await {
            Either::Left((output, _)) => output,
            Either::Right(((), call)) => call.await,
        }
    }

    /// Closes the consumer if its prefetched messages are stuck behind a slow handler. That
    /// releases them to other workers, and the session can still settle the current message.
    async fn release_prefetch_if_due(
        &self,
        consumer: &mut Option<ActiveConsumer>,
        window: &Window,
        keeps_consumer: bool,
    ) {
        if let Some(open) = consumer {
            // Most handlers finish at once. Boxing the large future here means that it is created
            // only if the handler suspends.
            Box::pin(self.wait_to_release_prefetch(&open.consumer, window, keeps_consumer)).await;
            close_consumer(consumer, window).await;
        }
        // Without a consumer, this worker cannot notice new messages. Another worker must be free.
        self.shared.grow();
    }

    /// Returns whether the worker may close its consumer merely to spread the load.
    fn may_rebalance(&self, window: &Window) -> bool {
        !self.would_reorder(window) && !self.shared.workers.pool().has_local_delay(self.id)
    }

    /// Returns whether closing the consumer could break the listener's ordering guarantee.
    fn would_reorder(&self, window: &Window) -> bool {
        if !report::redelivers_in_consumer(&self.shared, window.session.session()) {
            return false;
        }
        self.has_groups(window) || self.shared.settings.keeps_queue_order()
    }

    /// Returns whether a paused worker keeps its prefetched messages.
    ///
    /// An operator's pause can last indefinitely, and other consumers cannot get those messages
    /// meanwhile. The worker therefore keeps them only if returning them could reorder a message
    /// group.
    fn keeps_groups_in_pause(&self, window: &Window) -> bool {
        self.would_reorder(window) && self.has_groups(window)
    }

    fn has_groups(&self, window: &Window) -> bool {
        self.shared.statistics.has_groups.load(Ordering::Relaxed)
            || window.session.has_prefetched_group()
    }

    /// Waits until this busy worker should return its prefetched messages to the broker, for
    /// example because the container is stopping or another worker is free to handle them.
    async fn wait_to_release_prefetch(
        &self,
        consumer: &Consumer,
        window: &Window,
        keeps_consumer: bool,
    ) {
        let can_release = self.shared.settings.can_release_prefetch();
        let mut state = self.shared.lifecycle.subscribe();
        let suspended = state.wait_for(|state| match state {
            ContainerState::Running => false,
            ContainerState::Paused => can_release && !self.keeps_groups_in_pause(window),
            // Closing the consumer would end a subscription whose backlog the worker must finish.
            ContainerState::Stopping => self.shared.lifecycle.cutoff().is_none(),
            ContainerState::Stopped => true,
        });

        // While the handler is suspended, the worker wakes only if messages are waiting behind the
        // handler. The intervals between these wake-ups grow.
        let others = async {
            let started_at = tokio::time::Instant::now();
            let mut pause = BACKLOG_THRESHOLD;
            loop {
                let due = tokio::time::Instant::now() + pause;
                let patience = started_at.elapsed().max(SLOW_HANDLER_THRESHOLD);
                _ = tokio::time::timeout(patience, self.shared.workers.wait_for_spare_capacity())
                    .await;
                consumer.wait_until_buffered().await;
                tokio::time::sleep_until(due).await;
                // A shared non-durable subscription would end if this consumer were its last one.
                if consumer.has_buffered()
                    && self.find_or_start_worker(started_at.elapsed())
                    && can_release
                    && !keeps_consumer
                    && self.may_rebalance(window)
                {
                    return;
                }
                pause = HANDOVER_THRESHOLD.min(pause * 2);
            }
        };

        let other_processes = async {
            tokio::time::sleep(HANDOVER_THRESHOLD).await;
            consumer.wait_until_buffered().await;
        };

        tokio::select! {
            () = other_processes, if can_release && self.shared.settings.has_free_handover() => {}
            // The watch sender is owned by `shared`, so the channel cannot close during this wait.
            _ = suspended => {}
            () = others => {}
        }
    }

    async fn open_consumer(&self, session: &Session) -> Result<ActiveConsumer, JmsError> {
        let destination = &self.shared.settings.destination;
        let selector = self.shared.settings.selector.clone();
        let mut redelivery = self
            .shared
            .settings
            .consumer_redelivery(&self.shared.listener);
        let tracker = self.shared.chain().tracker.clone();
        redelivery.dead_letter_hook = tracker.map(Tracker::dead_letter_hook);
        let mut options = ConsumerOptions::default()
            .with_prefetch(self.prefetch())
            .with_adaptive_prefetch(true)
            .with_selector(selector)
            .with_no_local(self.shared.settings.options.no_local)
            .with_cursor(self.shared.settings.cursor.clone())
            .with_redelivery(redelivery);
        options.subscription = SubscriptionOptions {
            uses_dead_letter_exchange: self.shared.settings.uses_dead_letter_exchange(),
            needs_free_returns: false,
            max_workers: self
                .shared
                .settings
                .concurrency
                .upper()
                .try_into()
                .unwrap_or(u32::MAX),
            has_default_prefetch: self
                .prefetch()
                .or(destination.consumer_prefetch())
                .is_none(),
        };

        let consumer = match &self.shared.settings.subscription {
            SubscriptionKind::Shared(name) => {
                session
                    .create_shared_consumer_with(destination, name, &options)
                    .await?
            }
            SubscriptionKind::SharedDurable(name) => {
                session
                    .create_shared_durable_consumer_with(destination, name, &options)
                    .await?
            }
            SubscriptionKind::Durable(name) => {
                session
                    .create_durable_consumer_with(destination, name, &options)
                    .await?
            }
            SubscriptionKind::Unnamed => {
                session.create_consumer_with(destination, &options).await?
            }
        };

        self.shared.connector.on_subscribed();
        self.shared.connector.reset_failure_count();
        self.shared
            .workers
            .update(|pool| pool.set_subscribed(self.id, true));

        Ok(ActiveConsumer {
            consumer,
            _guard: SubscribedGuard {
                shared: Arc::clone(&self.shared),
                id: self.id,
            },
        })
    }

    /// Waits for the backoff delay after a failure. Returns `Next::NewSession`, or `Next::Exit` if
    /// the container is stopping.
    async fn back_off(&self, session: &Session, error: &JmsError) -> Next {
        let connection = session.connection();
        tokio::select! {
            biased;
            () = self.shared.lifecycle.wait_for_stop() => Next::Exit,
            () = self.shared.connector.on_failure(error, &connection, |error| self.on_connection_error(error)) => Next::NewSession,
        }
    }

    /// Reports a failure to connect or receive, and stops the container if it has no recovery
    /// attempts left.
    fn on_connection_error(&self, error: &JmsError) {
        self.shared.report_error(error);
        // The first failure is the outage itself, so the previous count is the number of recovery
        // attempts.
        let attempts = self.shared.connector.count_failure();
        if self.shared.settings.options.maximum_recovery_attempts == Some(attempts) {
            let listener = self.shared.listener.id;
            tracing::error!(listener, %error, attempts, "stopping listener: `maximum_recovery_attempts` reached");
            drain::begin(&self.shared);
        }
    }

    /// Returns the prefetch size, or `None` if it is adaptive.
    fn prefetch(&self) -> Option<u32> {
        let settings = &self.shared.settings;
        if settings.prefetch == Some(0) {
            Some(0)
        } else if self.shared.listener.batch {
            // The prefetch window must hold a whole batch, because its messages are acknowledged
            // together.
            Some(
                settings
                    .prefetch
                    .unwrap_or_else(|| self.fixed_prefetch())
                    .max(settings.options.batch.size),
            )
        } else if settings.acknowledge == AckMode::Manual {
            Some(settings.prefetch.unwrap_or(self.fixed_prefetch()))
        } else {
            settings.prefetch
        }
    }

    /// Returns [`FIXED_PREFETCH`], or the connection factory's prefetch size if that is smaller.
    fn fixed_prefetch(&self) -> u32 {
        let settings = &self.shared.settings;
        FIXED_PREFETCH.min(if settings.subscription.is_durable() {
            settings.factory.durable_prefetch()
        } else {
            settings.factory.prefetch(&settings.destination)
        })
    }

    /// Returns whether the consumer has buffered far more messages than its adaptive prefetch size
    /// now allows. If so, the worker reopens the consumer to return the messages to the queue.
    ///
    /// Always returns `false` for exclusive consumers and for topic consumers without a shared
    /// durable subscription, because reopening them would change which messages they receive.
    #[inline]
    fn has_surplus(&self, consumer: &Consumer) -> bool {
        let destination = &self.shared.settings.destination;
        consumer.buffered() > SURPLUS_FACTOR * consumer.prefetch().max(1) as usize
            && self.prefetch().is_none()
            && self.shared.settings.can_release_prefetch()
            && !destination.consumer_exclusive()
    }

    /// Starts more workers if the pool needs them. Returns whether another worker could take over
    /// this worker's prefetched messages.
    ///
    /// `elapsed` is how long this worker's handler has been running.
    fn find_or_start_worker(&self, elapsed: Duration) -> bool {
        if self.shared.grow() {
            return true;
        }
        let pool = self.shared.workers.pool().summary();
        pool.idle > 0 || (pool.available > 0 && elapsed >= SLOW_HANDLER_THRESHOLD)
    }
}

/// RAII guard that holds a worker's consumer and marks the worker as subscribed.
struct ActiveConsumer {
    // Field order is drop order: the consumer closes before the worker is marked as unsubscribed.
    consumer: Consumer,
    _guard: SubscribedGuard,
}

struct SubscribedGuard {
    shared: Arc<Shared>,
    id: u64,
}

impl Drop for SubscribedGuard {
    fn drop(&mut self) {
        self.shared
            .workers
            .update(|pool| pool.set_subscribed(self.id, false));
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.shared.workers.update(|pool| pool.remove(self.id));
        // Forget this worker's retries if they are running or have no known due time. No other
        // worker would ever clear those records.
        self.shared.awaited_retries.forget(|retry| {
            retry.worker == self.id && (retry.is_running || retry.due_at.is_none())
        });

        // Handler panics are caught earlier. Other panics, for example in a tracing subscriber,
        // must not shrink the pool permanently.
        if std::thread::panicking() && !self.shared.lifecycle.is_stopping() {
            tracing::error!(
                listener = self.shared.listener.id,
                "worker panicked; starting a replacement"
            );
            self.shared.fill();
        }
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::panic::catch_panic_sync;
    use corriere_core::{ConnectionFactory, Destination};
    use corriere_templates::JsonConverter;

    use super::*;
    use crate::listener::ListenerDef;
    use crate::listener_container::ContainerSettings;
    use crate::listener_container::state::chain::Chain;
    use crate::listener_container::state::pool::Pool;

    fn shared() -> Arc<Shared> {
        let listener = ListenerDef::new("listener", async || {});
        let factory = ConnectionFactory::from_url("vm://nowhere").unwrap();
        let destination = Destination::queue("q").unwrap();
        let settings = ContainerSettings::new(factory, destination, Arc::new(JsonConverter::new()));
        Arc::new(Shared::new(
            listener,
            settings,
            Chain::default(),
            tokio::runtime::Handle::current(),
        ))
    }

    #[tokio::test]
    async fn panicked_worker_is_replaced_unless_the_container_is_stopping() {
        for (state, remaining) in [(ContainerState::Running, 1), (ContainerState::Stopping, 0)] {
            let shared = shared();
            shared.lifecycle.start();
            if state == ContainerState::Stopping {
                shared.lifecycle.begin_stop(None);
            }

            let id = shared.workers.update(Pool::add_missing).unwrap();
            let worker = Worker {
                shared: Arc::clone(&shared),
                id,
            };
            catch_panic_sync(move || {
                let _worker = worker;
                panic!("outside of the listener");
            })
            .unwrap_err();

            assert!(!shared.workers.pool().contains(id));
            assert_eq!(
                shared.workers.pool().summary().workers,
                remaining,
                "{state:?}"
            );
        }
    }
}
