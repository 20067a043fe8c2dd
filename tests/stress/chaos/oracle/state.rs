//! The records that the test oracle keeps for each message, and methods for querying those records.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{AckState, DeliveryHandle, Link, MessageKey, TransactionNumber, TransactionStatus};
use crate::chaos::plan::{Queue, Target};

/// The outcome of a send, as seen by the producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendStatus {
    /// The client received no response, so the message may or may not have been enqueued.
    InDoubt,
    Confirmed,
    Rejected,
    /// The send is part of a transaction, whose outcome decides whether the message is enqueued.
    Transacted(TransactionNumber),
}

/// Whether a sent message was enqueued. For a transacted send, this depends on the outcome of the
/// transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    Sent,
    InDoubt,
    NotSent,
}

#[derive(Debug)]
pub(super) struct Transaction {
    pub(super) status: TransactionStatus,
    pub(super) sends: Vec<MessageKey>,
    pub(super) deliveries: Vec<DeliveryHandle>,
    pub(super) ended_at: u64,
}

#[derive(Debug)]
pub(super) struct DeliveryRecord {
    pub(super) link: Arc<Link>,
    pub(super) count: u32,
    pub(super) is_stale: bool,
    pub(super) outcome: AckState,
    pub(super) transaction: Option<TransactionNumber>,
    /// The logical time of the delivery.
    pub(super) at: u64,
    pub(super) ended_at: u64,
}

/// A message's copy in one queue or durable subscription, with its deliveries.
#[derive(Debug)]
pub(super) struct QueueCopy {
    pub(super) queue: usize,
    pub(super) deliveries: Vec<DeliveryRecord>,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) to: Target,
    pub(super) is_persistent: bool,
    pub(super) is_ordered: bool,
    pub(super) sent: SendStatus,
    pub(super) sender: Arc<Link>,
    /// The logical time at which the send started.
    pub(super) at: u64,
    pub(super) responded_at: u64,
    pub(super) copies: Vec<QueueCopy>,
    /// The number of copies of this message that were found in a DLQ. The number is tracked per
    /// message instead of per copy, because a dead letter does not identify the subscription that
    /// it came from.
    pub(super) dead_letters: usize,
}

/// Tracks when a durable subscription existed, and therefore which messages it must receive. An
/// ordinary queue is treated as always existing.
#[derive(Clone, Copy, Debug)]
pub(super) struct SubscriptionState {
    /// The logical time after which every sent message must reach the subscription. `None` if the
    /// subscription might not exist.
    pub(super) active_since: Option<u64>,
    /// The logical time of the last unsubscribe request.
    pub(super) removing_at: u64,
    pub(super) removed_at: u64,
    pub(super) removals: u64,
}

#[derive(Debug)]
pub(super) struct State {
    /// All messages, indexed by producer and then by sequence number.
    pub(super) messages: Vec<Vec<Entry>>,
    pub(super) transactions: Vec<Transaction>,
    /// Tracks when each queue or durable subscription existed, indexed by queue number.
    pub(super) subscribed: Vec<SubscriptionState>,
    /// The generation numbers of the broker instances that shut down gracefully.
    pub(super) graceful_generations: BTreeSet<u64>,
    pub(super) violations: Vec<String>,
    events: u64,
}

impl State {
    pub(super) fn new(queues: &[Queue], producers: usize) -> Self {
        let subscribed = |queue: &Queue| SubscriptionState {
            active_since: queue.topic.is_none().then_some(0),
            removing_at: 0,
            removed_at: 0,
            removals: 0,
        };
        Self {
            messages: (0..producers).map(|_| Vec::new()).collect(),
            transactions: Vec::new(),
            subscribed: queues.iter().map(subscribed).collect(),
            graceful_generations: BTreeSet::new(),
            violations: Vec::new(),
            events: 0,
        }
    }

    pub(super) fn next_event(&mut self) -> u64 {
        self.events += 1;
        self.events
    }

    pub(super) fn names(&self) -> impl Iterator<Item = MessageKey> {
        let producers = self.messages.iter().enumerate();
        producers.flat_map(|(producer, messages)| {
            (0..messages.len()).map(move |number| MessageKey { producer, number })
        })
    }

    pub(super) fn entry(&self, MessageKey { producer, number }: MessageKey) -> &Entry {
        &self.messages[producer][number]
    }

    pub(super) fn entry_mut(&mut self, MessageKey { producer, number }: MessageKey) -> &mut Entry {
        &mut self.messages[producer][number]
    }

    pub(super) fn send_outcome(&self, entry: &Entry) -> SendOutcome {
        match entry.sent {
            SendStatus::Confirmed => SendOutcome::Sent,
            SendStatus::InDoubt => SendOutcome::InDoubt,
            SendStatus::Rejected => SendOutcome::NotSent,
            SendStatus::Transacted(TransactionNumber(number)) => {
                match self.transactions[number].status {
                    TransactionStatus::Committed => SendOutcome::Sent,
                    TransactionStatus::InDoubt => SendOutcome::InDoubt,
                    TransactionStatus::Open | TransactionStatus::RolledBack => SendOutcome::NotSent,
                }
            }
        }
    }

    /// Returns whether the message is known to have reached the broker in send order. The order can
    /// be unknown for a non-persistent message: over `tcp:`, the send is asynchronous, so the
    /// message may arrive after the client has reconnected and sent newer messages.
    pub(super) fn has_known_order(&self, name: MessageKey) -> bool {
        let entry = self.entry(name);
        let is_certain = match entry.sent {
            SendStatus::Transacted(_) => self.send_outcome(entry) == SendOutcome::Sent,
            sent => {
                sent == SendStatus::Confirmed && (entry.is_persistent || !entry.sender.is_lost())
            }
        };
        entry.is_ordered && is_certain
    }

    /// Returns whether `queue` must receive the message. This is the case if the queue has existed
    /// since before the send.
    pub(super) fn is_required(&self, entry: &Entry, queue: usize) -> bool {
        self.subscribed[queue]
            .active_since
            .is_some_and(|from| entry.at > from)
    }

    /// Returns whether the message is known to have reached the broker before the durable
    /// subscription with index `queue` was last removed.
    pub(super) fn is_removed(&self, name: MessageKey, queue: usize) -> bool {
        let entry = self.entry(name);
        let responded_at = match entry.sent {
            SendStatus::Transacted(TransactionNumber(number)) => self.transactions[number].ended_at,
            _ => entry.responded_at,
        };
        let is_sent = self.send_outcome(entry) == SendOutcome::Sent;
        // A non-persistent send returns once it is written to the socket, and may reach the broker
        // later.
        is_sent && entry.is_persistent && responded_at < self.subscribed[queue].removed_at
    }
}

impl Entry {
    /// Returns whether the message was delivered to a connected client or found in a DLQ.
    pub(super) fn was_observed(&self) -> bool {
        self.dead_letters > 0 || self.copies.iter().any(QueueCopy::was_observed)
    }
}

impl QueueCopy {
    pub(super) fn was_observed(&self) -> bool {
        self.deliveries.iter().any(|delivery| !delivery.is_stale)
    }

    /// Returns whether a delivery count includes an attempt that never reached an application. If
    /// `may_flag` is set, the first delivery may have a count of 2.
    ///
    /// This can only be decided at the end of a run. A listener reports a redelivery to the broker,
    /// and waits for the response before it calls the handler. If the connection is lost during
    /// that wait, the broker counts the attempt and can deliver the message to another client
    /// before the handler is called.
    pub(super) fn has_inflated_count(&self, may_flag: bool) -> bool {
        self.deliveries.iter().enumerate().any(|(index, delivery)| {
            if delivery.is_stale || (may_flag && index == 0 && delivery.count == 2) {
                return false;
            }
            delivery.count as usize > 1 + index + self.overtaken_by(index)
        })
    }

    /// Returns how many earlier redeliveries on lost connections reached their handlers after
    /// delivery `index`.
    pub(super) fn overtaken_by(&self, index: usize) -> usize {
        let earlier_counts = 2..self.deliveries[index].count;
        let later = self.deliveries[index + 1..].iter();
        later
            .filter(|later| later.is_stale && earlier_counts.contains(&later.count))
            .count()
    }

    /// Checks whether the broker was allowed to deliver this copy of the message over `link`.
    /// `graceful_generations` identifies the broker instances that shut down gracefully.
    ///
    /// Returns a description of the violation, or `None` if the delivery is valid.
    pub(super) fn check_delivery(
        &self,
        link: &Arc<Link>,
        graceful_generations: &BTreeSet<u64>,
    ) -> Option<&'static str> {
        if self
            .deliveries
            .iter()
            .any(|delivery| delivery.outcome.is_final())
        {
            return Some("was redelivered after a confirmed settlement");
        }

        let last = self
            .deliveries
            .iter()
            .rfind(|delivery| !delivery.is_stale)?;
        let same_generation = last.link.generation == link.generation;
        match last.outcome {
            AckState::AutoAcked if same_generation && !last.link.is_lost() => {
                Some("was redelivered after an automatic ack from a live client")
            }
            AckState::AckFlushed
                if same_generation || graceful_generations.contains(&last.link.generation) =>
            {
                Some("was redelivered after the broker received its ack")
            }
            AckState::Unsettled if same_generation && last.link.is_open() => {
                Some(if Arc::ptr_eq(&last.link, link) {
                    "was delivered twice to one client without being released"
                } else {
                    "is held by two clients at once"
                })
            }
            _ => None,
        }
    }

    /// Returns whether a client might already have acknowledged this copy of the message.
    pub(super) fn may_be_handled(&self) -> bool {
        let last = self
            .deliveries
            .iter()
            .rposition(|delivery| !delivery.is_stale)
            .unwrap_or_default();
        let is_acked = |outcome| {
            matches!(
                outcome,
                AckState::Settled | AckState::Settling | AckState::AutoAcked | AckState::AckFlushed
            )
        };
        self.deliveries
            .iter()
            .skip(last)
            .any(|delivery| is_acked(delivery.outcome))
    }

    /// Returns whether this copy may have been dead-lettered, given the redelivery `limit`.
    pub(super) fn may_be_dead_lettered(&self, limit: Option<u32>) -> bool {
        self.deliveries
            .iter()
            .any(|delivery| match delivery.outcome {
                AckState::DeadLettering | AckState::DeadLettered => true,
                AckState::Settled => false,
                _ => limit.is_some_and(|limit| delivery.count > limit),
            })
    }

    /// Returns whether the broker confirmed that this copy was dead-lettered.
    pub(super) fn is_dead_lettered(&self) -> bool {
        self.deliveries
            .iter()
            .any(|delivery| delivery.outcome == AckState::DeadLettered)
    }
}
