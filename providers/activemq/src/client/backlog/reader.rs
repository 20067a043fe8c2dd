//! Consumes a queue or a durable subscription in batches.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::ProviderError;
use corriere_core::{Timestamp, Value};
use tokio::time::timeout;

use super::wire::Wire;
use super::{Transfer, to_timestamp};
use crate::codec::Structure;
use crate::codec::conversion::{ConversionError, ConversionLimits};
use crate::codec::structures::{
    ConsumerId, ConsumerInfo, LocalTransactionId, Message, MessageAck, MessagePull, TransactionId,
    TransactionInfo, TransactionOperation,
};

const MAX_BATCH_MESSAGES: usize = 1_000;
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Two batches, so that ActiveMQ loads one while the caller stores the other. The prefetch size
/// also limits how many messages an interruption leaves on both brokers, so it must stay well below
/// `duplicate_id_cache_size`.
const PREFETCH: i32 = 2_000;
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two messages that ends a batch.
const BATCH_TIMEOUT: Duration = Duration::from_millis(100);

/// Messages that are ready to be copied.
#[derive(Debug, Default)]
pub struct Batch {
    /// The messages, in the order of delivery.
    pub transfers: Vec<Transfer>,
    /// Why a message was omitted, if one was. It stays on ActiveMQ.
    pub omission: Option<String>,
}

/// A connection for one queue or durable subscription.
///
/// Call [`Reader::next_batch`], store the batch, and call [`Reader::acknowledge`]. An empty batch
/// means only that ActiveMQ has paused. [`Reader::is_empty`] then tells whether anything is left.
/// After an error, call only [`Reader::close`].
#[derive(Debug)]
pub struct Reader {
    wire: Wire,
    settings: ConsumerInfo,
    consumer: Option<ConsumerId>,
    /// The acks for the last batch, one for each run of messages without an omission.
    acks: Vec<MessageAck>,
    arrival: Timestamp,
}

impl Reader {
    pub(super) fn new(wire: Wire, settings: ConsumerInfo) -> Self {
        Self {
            wire,
            settings,
            consumer: None,
            acks: Vec::new(),
            arrival: Timestamp(0),
        }
    }

    /// Waits until ActiveMQ has stored the acknowledgements, and returns the prefetched messages to
    /// it.
    pub async fn pause(&mut self) -> Result<(), ProviderError> {
        self.acks.clear();
        match self.consumer.take() {
            Some(consumer) => self.wire.remove(consumer.into()).await,
            None => Ok(()),
        }
    }

    /// Pauses, and asks whether any message is left. A queue's messages count even if another
    /// consumer has them.
    pub async fn is_empty(&mut self) -> Result<bool, ProviderError> {
        self.pause().await?;
        // A browse and a pull both end with an empty dispatch. Only queues can be browsed, and only
        // a subscription loads its messages before it answers a pull.
        let browser = self.settings.subscription_name.is_none();
        let probe = ConsumerInfo {
            browser,
            prefetch_size: i32::from(browser),
            ..self.settings.clone()
        };
        let probe = self.wire.subscribe(probe);
        if !browser {
            let destination = self.settings.destination.clone();
            self.wire.send(MessagePull {
                consumer_id: probe.clone(),
                destination,
                timeout: -1,
                ..MessagePull::default()
            });
        }

        let is_empty = loop {
            if let Structure::MessageDispatch(dispatch) = self.wire.next().await?
                && dispatch.consumer_id == probe
            {
                break dispatch.message.is_none();
            }
        };
        self.wire.remove(probe.into()).await?;
        Ok(is_empty)
    }

    /// Receives the next messages.
    pub async fn next_batch(&mut self) -> Result<Batch, ProviderError> {
        let (consumer, mut patience) = match self.consumer.clone() {
            Some(consumer) => (consumer, BATCH_TIMEOUT),
            None => {
                let info = ConsumerInfo {
                    prefetch_size: PREFETCH,
                    dispatch_async: true,
                    ..self.settings.clone()
                };
                (self.wire.subscribe(info), FIRST_MESSAGE_TIMEOUT)
            }
        };
        self.consumer = Some(consumer.clone());
        self.acks.clear();
        self.arrival = Timestamp(u64::MAX);
        let mut batch = Batch::default();
        let mut bytes = 0;
        let mut continues_run = false;
        while batch.transfers.len() < MAX_BATCH_MESSAGES && bytes < MAX_BATCH_BYTES {
            // ActiveMQ may dispatch more only after the commit that it has not yet confirmed.
            let structure = if batch.transfers.is_empty() && self.wire.awaits_response() {
                self.wire.next().await?
            } else if let Ok(structure) = timeout(patience, self.wire.next()).await {
                structure?
            } else {
                break;
            };
            let Structure::MessageDispatch(dispatch) = structure else {
                continue;
            };
            if dispatch.consumer_id != consumer {
                continue;
            }
            let Some(mut message) = dispatch.message else {
                continue;
            };
            patience = BATCH_TIMEOUT;
            let transfer = match to_transfer(&mut message) {
                Ok(transfer) => transfer,
                Err(error) => {
                    let id = message.message_id.unwrap_or_default();
                    batch.omission = Some(format!("message {id} cannot be converted: {error}"));
                    continues_run = false;
                    continue;
                }
            };
            self.arrival = self.arrival.min(to_timestamp(message.broker_in_time));
            bytes += transfer.message.size();
            batch.transfers.push(transfer);
            if continues_run && let Some(ack) = self.acks.last_mut() {
                ack.last_message_id = message.message_id;
                ack.message_count += 1;
            } else {
                self.acks.push(MessageAck {
                    destination: self.settings.destination.clone(),
                    consumer_id: consumer.clone(),
                    first_message_id: message.message_id.clone(),
                    last_message_id: message.message_id,
                    message_count: 1,
                    ..MessageAck::default()
                });
                continues_run = true;
            }
        }
        Ok(batch)
    }

    /// Returns when the oldest message of the last batch reached ActiveMQ, on ActiveMQ's clock.
    #[must_use]
    pub fn batch_arrival(&self) -> Timestamp {
        self.arrival
    }

    /// Removes the last batch from ActiveMQ. A later call reports a failure.
    pub fn acknowledge(&mut self) {
        // ActiveMQ syncs a commit to disk, but not a plain ack.
        let value = self.wire.next_number().into();
        let id = TransactionId::Local(LocalTransactionId {
            value,
            connection_id: self.wire.id.clone(),
        });
        let begin = TransactionInfo {
            connection_id: Some(self.wire.id.clone()),
            transaction_id: Some(id.clone()),
            operation: TransactionOperation::Begin,
            ..TransactionInfo::default()
        };
        self.wire.send(begin.clone());
        for ack in self.acks.drain(..) {
            self.wire.send(MessageAck {
                transaction_id: Some(id.clone()),
                ..ack
            });
        }

        let operation = TransactionOperation::CommitOnePhase;
        self.wire.send(TransactionInfo {
            response_required: true,
            operation,
            ..begin
        });
    }

    /// Closes the connection.
    pub async fn close(self) {
        self.wire.close().await;
    }
}

fn to_transfer(source: &mut Message) -> Result<Transfer, ConversionError> {
    // One send can reach a dead-letter queue or a wildcard subscription by several ways, or return
    // to a queue later. The broker sequence id is of no use, because the JDBC store renumbers it.
    let id = source
        .message_id
        .as_ref()
        .ok_or(ConversionError::NoProducer)?;
    let mut hasher = DefaultHasher::new();
    (
        &id.producer_id,
        &id.text_view,
        &source.destination,
        &source.original_destination,
    )
        .hash(&mut hasher);
    let duplicate_id = format!(
        "{:x}:{}:{}",
        hasher.finish(),
        id.producer_sequence_id,
        source.broker_in_time
    );

    let original = source.original_destination.take();
    // The flag describes this consumer, not the message.
    source.jmsx_group_first_for_consumer = false;
    let mut message = source.to_core(ConversionLimits::default())?;
    // Virtual destinations set the original destination too, and not every dead letter has a cause.
    let is_dead_letter = message
        .properties()
        .get("dlqDeliveryFailureCause")
        .is_some()
        || source
            .destination
            .as_ref()
            .is_some_and(|it| it.physical_name.contains("DLQ"));
    if is_dead_letter && let Some(Ok(original)) = original.map(|it| it.to_core()) {
        let original = Value::String(original.to_string().into());
        message
            .properties_mut_unchecked()
            .set_unchecked("dlqOriginalDestination", original);
    }
    Ok(Transfer {
        duplicate_id,
        message,
    })
}
