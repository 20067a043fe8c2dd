//! Publishes messages, and repeats those that JetStream does not confirm.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::publish::PublishAck;
use corriere_core::Destination;
use corriere_core::internal::DestinationInternals;
use corriere_core::provider::ProviderError;
use corriere_provider_kit::{Batch, Confirm, invalid_destination};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::connection::{Connection, RETRY_DELAY, Reply};
use crate::consumers::Consumer;
use crate::error::{Failure, rejected};
use crate::message::Record;
use crate::streams::{self, Purpose};

/// The number of destinations at which the publisher forgets their streams.
const MAX_CHECKED: usize = 10_000;
/// The time between checks that a stream still exists.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The same for the stream of dead letters. The server logs each check that the user may not make.
const LETTER_RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The time before another attempt to create a stream that was refused.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct Publisher {
    connection: Arc<Connection>,
    /// The destinations that are known to have a stream, each with the time of the last check.
    checked: Mutex<HashMap<Destination, Instant>>,
    /// The streams that were recently prepared for delays. An entry expires, because a stream that
    /// has been recreated could drop delayed messages silently.
    delaying: Mutex<HashMap<Destination, (String, Instant)>>,
    /// The dead-letter queues whose streams were recently made to keep letters.
    keeping: Mutex<HashMap<Destination, Instant>>,
    /// The destinations that recently could not get a stream, and why. Each attempt may disturb a
    /// core service.
    refused: Mutex<HashMap<Destination, (ProviderError, Instant)>>,
}

impl Publisher {
    pub(crate) fn new(connection: Arc<Connection>) -> Arc<Self> {
        let checked = Default::default();
        let delaying = Default::default();
        let refused = Default::default();
        Arc::new(Self {
            connection,
            checked,
            delaying,
            keeping: Mutex::default(),
            refused,
        })
    }

    pub(crate) async fn publish(
        self: Arc<Self>,
        batch: Batch<Record>,
    ) -> Result<Confirm, ProviderError> {
        let Batch {
            records: offered,
            deadline,
            is_transaction,
            ..
        } = batch;

        // A transaction with an invalid destination sends nothing.
        let mut records = Vec::with_capacity(offered.len());
        for mut record in offered {
            let routed = timeout_at(deadline, self.route(&mut record))
                .await
                .unwrap_or(Err(Failure::TimedOut));
            if routed.map_err(|failure| self.error(&record, failure))? {
                records.push(record);
            }
        }

        let mut first_reply = match records.first() {
            Some(first) => Some(self.send(first).await?),
            None => None,
        };
        Ok(Box::pin(async move {
            for mut record in records {
                // If a transaction's records were in flight together, they could overtake one that
                // must be repeated.
                let reply = match first_reply.take() {
                    Some(reply) => reply,
                    None => self.send(&record).await?,
                };
                let confirmed = if record.destination.is_temporary() {
                    self.confirm_forwarded(&record, reply, is_transaction).await
                } else {
                    timeout_at(deadline, self.confirm_stored(&mut record, reply))
                        .await
                        .unwrap_or(Err(Failure::TimedOut))
                };
                confirmed.map_err(|failure| self.error(&record, failure))?;
            }
            Ok(())
        }))
    }

    /// Makes sure that a stream stores the record. Returns `false` if the record is an answer that
    /// nobody waits for.
    async fn route(&self, record: &mut Record) -> Result<bool, Failure> {
        let destination = &record.destination;
        if record.is_delayed {
            let stream = Box::pin(self.stream_for_delays(destination)).await?;
            record.subject = self
                .connection
                .endpoint
                .subjects
                .delayed(&stream, &self.connection.unique_id())
                .into();
            return Ok(true);
        }
        if record.is_dead_letter {
            Box::pin(self.prepare_dead_letter(record)).await?;
        }
        if destination.is_temporary() || self.checked.lock().contains_key(destination) {
            return Ok(true);
        }
        Box::pin(self.check_stream(record)).await
    }

    /// Makes sure that an existing stream keeps a dead letter.
    async fn prepare_dead_letter(&self, record: &Record) -> Result<(), Failure> {
        // The stream, or the consumer that keeps the letters, can be replaced at any time.
        self.keeping
            .lock()
            .retain(|_, time| time.elapsed() < LETTER_RECHECK_INTERVAL);
        if self.keeping.lock().contains_key(&record.destination) {
            return Ok(());
        }

        let streams = match streams::find(&self.connection, record.subject.as_str()).await {
            Err(failure) if failure.is_denied() => Vec::new(),
            streams => streams?,
        };
        for stream in streams {
            let queue = record.wildcard.as_ref().unwrap_or(&record.destination);
            Consumer::keep_dead_letters(&self.connection, stream, queue).await?;
        }
        self.keeping
            .lock()
            .insert(record.destination.clone(), Instant::now());
        Ok(())
    }

    /// Finds or creates the stream of a record. Returns `false` if it has discarded the record
    /// instead.
    async fn check_stream(&self, record: &Record) -> Result<bool, Failure> {
        let destination = &record.destination;
        let context = &self.connection.context;
        match streams::find(&self.connection, record.subject.as_str()).await {
            Ok(found) if found.is_empty() => {
                self.checked.lock().remove(destination);
                if destination.is_reply_address() {
                    context.discard_answer(destination);
                    return Ok(false);
                }
                self.declare_unless_refused(record).await?;
            }
            Ok(_) => context.note_existing(destination),
            // A user who may only publish cannot look up the stream. The confirmation shows whether
            // there is one.
            Err(failure) if failure.is_denied() => {}
            Err(failure) => return Err(failure),
        }

        let mut checked = self.checked.lock();
        if checked.len() >= MAX_CHECKED {
            checked.clear();
        }
        checked.insert(destination.clone(), Instant::now());
        Ok(true)
    }

    async fn declare_unless_refused(&self, record: &Record) -> Result<(), Failure> {
        self.refused
            .lock()
            .retain(|_, (_, time)| time.elapsed() < REFUSAL_INTERVAL);
        if let Some((error, _)) = self.refused.lock().get(&record.destination) {
            return Err(error.clone().into());
        }
        let declared = self.declare(record).await;
        if let Err(Failure::Other(error @ ProviderError::InvalidDestination { .. })) = &declared {
            self.refused
                .lock()
                .insert(record.destination.clone(), (error.clone(), Instant::now()));
        }
        declared
    }

    async fn declare(&self, record: &Record) -> Result<(), Failure> {
        let purpose = if record.is_dead_letter {
            Purpose::DeadLetters
        } else {
            Purpose::Messages
        };
        // This fails if other streams already store a part of the wildcard.
        if let Some(wildcard) = &record.wildcard
            && let Err(failure) = streams::declare(&self.connection, wildcard, purpose).await
            && failure.is_transient()
        {
            return Err(failure);
        }
        streams::declare(&self.connection, &record.destination, purpose)
            .await
            .map(drop)
    }

    async fn stream_for_delays(&self, destination: &Destination) -> Result<String, Failure> {
        self.delaying
            .lock()
            .retain(|_, (_, time)| time.elapsed() < RECHECK_INTERVAL);
        if let Some((stream, _)) = self.delaying.lock().get(destination) {
            return Ok(stream.clone());
        }
        let stream = streams::declare_for_delays(&self.connection, destination).await?;
        self.delaying
            .lock()
            .insert(destination.clone(), (stream.clone(), Instant::now()));
        Ok(stream)
    }

    async fn send(&self, record: &Record) -> Result<Reply, ProviderError> {
        self.connection
            .request(
                record.subject.clone(),
                record.headers.clone(),
                record.payload.clone(),
            )
            .await
    }

    /// Waits until the stream has stored the record. The caller limits the time.
    async fn confirm_stored(&self, record: &mut Record, mut reply: Reply) -> Result<(), Failure> {
        loop {
            let next_attempt = reply.sent_at + RETRY_DELAY;
            // A repeat would only queue up behind a record that is still on its way.
            let transfer = async { Box::pin(self.connection.wait_for_transfer()).await };
            match reply.parse::<PublishAck>(transfer).await {
                Ok(_) => return Ok(()),
                Err(failure) if failure.is_transient() => sleep_until(next_attempt).await,
                Err(failure) if failure.has_code(&[ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM]) => {
                    if !record.shrink() {
                        return Err(rejected(format!(
                            "{}: {failure}; see the stream's `max_msg_size`",
                            record.destination
                        ))
                        .into());
                    }
                }
                Err(failure) => return Err(failure),
            }
            // A deleted stream looks like one without a leader.
            if self.claim_recheck(&record.destination) {
                match Box::pin(self.check_stream(record)).await {
                    Ok(false) => return Ok(()),
                    Err(failure) if !failure.is_transient() && !failure.is_denied() => {
                        return Err(failure);
                    }
                    Ok(true) | Err(_) => {}
                }
            }
            reply = self.send(record).await?;
        }
    }

    /// Returns `true` for one of the sends that wait for a destination, once in each
    /// [`RECHECK_INTERVAL`], and for all of them once its stream has been found missing.
    fn claim_recheck(&self, destination: &Destination) -> bool {
        match self.checked.lock().get_mut(destination) {
            Some(time) if time.elapsed() >= RECHECK_INTERVAL => {
                *time = Instant::now();
                true
            }
            Some(_) => false,
            None => true,
        }
    }

    /// Waits until the server has passed the record to an inbox. The server replies only if it
    /// could not.
    async fn confirm_forwarded(
        &self,
        record: &Record,
        reply: Reply,
        is_transaction: bool,
    ) -> Result<(), Failure> {
        self.connection.round_trip().await?;
        match reply.failure() {
            None => Ok(()),
            Some(Failure::NoResponders) if is_transaction || record.destination.is_topic() => {
                Ok(())
            }
            Some(Failure::NoResponders) => Err(invalid_destination(
                &record.destination,
                "the temporary queue does not exist",
            )
            .into()),
            Some(failure) => Err(failure),
        }
    }

    fn error(&self, record: &Record, failure: Failure) -> ProviderError {
        if !failure.is_full() && !failure.is_transient() {
            return self.connection.error(&record.destination, failure);
        }
        ProviderError::ResourceExhausted {
            message_id: record
                .message_id
                .as_ref()
                .map_or_default(ToString::to_string),
            destination: record.destination.to_string(),
            reason: failure.to_string(),
        }
    }
}
