//! Translates provider acknowledgements into `MessageAck` commands.

use corriere_core::id::SubscriptionId;
use corriere_core::provider::{
    Ack, AckKind, Cause, Confirmation, ProviderError, Receipt, RetryChange, RetryRequest,
    WaitingRetry,
};
use tokio::time::Instant;

use super::commands::done;
use super::error::RequestContext;
use super::poison_notes;
use super::state::{PendingAction, PendingLetter, State, TransactedAcks};
use super::subscription::{AckRange, Subscription};
use crate::codec::structures::{
    AckType, MessageAck, Throwable, TransactionId as WireTransactionId,
};
use crate::extensions::{self, RedeliveryRequest};

/// The Java exception class used for `poisonCause` in acks to third-party brokers.
const POISON_CAUSE_CLASS: &str = "java.lang.Throwable";

/// The `MessageAck` fields that are the same for every range being acknowledged: the ack type,
/// transaction and poison cause.
pub(super) struct AckTemplate {
    kind: AckType,
    transaction: Option<WireTransactionId>,
    cause: Option<Throwable>,
}

impl AckTemplate {
    pub(super) fn new(kind: AckType) -> Self {
        Self {
            kind,
            transaction: None,
            cause: None,
        }
    }
}

impl State {
    pub(super) fn acknowledge(
        &mut self,
        ack: Ack,
        wants_response: bool,
    ) -> Result<Receipt, ProviderError> {
        let Ack {
            subscription: id,
            first,
            last,
            kind,
            transaction,
        } = ack;
        let receipt = match kind {
            AckKind::Standard | AckKind::Individual | AckKind::Unmatched
                if transaction.is_some() =>
            {
                let kind = if kind == AckKind::Unmatched {
                    AckType::Unmatched
                } else {
                    AckType::Standard
                };
                self.settle_in_transaction(id, first, last, transaction, kind)?
            }
            AckKind::Standard | AckKind::Durable | AckKind::Individual => {
                let ranges = self.subscription(id)?.settle(first, last);
                self.send_acks(
                    id,
                    &ranges,
                    &AckTemplate::new(AckType::Standard),
                    wants_response,
                )
            }
            AckKind::Unmatched => {
                let ranges = self.subscription(id)?.skip(first, last);
                self.send_acks(
                    id,
                    &ranges,
                    &AckTemplate::new(AckType::Unmatched),
                    wants_response,
                )
            }
            AckKind::Expired => {
                let ranges = self.subscription(id)?.skip(first, last);
                self.send_acks(
                    id,
                    &ranges,
                    &AckTemplate::new(AckType::Expired),
                    wants_response,
                )
            }
            AckKind::Poison { cause } => {
                let ranges = self.subscription(id)?.poison(first, last, &cause);
                self.dead_letter(id, &ranges, &cause, wants_response)
            }
            AckKind::Undeliverable { reason } => {
                let ranges = self.subscription(id)?.skip(first, last);
                let template = AckTemplate {
                    cause: Some(self.undeliverable_cause(id, &reason)),
                    ..AckTemplate::new(AckType::Poison)
                };
                self.send_acks(id, &ranges, &template, wants_response)
            }
            AckKind::Redelivered { delay, cause } => {
                let released =
                    self.subscription(id)?
                        .release(first, last, delay, &cause, Instant::now());
                self.schedule_dispatch(id, released.due);
                // Report local redeliveries, which ActiveMQ may record.
                drop(self.send_acks(
                    id,
                    &released.retained,
                    &AckTemplate::new(AckType::Redelivered),
                    false,
                ));
                if self.peer.dialect.has_broker_redelivery() {
                    let cause = Some(RedeliveryRequest { delay, cause }.to_throwable());
                    let template = AckTemplate {
                        cause,
                        ..AckTemplate::new(AckType::Redelivered)
                    };
                    self.send_acks(id, released.returned.as_slice(), &template, wants_response)
                } else {
                    self.dead_letter(id, &released.exhausted, &cause, wants_response)
                }
            }
            AckKind::Delivered => self.mark_delivered(id, last, false)?,
            // OpenWire has no equivalent ack. The remote broker flags the messages as redelivered
            // when it loses the connection.
            AckKind::PossiblyDelivered => done(),
            AckKind::Retained => {
                self.subscription(id)?.mark_delivered(last);
                done()
            }
        };
        self.refresh_subscription(id);
        self.remove_if_done(id);
        Ok(receipt)
    }

    /// Returns the messages that await their redelivery in the consumers of a listener, and applies
    /// the request's change.
    pub(super) fn waiting_retries(&mut self, request: &RetryRequest) -> Vec<WaitingRetry> {
        let now = Instant::now();
        let mut answers = Vec::new();
        for subscription in self.subscriptions.values_mut() {
            if subscription.is_open() && subscription.listener() == Some(&*request.listener) {
                answers.push((subscription.id, subscription.waiting_retries(request, now)));
            }
        }

        let mut all = Vec::new();
        for (id, (retries, ranges)) in answers {
            all.extend(retries);
            match &request.change {
                None => continue,
                Some(RetryChange::RunNow) => {}
                Some(RetryChange::Delete) => {
                    drop(self.send_acks(id, &ranges, &AckTemplate::new(AckType::Standard), false));
                }
                Some(RetryChange::DeadLetter(cause)) => {
                    drop(self.dead_letter(id, &ranges, cause, false));
                }
            }
            self.refresh_subscription(id);
        }
        all
    }

    fn settle_in_transaction(
        &mut self,
        id: SubscriptionId,
        first: u64,
        last: u64,
        transaction: Option<corriere_core::TransactionId>,
        kind: AckType,
    ) -> Result<Receipt, ProviderError> {
        let Some(transaction) = transaction else {
            return Ok(done());
        };
        let wire_id = self.transaction_id(&transaction)?;
        self.check_transaction(&transaction)?;
        let (ranges, arrivals) = self.subscription(id)?.settle_in_transaction(first, last);
        let template = AckTemplate {
            transaction: Some(wire_id),
            ..AckTemplate::new(kind)
        };
        let receipt = self.send_acks(id, &ranges, &template, false);
        self.transactions
            .entry(transaction)
            .or_default()
            .push(TransactedAcks {
                subscription: id,
                arrivals,
            });
        Ok(receipt)
    }

    /// Dead-letters a message that has arrived without attempts left.
    pub(super) fn dead_letter_exhausted(&mut self, letter: &PendingLetter) {
        let id = letter.subscription;
        // The broker has taken the message back if its session has closed.
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let ranges = subscription.give_up_exhausted(letter.arrival, &letter.cause);
        drop(self.dead_letter(id, &ranges, &letter.cause, false));
        self.refresh_subscription(id);
        self.remove_if_done(id);
    }

    /// Leaves `ranges` to the broker's dead-letter queue, and sends the letters for the consumer's
    /// own.
    fn dead_letter(
        &mut self,
        id: SubscriptionId,
        ranges: &[AckRange],
        cause: &Cause,
        wants_response: bool,
    ) -> Receipt {
        let receipt = self.send_poison_acks(id, ranges, cause, wants_response);
        self.send_dead_letters(id, cause).unwrap_or(receipt)
    }

    pub(super) fn send_poison_acks(
        &mut self,
        id: SubscriptionId,
        ranges: &[AckRange],
        cause: &Cause,
        wants_response: bool,
    ) -> Receipt {
        let cause = if self.peer.dialect.has_failure_details() {
            RedeliveryRequest {
                delay: None,
                cause: cause.clone(),
            }
            .to_throwable()
        } else {
            self.java_throwable(id, &cause.text)
        };
        self.send_acks(
            id,
            ranges,
            &AckTemplate {
                cause: Some(cause),
                ..AckTemplate::new(AckType::Poison)
            },
            wants_response,
        )
    }

    /// Sends one ack per range. If `wants_response` is set, the last ack requests a response.
    pub(super) fn send_acks(
        &mut self,
        id: SubscriptionId,
        ranges: &[AckRange],
        template: &AckTemplate,
        wants_response: bool,
    ) -> Receipt {
        let mut receipt = done();
        for (index, range) in ranges.iter().enumerate() {
            let Some(ack) = self.message_ack(id, range, template) else {
                continue;
            };
            if wants_response && index + 1 == ranges.len() {
                let ack = MessageAck {
                    response_required: true,
                    ..ack
                };
                receipt = self.request(
                    ack,
                    RequestContext::Other,
                    PendingAction::Confirm(Confirmation::Done),
                );
            } else {
                self.send_oneway(ack);
            }
        }
        receipt
    }

    fn message_ack(
        &self,
        id: SubscriptionId,
        range: &AckRange,
        template: &AckTemplate,
    ) -> Option<MessageAck> {
        let subscription = self.subscriptions.get(&id)?;
        Some(MessageAck {
            destination: Some(subscription.destination.clone()),
            transaction_id: template.transaction.clone(),
            consumer_id: subscription.consumer.clone(),
            ack_type: template.kind,
            first_message_id: Some(range.first.clone()),
            last_message_id: Some(range.last.clone()),
            message_count: i32::try_from(range.count).unwrap_or(i32::MAX),
            poison_cause: template.cause.clone(),
            ..MessageAck::default()
        })
    }

    /// Acknowledges a message that is not passed to the application, such as an advisory, so that
    /// it no longer occupies the prefetch window.
    pub(super) fn acknowledge_untracked(&mut self, ack: MessageAck) {
        self.send_oneway(MessageAck {
            ack_type: AckType::Standard,
            message_count: 1,
            ..ack
        });
    }

    /// Sends a POISON ack so that the broker dead-letters a message that cannot be delivered to the
    /// application. The ack is not cumulative: it covers only this message.
    pub(super) fn reject_message(&mut self, ack: MessageAck, reason: &str) {
        self.send_oneway(MessageAck {
            ack_type: AckType::Poison,
            message_count: 1,
            poison_cause: Some(self.undeliverable_cause(
                SubscriptionId(ack.consumer_id.value.cast_unsigned()),
                reason,
            )),
            ..ack
        });
    }

    fn undeliverable_cause(&self, id: SubscriptionId, reason: &str) -> Throwable {
        if self.peer.dialect.has_failure_details() {
            extensions::undeliverable(reason)
        } else {
            self.java_throwable(id, reason)
        }
    }

    fn java_throwable(&self, id: SubscriptionId, text: &str) -> Throwable {
        let notes = self.subscriptions.get(&id).and_then(|subscription| {
            // Artemis hides its own `_AMQ_ORIG_ADDRESS` from OpenWire clients.
            let origin = match subscription.destination.to_core() {
                Ok(origin) if self.peer.dialect.is_artemis() => Some(origin.to_string()),
                _ => None,
            };
            Some(poison_notes::write(
                subscription.listener()?,
                subscription.service(),
                &subscription.subscriber,
                origin.as_deref(),
            ))
        });
        let message = Some(
            format!(
                "{}{}",
                extensions::truncate(text),
                notes.unwrap_or_default()
            )
            .into(),
        );
        Throwable {
            class: POISON_CAUSE_CLASS.into(),
            message,
            ..Throwable::default()
        }
    }

    /// Removes a closed subscription once all its deliveries are settled.
    pub(super) fn remove_if_done(&mut self, id: SubscriptionId) {
        if self
            .subscriptions
            .get(&id)
            .is_some_and(Subscription::is_done)
        {
            self.remove_subscription(id, false);
        }
    }
}
