//! Publishes one batch of outbox rows.
//!
//! Message groups are published concurrently. Within a group, a row is sent only after the broker
//! has confirmed the previous row.
//!
//! Sends start only during the first tenth of the lease, and only as fast as the [`SendWindow`] of
//! their destination allows. The remaining rows have not failed. They join a later batch.
//!
//! If a relay's lease expires during a batch, a second relay can publish the same rows. This causes
//! duplicates. But both relays send in order, so the first copies of a group's messages still
//! arrive in order.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{Capability, ProviderError};
use corriere_core::{
    Destination, DiscardReason, JmsError, Producer, SendOptions, Session, Timestamp,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout};

use super::window::SendWindow;
use crate::database::columns;
use crate::outbox::delay;
use crate::outbox::holds::Holds;
use crate::outbox::row::take_marks;
use crate::outbox::tables::{BatchResult, OutboxRow};

/// Publishes `rows`. Takes at most 60% of the `lease` duration, so that the lease does not expire
/// meanwhile.
pub(crate) async fn publish(
    session: &Session,
    rows: Vec<OutboxRow>,
    holds: &Holds,
    lease: Duration,
    now: Timestamp,
) -> BatchResult {
    let mut groups = Vec::<Vec<OutboxRow>>::new();
    let mut positions = HashMap::new();
    for row in rows {
        let position = *positions.entry(row.group.clone()).or_insert(groups.len());
        match groups.get_mut(position) {
            Some(group) if !row.group.is_empty() => group.push(row),
            _ => groups.push(vec![row]),
        }
    }

    let batch = Batch {
        session,
        holds,
        lease,
        start: Instant::now(),
        now,
        destinations: Mutex::default(),
        result: Mutex::default(),
    };
    let publishing = join_all(groups.into_iter().map(|group| batch.publish_group(group)));
    // A batch would use up Tokio's cooperative budget many times. Each time, every remaining group
    // would be polled without making progress.
    unconstrained(publishing).await;
    batch.result.into_inner()
}

enum RowOutcome {
    Published,
    DelayedUntil(Timestamp),
    NotStarted,
}

/// The sends of a batch to one destination.
#[derive(Default)]
struct DestinationSends {
    /// Each destination has its own producer, because a full destination blocks all later sends of
    /// the same producer.
    producer: OnceCell<Producer>,
    window: SendWindow,
}

struct Batch<'a> {
    session: &'a Session,
    holds: &'a Holds,
    lease: Duration,
    start: Instant,
    /// The application's time at the start.
    now: Timestamp,
    destinations: Mutex<HashMap<Destination, Arc<DestinationSends>>>,
    result: Mutex<BatchResult>,
}

impl Batch<'_> {
    async fn publish_group(&self, rows: Vec<OutboxRow>) {
        for row in rows {
            let identity = row.identity;
            match self.publish_row(row).await {
                Ok(RowOutcome::Published) => self.result.lock().published.push(identity),
                Ok(RowOutcome::DelayedUntil(due)) => {
                    self.result.lock().delayed.push((identity, due));
                }
                Ok(RowOutcome::NotStarted) => return,
                Err(error) => return self.result.lock().failed.push((identity, error)),
            }
        }
    }

    async fn publish_row(&self, row: OutboxRow) -> Result<RowOutcome, String> {
        let mut message = row
            .message
            .decode()
            .ok_or("the `headers` column is corrupt")?;
        take_marks(&mut message, self.session.connection().capabilities());

        let mut age = row.age;
        if row.was_delayed {
            age = delay::release(&mut message, age);
        } else if !self
            .session
            .connection()
            .capabilities()
            .has(Capability::Scheduling)
            && let Some(due) = delay::due_time(&message, self.now)
        {
            return Ok(RowOutcome::DelayedUntil(due));
        }

        let headers = message.headers();
        let destination = headers
            .destination
            .as_ref()
            .ok_or("the row has no destination")?;
        if let Some(listener) = self.holds.listener_for(destination) {
            self.count_rejection(destination);
            return Err(format!(
                "listener `{listener}` cannot subscribe, and would miss this message to {destination}"
            ));
        }

        // An expired message is still sent, so that the broker applies its expiry policy.
        let remaining =
            |lifetime: Duration| lifetime.saturating_sub(age).max(Duration::from_millis(1));
        // The message already carries its delivery time, so it needs no delay.
        let options = SendOptions::default()
            .with_delivery_mode(headers.delivery_mode)
            .with_priority(headers.priority)
            .with_time_to_live(
                headers
                    .expiration
                    .map(|expiration| remaining(expiration.since(headers.timestamp))),
            )
            .with_timeout(self.lease / 10)
            .with_synchronous(true);

        let sends = Arc::clone(
            self.destinations
                .lock()
                .entry(destination.clone())
                .or_default(),
        );
        let starting_period = self.lease / 10;
        let _slot = sends.window.slot().await;
        if self.start.elapsed() > starting_period {
            let name = columns::bounded(destination.to_string());
            self.result.lock().unfinished.insert(name);
            return Ok(RowOutcome::NotStarted);
        }

        let send = async {
            let producer = sends
                .producer
                .get_or_try_init(|| self.session.create_producer(Some(destination)))
                .await?;
            // Pass the destination with each send, although the producer already has one. The value
            // also says whether it is a reply address, which can differ between rows for the same
            // destination.
            producer
                .send_with(Some(destination), &message, &options)
                .await
        };

        let limit = self.lease / 2;
        let answer = timeout(limit, send).await;
        // If the provider sends one message at a time, further sends would only wait in it.
        if self
            .session
            .connection()
            .factory()
            .profile()
            .can_pipeline_outputs
        {
            // The answers to a full window may take half as long as a send may wait.
            let periods = starting_period..=limit / 2;
            sends.window.on_answer(self.start.elapsed(), periods);
        }

        let error = match answer {
            Ok(Ok(_)) => return Ok(RowOutcome::Published),
            Ok(Err(JmsError::Provider(ProviderError::InvalidDestination { .. })))
                if destination.is_temporary() =>
            {
                DiscardReason::TemporaryDeleted.count(1);
                tracing::warn!(%destination, "outbox row dropped: its temporary destination was deleted");
                return Ok(RowOutcome::Published);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                format!("the broker did not confirm the send within {limit:?} (half of `lease`)")
            }
        };

        self.count_rejection(destination);
        Err(error)
    }

    fn count_rejection(&self, destination: &Destination) {
        *self
            .result
            .lock()
            .rejections
            .entry(columns::bounded(destination.to_string()))
            .or_default() += 1;
    }
}
