//! Chooses the messages that a stopping listener still handles, because its subscription ends with
//! it.
//!
//! These are the messages that were published up to the [`Cutoff`]. A later message does not end
//! the backlog at once, because it may have overtaken older messages. It could have a higher
//! priority, or come from another partition.

use std::pin::pin;
use std::time::Duration;

use corriere_core::internal::{ClockInternals, ConsumerInternals};
use corriere_core::provider::{AckKind, Capability};
use corriere_core::{Consumer, Delivery, DiscardReason};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::controls::{Admission, Controls};
use crate::listener_container::drain;
use crate::listener_container::state::Shared;
use crate::listener_container::state::chain::Chain;
use crate::listener_container::state::lifecycle::Cutoff;
use crate::listener_container::state::window::Window;

/// How long a worker reads messages that it does not handle, in order to find or count older ones.
const SEARCH_TIME: Duration = Duration::from_millis(250);
/// How late a message or the end of a pause may be before the worker stops waiting for it.
const LATENESS: Duration = Duration::from_millis(500);

/// The reason why a worker takes no further message.
enum End {
    Finished,
    Unfinished,
}

/// The progress of one worker through the backlog.
pub(super) struct FinalBacklog<'a> {
    shared: &'a Shared,
    chain: &'a Chain,
    window: &'a Window,
    /// When the worker last took a message.
    taken_at: Option<Instant>,
    /// Whether the worker has taken the first later message of a shared subscription.
    is_finished: bool,
    /// Whether the worker has received a message, and is waiting for a pause or a limit.
    is_holding: bool,
}

impl<'a> FinalBacklog<'a> {
    pub(super) fn new(shared: &'a Shared, chain: &'a Chain, window: &'a Window) -> Self {
        Self {
            shared,
            chain,
            window,
            taken_at: None,
            is_finished: false,
            is_holding: false,
        }
    }

    /// Returns the next message to handle, with its admission under the `limits`. Returns `None` if
    /// the worker must stop, and warns if that leaves messages behind.
    pub(super) async fn next(
        &mut self,
        consumer: &Consumer,
        limits: Option<&Controls>,
        cutoff: Cutoff,
    ) -> Option<(Delivery, Option<Admission>)> {
        if self.is_finished {
            return None;
        }

        // Start no call that the shutdown timeout would probably abort.
        let last_call = self.taken_at.map_or(Duration::ZERO, |it| it.elapsed());
        if let Some(deadline) = cutoff.deadline
            && let Some(latest_start) = deadline.checked_sub(2 * last_call + SEARCH_TIME)
            && Instant::now() < latest_start
        {
            let taken = self.take(consumer, limits, cutoff, latest_start);
            match timeout_at(latest_start, taken).await {
                Ok(Ok(taken)) => {
                    self.taken_at = Some(Instant::now());
                    return Some(taken);
                }
                Ok(Err(End::Finished)) => return None,
                Ok(Err(End::Unfinished)) | Err(_) => {}
            }
        }

        self.warn_about_rest(consumer, cutoff).await;
        None
    }

    async fn take(
        &mut self,
        consumer: &Consumer,
        limits: Option<&Controls>,
        cutoff: Cutoff,
        latest_start: Instant,
    ) -> Result<(Delivery, Option<Admission>), End> {
        // A listener without a backlog must not wait for a pause or a limit.
        let delivery = self.receive_older(consumer, cutoff, latest_start).await?;
        // From here on, `is_holding` counts the message if the worker gives up.
        self.shared.non_blocking_retries.forget(delivery.headers());
        self.is_holding = true;
        self.wait_for_pauses(latest_start).await?;
        let admission = match limits {
            Some(limits) if self.shared.listener.batch => {
                Some(limits.admit(self.shared.settings.options.batch.size).await)
            }
            Some(limits) => Some(limits.admit(1).await),
            None => None,
        };
        self.is_holding = false;
        Ok((delivery, admission))
    }

    /// Receives the next message that was published up to the `cutoff`.
    async fn receive_older(
        &mut self,
        consumer: &Consumer,
        cutoff: Cutoff,
        latest_start: Instant,
    ) -> Result<Delivery, End> {
        let settings = &self.shared.settings;
        let mut search_ends_at = None;
        loop {
            let delivery = self.receive(consumer, latest_start).await?;
            if cutoff.includes(&delivery) {
                return Ok(delivery);
            }
            if settings.subscription.is_shared() {
                // The subscription may go on in another instance, so the message must not be
                // dropped.
                self.is_finished = true;
                return Ok(delivery);
            }

            DiscardReason::SubscriberClosed.record(&settings.destination, 1);
            self.window.flush().await;
            let session = &self.window.session;
            let dropped = session.release(&delivery, AckKind::Standard, false).await;
            let ends_at = *search_ends_at.get_or_insert(Instant::now() + SEARCH_TIME);
            if dropped.is_err() || (Instant::now() >= ends_at && !self.expects_retry(latest_start))
            {
                return Err(End::Finished);
            }
        }
    }

    /// Receives a message that is available now, or a retry that is due in time.
    async fn receive(&self, consumer: &Consumer, latest_start: Instant) -> Result<Delivery, End> {
        let retry = self.shared.awaited_retries.oldest();
        if retry.is_some_and(|retry| retry.is_back_pressure) {
            return Err(End::Unfinished);
        }
        if let Some(delivery) = consumer.try_receive_unacked() {
            return Ok(delivery);
        }

        // The broker may send nothing more until the earlier messages are settled.
        self.window.flush().await;
        match consumer.receive_unacked_timeout(Duration::ZERO).await {
            Ok(Some(delivery)) => return Ok(delivery),
            Ok(None) => {}
            Err(_) => return Err(End::Unfinished),
        }

        let Some(retry) = self.shared.awaited_retries.oldest() else {
            if let Some(delivery) = self
                .wait_for_non_blocking_retry(consumer, latest_start)
                .await
            {
                return Ok(delivery);
            }
            return self.wait_for_straggler(consumer).await;
        };
        let time_left = latest_start.saturating_duration_since(Instant::now());
        let patience = match retry.due_at {
            Some(due_at) => due_at.since(self.shared.settings.clock.steady()) + LATENESS,
            None => time_left,
        };
        if patience > time_left {
            return Err(End::Unfinished);
        }
        match timeout(patience + retry.max_jitter, consumer.receive_unacked()).await {
            Ok(Ok(Some(delivery))) => Ok(delivery),
            _ => Err(End::Unfinished),
        }
    }

    /// Returns whether a non-blocking retry should arrive before `latest_start`.
    fn expects_retry(&self, latest_start: Instant) -> bool {
        let time_left = latest_start.saturating_duration_since(Instant::now());
        self.shared
            .non_blocking_retries
            .is_any_due(time_left, LATENESS)
    }

    /// Receives the next message, for as long as a non-blocking retry is expected.
    async fn wait_for_non_blocking_retry(
        &self,
        consumer: &Consumer,
        latest_start: Instant,
    ) -> Option<Delivery> {
        let clock = &self.shared.settings.clock;
        let mut received = pin!(consumer.receive_unacked());
        // The worker checks again from time to time, because another worker can get the retry.
        while self.expects_retry(latest_start) {
            let checked_at = clock.steady();
            if let Ok(result) = timeout(LATENESS, &mut received).await {
                return result.ok().flatten();
            }
            // A test's manual clock may never reach the retry.
            if clock.steady() == checked_at {
                break;
            }
        }
        None
    }

    /// Waits a little for a message that the broker has not reported as available. ActiveMQ sends
    /// the next messages only some time after it has got the acknowledgements.
    async fn wait_for_straggler(&self, consumer: &Consumer) -> Result<Delivery, End> {
        let capabilities = self.window.session.session().connection().capabilities();
        // Corriere's own broker answers only after it has dispatched what it has.
        if capabilities.has(Capability::BrokerRedelivery) {
            return Err(End::Finished);
        }
        // A listener that has shown no backlog must stop promptly.
        let patience = match self.taken_at {
            Some(_) => LATENESS,
            None => SEARCH_TIME,
        };
        match timeout(patience, consumer.receive_unacked()).await {
            Ok(Ok(Some(delivery))) => Ok(delivery),
            _ => Err(End::Finished),
        }
    }

    /// Waits while the middleware throttles the listener. A fault is not waited for.
    async fn wait_for_pauses(&self, latest_start: Instant) -> Result<(), End> {
        let clock = &self.shared.settings.clock;
        while let Some(pause) = self.chain.pause(clock) {
            let length = pause.until.since(clock.steady());
            let time_left = latest_start.saturating_duration_since(Instant::now());
            if pause.fault.is_some() || length > time_left {
                return Err(End::Unfinished);
            }
            // A test's manual clock may never reach the end of the pause.
            tokio::select! {
                () = clock.sleep_until_steady(pause.until) => {}
                () = sleep(length + LATENESS) => return Err(End::Unfinished),
            }
        }
        Ok(())
    }

    async fn warn_about_rest(&self, consumer: &Consumer, cutoff: Cutoff) {
        let mut at_least = usize::from(self.is_holding);
        if self.shared.settings.subscription.is_shared() {
            // Receiving a message would count as an attempt if another instance gets it later.
            at_least += consumer.buffered();
        } else {
            let count = async {
                self.window.flush().await;
                while let Ok(Some(delivery)) =
                    consumer.receive_unacked_timeout(Duration::ZERO).await
                {
                    self.shared.non_blocking_retries.forget(delivery.headers());
                    at_least += usize::from(cutoff.includes(&delivery));
                    tokio::task::coop::consume_budget().await;
                }
            };
            _ = timeout(SEARCH_TIME, count).await;
        }

        if self.shared.awaited_retries.oldest().is_some() {
            at_least = at_least.max(1);
        }
        if at_least > 0 {
            drain::warn_about_unhandled(self.shared, at_least);
        }
    }
}
