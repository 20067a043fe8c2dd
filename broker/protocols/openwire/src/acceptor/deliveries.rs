//! The delivery sink that queues the provider's messages and events for a client.
//!
//! The sink only records each delivery and adds it to the outbox. Encoding is slow and can fail, so
//! it is left to the writer task.

use std::collections::BTreeMap;
use std::error::Error;

use corriere_activemq::Structure;
use corriere_activemq::conversion::Envelope;
use corriere_activemq::dialect::Dialect;
use corriere_activemq::link::{CommandWriter, Outbox, OutboxItem};
use corriere_activemq::structures as wire;
use corriere_broker_net::driver::Budget;
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{
    DeliverySink, Dispatch, Event, PREFETCH_REPORT_BYTES, ProviderError,
};
use corriere_core::{Destination, MessageId, SubscriptionId, TransactionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::UnboundedSender;

use super::advisories::{Advisory, AdvisoryConsumers, SharedTemporaries};
use super::consumer_info::{durable_name, prefetch};
use super::cpp_values::{self, Direction};
use super::pulls::{CreditAction, Grants, Pulls};
use super::unacked::UnackedDeliveries;
use super::undeliverable_log::UndeliverableLog;
use super::write_backlog::{ITEM_BYTES, WriteBacklog};

/// An item that is queued to be written to the client's socket.
#[derive(Debug)]
pub(super) enum Outgoing {
    /// An unsolicited command from the broker.
    Notification(Structure),
    /// A response to a client command.
    Response(Structure),
    /// A message for a consumer.
    Delivery(Delivery),
    /// A notification that a temporary destination was created or deleted.
    Advisory(Advisory),
    /// Tells the writer task whom to charge for the deliveries that follow.
    LoggedIn(Budget),
    /// Tells the writer task that a failover client has begun to restore its state.
    Reconnecting,
}

impl Outgoing {
    /// Returns the size with which the item counts towards the limit on unwritten output.
    pub(super) fn backlog_bytes(&self) -> usize {
        let text_bytes = |exception: &Option<wire::Throwable>| {
            exception
                .as_ref()
                .and_then(|exception| exception.message.as_deref())
                .map_or(0, str::len)
        };
        match self {
            Self::Response(Structure::ExceptionResponse(it)) => {
                ITEM_BYTES + text_bytes(&it.exception)
            }
            Self::Response(Structure::ConnectionError(it)) => {
                ITEM_BYTES + text_bytes(&it.exception)
            }
            Self::Response(_) | Self::Advisory(_) => ITEM_BYTES,
            Self::Delivery(delivery) if delivery.is_pulled => ITEM_BYTES,
            Self::Delivery(_) | Self::Notification(_) | Self::LoggedIn(_) | Self::Reconnecting => 0,
        }
    }
}

impl OutboxItem for Outgoing {
    fn message_bytes(&self) -> usize {
        match self {
            Self::Delivery(delivery) => delivery.dispatch.message.size(),
            _ => 0,
        }
    }
}

/// A message that is waiting to be written to a consumer's connection.
#[derive(Debug)]
pub(super) struct Delivery {
    consumer: wire::ConsumerId,
    sequence: i64,
    /// Whether the delivery is for a pull consumer (zero prefetch). Pull consumers have no prefetch
    /// window, so their deliveries count as unwritten responses instead.
    is_pulled: bool,
    /// Whether to send `MarkWritten` to the provider when this delivery is taken from the outgoing
    /// queue to be written to the socket.
    is_reported: bool,
    pub(super) dispatch: Dispatch,
}

/// An event sent to the connection task by the provider or the writer task.
#[derive(Debug)]
pub(super) enum ConnectionEvent {
    /// The provider closed the connection.
    ProviderLost(ProviderError),
    /// A message cannot be encoded for this client.
    Undeliverable {
        subscription: SubscriptionId,
        number: u64,
        message_id: Option<MessageId>,
        reason: String,
    },
    /// The writer task has caught up with a pull consumer's deliveries. The connection can now
    /// grant the provider more credit for that consumer, or complete a pending drain request.
    CreditReady { subscription: SubscriptionId },
    /// The writer task has dequeued the deliveries up to `number` for a consumer of a non-Corriere
    /// client. The connection reports this to the provider with `MarkWritten`.
    Written {
        subscription: SubscriptionId,
        number: u64,
    },
    /// An XA branch that this connection joined was committed or rolled back.
    BranchCompleted {
        transaction: TransactionId,
        is_committed: bool,
    },
    /// The client subscribed to advisories but is not reading them.
    AdvisoryOverflow,
    /// A consumer has stopped acknowledging messages.
    SlowConsumer(SlowConsumer),
}

/// Details of a consumer that has stopped acknowledging messages.
#[derive(Debug)]
pub(super) struct SlowConsumer {
    pub(super) consumer: wire::ConsumerId,
    pub(super) destination: Destination,
    pub(super) unacknowledged: u64,
}

/// The delivery state of one consumer.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) id: wire::ConsumerId,
    pub(super) destination: Option<wire::Destination>,
    pub(super) is_browser: bool,
    pub(super) is_durable: bool,
    /// Whether the consumer has a prefetch window, meaning that its prefetch size is greater than
    /// zero.
    pub(super) has_window: bool,
    /// Whether the consumer has no prefetch and has never pulled, like one that a failover client
    /// has suspended.
    pub(super) may_be_suspended: bool,
    /// The original `ConsumerInfo`, kept only for pull consumers of non-Corriere clients. It is
    /// used to reopen the consumer if the client later switches to a non-zero prefetch.
    pub(super) pull_info: Option<Box<wire::ConsumerInfo>>,
    pub(super) unacked: UnackedDeliveries,
    pub(super) pulls: Pulls,
    pub(super) grants: Grants,
    pub(super) undeliverable_log: UndeliverableLog,
    /// Outgoing items that are held back so that they cannot reach the client before the response
    /// to its `ConsumerInfo`. `None` once that response has been queued.
    buffered: Option<Vec<Outgoing>>,
    /// The total size of the messages queued since a delivery last triggered a `MarkWritten`
    /// command. `None` for a Corriere client, which reports its own progress.
    unreported_bytes: Option<u64>,
}

impl Consumer {
    pub(super) fn new(info: &wire::ConsumerInfo, dialect: Dialect) -> Self {
        let has_window = prefetch(info.prefetch_size).is_some();
        // A Corriere browser uses pulls for flow control and never acknowledges.
        let acknowledges = !(info.browser && dialect.has_explicit_credit() && !has_window);
        let pulls = !(info.browser || dialect.has_explicit_credit() || has_window);
        Self {
            id: info.consumer_id.clone(),
            destination: info.destination.clone(),
            is_browser: info.browser,
            is_durable: durable_name(info).is_some(),
            may_be_suspended: info.prefetch_size == 0 && !info.browser,
            has_window,
            pull_info: pulls.then(|| Box::new(info.clone())),
            unacked: if acknowledges {
                UnackedDeliveries::default()
            } else {
                UnackedDeliveries::disabled()
            },
            pulls: Pulls::default(),
            grants: Grants::default(),
            undeliverable_log: UndeliverableLog::default(),
            buffered: Some(Vec::new()),
            unreported_bytes: if dialect.reports_deliveries() {
                None
            } else {
                Some(0)
            },
        }
    }

    /// Adds the message's size to `unreported_bytes`. When that total reaches
    /// `PREFETCH_REPORT_BYTES`, resets it and returns `true`. A `MarkWritten` command must then be
    /// submitted for this delivery.
    fn is_report_due(&mut self, dispatch: &Dispatch) -> bool {
        let Some(bytes) = &mut self.unreported_bytes else {
            return false;
        };
        *bytes += dispatch.message.size() as u64;
        let is_due = *bytes >= PREFETCH_REPORT_BYTES;
        if is_due {
            *bytes = 0;
        }
        is_due
    }
}

/// Receives a connection's deliveries from the provider and queues them to be written to the
/// client.
#[derive(Debug)]
pub(super) struct Deliveries {
    pub(super) outbox: Outbox<Outgoing>,
    pub(super) write_backlog: WriteBacklog,
    state: Mutex<State>,
    events: UnboundedSender<ConnectionEvent>,
    /// The maximum total number of messages in flight to this connection's pull consumers.
    max_pulled_messages: usize,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) consumers: BTreeMap<SubscriptionId, Consumer>,
    pub(super) advisory_consumers: AdvisoryConsumers,
    /// The last `brokerSequenceId` assigned on this connection.
    last_sequence: i64,
    /// Whether message dispatch to this connection has stopped.
    is_closed: bool,
}

impl State {
    /// Returns the per-consumer share of `max_pulled_messages`. The result is at least 1.
    pub(super) fn credit_slice(&self, max_pulled_messages: usize) -> u32 {
        u32::try_from(max_pulled_messages / self.consumers.len().max(1))
            .unwrap_or(u32::MAX)
            .max(1)
    }
}

impl Deliveries {
    pub(super) fn new(
        events: UnboundedSender<ConnectionEvent>,
        max_pulled_messages: usize,
        temporaries: SharedTemporaries,
    ) -> Self {
        let state = State {
            advisory_consumers: AdvisoryConsumers::new(temporaries),
            ..State::default()
        };
        let (outbox, write_backlog) = (Outbox::default(), WriteBacklog::default());
        Self {
            outbox,
            write_backlog,
            state: Mutex::new(state),
            events,
            max_pulled_messages,
        }
    }

    /// Stops sending `MessageDispatch` commands to the client. The sink drops any further
    /// deliveries. The provider later requeues those messages without incrementing their delivery
    /// count.
    pub(super) fn stop_dispatch(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        state.advisory_consumers.stop();
    }

    /// Stops dispatch and closes the outbox. Items already queued are still written.
    pub(super) fn close(&self) {
        self.stop_dispatch();
        self.outbox.close();
    }

    /// Returns the next [`CreditAction`] for a zero-prefetch consumer, if any.
    pub(super) fn next_credit_action(&self, subscription: SubscriptionId) -> Option<CreditAction> {
        let mut state = self.lock();
        let credit_slice = state.credit_slice(self.max_pulled_messages);
        state
            .consumers
            .get_mut(&subscription)?
            .grants
            .next(credit_slice)
    }

    /// Records that a delivery was taken from the connection's outgoing queue, whether or not it
    /// could be encoded.
    pub(super) fn on_dequeued(&self, delivery: &Delivery) {
        if delivery.is_reported {
            let Dispatch {
                subscription,
                number,
                ..
            } = delivery.dispatch;
            self.emit(ConnectionEvent::Written {
                subscription,
                number,
            });
        }
    }

    /// Records that a delivery was written to the socket. Notifies the connection task if a pull
    /// consumer is now ready for more credit.
    pub(super) fn on_written(&self, delivery: &Delivery) {
        if !delivery.is_pulled {
            return;
        }
        let subscription = delivery.dispatch.subscription;
        let mut state = self.lock();
        let credit_slice = state.credit_slice(self.max_pulled_messages);
        let consumer = state.consumers.get_mut(&subscription);
        if consumer.is_some_and(|consumer| consumer.grants.on_written(credit_slice)) {
            self.emit(ConnectionEvent::CreditReady { subscription });
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns whether a consumer has messages that the client must acknowledge.
    pub(super) fn has_unacked(&self) -> bool {
        self.lock()
            .consumers
            .values()
            .any(|it| !it.is_browser && it.unacked.oldest().is_some())
    }

    /// Queues a broker-initiated command to be written to the client.
    pub(super) fn send_notification(&self, structure: impl Into<Structure>) {
        self.enqueue(Outgoing::Notification(structure.into()));
    }

    pub(super) fn send_response(&self, structure: impl Into<Structure>) {
        self.enqueue(Outgoing::Response(structure.into()));
    }

    fn enqueue(&self, outgoing: Outgoing) {
        self.write_backlog.add(outgoing.backlog_bytes());
        self.outbox.push(outgoing);
    }

    /// Moves the output that was buffered while the consumer was being opened to the connection's
    /// outgoing queue. Later deliveries are no longer buffered.
    pub(super) fn start_dispatch(&self, subscription: SubscriptionId) {
        let mut state = self.lock();
        if let Some(consumer) = state.consumers.get_mut(&subscription) {
            let buffered = consumer.buffered.take();
            // Hold the lock so that newer deliveries cannot overtake the buffered ones.
            buffered
                .into_iter()
                .flatten()
                .for_each(|outgoing| self.enqueue(outgoing));
        }
    }

    /// Queues an empty `MessageDispatch` to signal the end of a pull, drain or browse.
    pub(super) fn send_empty_dispatch(&self, subscription: SubscriptionId) {
        let mut state = self.lock();
        if state.is_closed {
            return;
        }
        if let Some(consumer) = state.consumers.get_mut(&subscription) {
            let consumer_id = consumer.id.clone();
            let empty = wire::MessageDispatch {
                consumer_id,
                ..wire::MessageDispatch::default()
            };
            self.enqueue_for(consumer, Outgoing::Response(empty.into()));
        }
    }

    pub(super) fn send_advisories(&self, advisories: Vec<Advisory>) {
        advisories
            .into_iter()
            .for_each(|advisory| self.enqueue(Outgoing::Advisory(advisory)));
    }

    fn enqueue_for(&self, consumer: &mut Consumer, outgoing: Outgoing) {
        match &mut consumer.buffered {
            Some(buffered) => buffered.push(outgoing),
            None => self.enqueue(outgoing),
        }
    }

    fn emit(&self, event: ConnectionEvent) {
        // The receiver is dropped when the connection closes.
        let _ = self.events.send(event);
    }

    /// Notifies the connection task that a message cannot be encoded.
    pub(super) fn report_undeliverable(&self, dispatch: &Dispatch, reason: String) {
        let (subscription, number) = (dispatch.subscription, dispatch.number);
        let message_id = dispatch.message.headers().message_id.clone();
        self.emit(ConnectionEvent::Undeliverable {
            subscription,
            number,
            message_id,
            reason,
        });
    }
}

impl DeliverySink for Deliveries {
    fn deliver(&self, batch: Vec<Dispatch>) {
        let mut state = self.lock();
        let state = &mut *state;
        if state.is_closed {
            return;
        }

        for dispatch in batch {
            // The consumer was removed. The provider requeues its deliveries.
            let Some(consumer) = state.consumers.get_mut(&dispatch.subscription) else {
                continue;
            };
            if let Some(reply_to) = &dispatch.message.headers().reply_to {
                self.send_advisories(state.advisory_consumers.announce_early(reply_to));
            }
            state.last_sequence += 1;
            consumer.unacked.record(&dispatch, state.last_sequence);
            consumer.pulls.on_delivery();
            if !consumer.has_window {
                consumer.grants.on_delivery();
            }
            let delivery = Delivery {
                consumer: consumer.id.clone(),
                sequence: state.last_sequence,
                is_pulled: !consumer.has_window,
                is_reported: consumer.is_report_due(&dispatch),
                dispatch,
            };
            self.enqueue_for(consumer, Outgoing::Delivery(delivery));
        }
    }

    fn notify(&self, event: Event) {
        match event {
            Event::ConnectionLost { error } => {
                self.lock().advisory_consumers.stop();
                self.emit(ConnectionEvent::ProviderLost(error));
            }
            Event::SubscriptionEnded {
                subscription,
                error,
            } => {
                let Some(consumer) = self.lock().consumers.remove(&subscription) else {
                    return;
                };
                tracing::warn!(consumer = %consumer.id, %error, "consumer closed by broker");
                let consumer_id = Some(consumer.id);
                self.send_notification(wire::ConsumerControl {
                    consumer_id,
                    close: true,
                    ..Default::default()
                });
            }
            Event::PrefetchChanged {
                subscription,
                prefetch,
            } => {
                let state = self.lock();
                let Some(consumer) = state.consumers.get(&subscription) else {
                    return;
                };
                self.send_notification(wire::ConsumerControl {
                    destination: consumer.destination.clone(),
                    consumer_id: Some(consumer.id.clone()),
                    prefetch: i32::try_from(prefetch).unwrap_or(i32::MAX),
                    ..Default::default()
                });
            }
            Event::SlowConsumer {
                subscription,
                destination,
                unacknowledged,
            } => {
                let consumer = self
                    .lock()
                    .consumers
                    .get(&subscription)
                    .map(|consumer| consumer.id.clone());
                if let Some(consumer) = consumer {
                    self.emit(ConnectionEvent::SlowConsumer(SlowConsumer {
                        consumer,
                        destination,
                        unacknowledged,
                    }));
                }
            }
            Event::BranchCompleted { xid, is_committed } => {
                self.emit(ConnectionEvent::BranchCompleted {
                    transaction: TransactionId::Xa(xid),
                    is_committed,
                });
            }
            Event::BrowseEnded { subscription } => self.send_empty_dispatch(subscription),
            Event::DestinationChanged {
                destination,
                exists,
            } => {
                let mut state = self.lock();
                self.send_advisories(state.advisory_consumers.change(&destination, exists));
                drop(state);
                if self.write_backlog.is_overflowing() {
                    self.emit(ConnectionEvent::AdvisoryOverflow);
                }
            }
            _ => {}
        }
    }
}

impl Delivery {
    /// Encodes the delivery as a `MessageDispatch`. For a Corriere client, the command also carries
    /// the subscription epoch, and says whether this is the last attempt.
    pub(super) fn encode(
        &self,
        dialect: Dialect,
        writer: &mut CommandWriter,
    ) -> Result<(), Box<dyn Error>> {
        let Dispatch {
            message,
            delivery_count,
            epoch,
            is_last_attempt,
            ..
        } = &self.dispatch;
        let command_id = if dialect.has_broker_redelivery() {
            epoch.cast_signed()
        } else {
            0
        };
        let envelope = Envelope {
            original_destination: message.previous_destination(),
            broker_sequence_id: self.sequence,
            droppable: *is_last_attempt && dialect.has_broker_redelivery(),
            keeps_amqp_sections: dialect.keeps_amqp_sections(),
            ..Envelope::new(*delivery_count)
        };
        if dialect.has_cpp_values() {
            let mut message = wire::Message::with_envelope(message, &envelope)?;
            cpp_values::translate(&mut message, Direction::ToCpp);
            writer.put(&Structure::from(wire::MessageDispatch {
                command_id,
                response_required: false,
                consumer_id: self.consumer.clone(),
                destination: message.destination.clone(),
                message: Some(Box::new(message)),
                redelivery_counter: envelope.redelivery_counter,
            }))?;
        } else {
            writer.format().encode_dispatch(
                command_id,
                &self.consumer,
                message,
                &envelope,
                &mut writer.output,
            )?;
        }
        Ok(())
    }
}
