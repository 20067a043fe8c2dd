//! The test oracle, which records every send, delivery and broker response and checks them against
//! the delivery guarantees. Some violations are detected immediately. The [`checks`] and [`order`]
//! modules detect the remaining violations at the end of a run.

mod checks;
mod describe;
mod link;
mod order;
mod state;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use corriere::core::{JmsError, Message};

pub(crate) use link::Link;

use crate::chaos::plan::{Queue, Target};
use state::{DeliveryRecord, Entry, QueueCopy, SendStatus, State, SubscriptionState, Transaction};

/// Identifies a test message by its producer and sequence number. Both values are encoded at the
/// start of the message body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MessageKey {
    pub(crate) producer: usize,
    pub(crate) number: usize,
}

impl MessageKey {
    /// Parses the key from a message body.
    pub(crate) fn of(message: &Message) -> Self {
        let text = message.as_text().unwrap().unwrap();
        let mut words = text.split(' ').map(|word| word.parse().unwrap());
        Self {
            producer: words.next().unwrap(),
            number: words.next().unwrap(),
        }
    }
}

/// Identifies a client transaction recorded by the oracle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionNumber(usize);

/// A reference to one recorded delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeliveryHandle {
    pub(crate) name: MessageKey,
    /// The index in `Entry::copies` of the copy that was delivered. A message has one copy for each
    /// queue or durable subscription that it was routed to.
    enqueued: usize,
    index: usize,
    /// Whether the client had already lost its connection when it recorded this delivery. The
    /// oracle's checks ignore such deliveries.
    pub(crate) is_stale: bool,
    /// Whether this is the last delivery attempt before the message is dead-lettered.
    pub(crate) is_last_attempt: bool,
}

/// The settlement state of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckState {
    /// The client has received the message but has not acknowledged or released it.
    Unsettled,
    /// Acknowledged automatically. The client may not have sent the ack yet.
    AutoAcked,
    /// Acknowledged automatically, and the broker is known to have received the ack.
    AckFlushed,
    /// The client has released the message so that it can be redelivered.
    Released,
    /// The client has sent an ack and is waiting for the broker's response.
    Settling,
    /// The broker has confirmed the ack.
    Settled,
    /// The client has asked the broker to dead-letter the message and is waiting for the response.
    DeadLettering,
    /// The broker has confirmed that the message was dead-lettered.
    DeadLettered,
}

impl AckState {
    /// Returns whether the message must never be delivered again.
    fn is_final(self) -> bool {
        matches!(self, Self::Settled | Self::DeadLettered)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionStatus {
    /// The transaction is in progress, and the client has not requested a commit.
    Open,
    /// The client requested a commit but has received no response.
    InDoubt,
    Committed,
    RolledBack,
}

/// The parameters of a send.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendSpec {
    pub(crate) to: Target,
    pub(crate) is_persistent: bool,
    pub(crate) transaction: Option<TransactionNumber>,
    /// Whether the producer sends sequentially, so that its messages have a defined order.
    pub(crate) is_ordered: bool,
}

/// Records the history of every message in a chaos run, so that the delivery guarantees can be
/// checked.
#[derive(Debug)]
pub(crate) struct Oracle {
    queues: Vec<Queue>,
    /// Incremented whenever the broker stops or starts, so the value is odd during a restart.
    /// Divide by two to get the broker generation.
    generation: AtomicU64,
    /// Whether the oracle tolerates the redelivered flag on a message that no client has received
    /// before. See `allow_flags`.
    may_flag: AtomicBool,
    state: Mutex<State>,
}

impl Oracle {
    pub(crate) fn new(queues: Vec<Queue>, producers: usize) -> Self {
        let state = State::new(&queues, producers);
        Self {
            queues,
            generation: AtomicU64::new(2),
            may_flag: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    /// Makes the oracle accept a delivery count of 2 on the first delivery of a message. Call this
    /// before cutting connections. When a connection is lost, the broker increments the delivery
    /// count of any message that the client might have received.
    pub(crate) fn allow_flags(&self) {
        self.may_flag.store(true, Ordering::SeqCst);
    }

    /// Returns the broker generation, which is the number of completed restarts. Returns `None`
    /// while the broker is restarting.
    pub(crate) fn generation(&self) -> Option<u64> {
        let generation = self.generation.load(Ordering::SeqCst);
        generation.is_multiple_of(2).then_some(generation / 2)
    }

    /// Toggles the broker's recorded state between running and down. Call this before crashing the
    /// broker and again after it has restarted.
    pub(crate) fn toggle_broker(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Records that the broker is stopping gracefully and must therefore persist every ack it has
    /// received. For a graceful stop, call this method instead of `toggle_broker`.
    pub(crate) fn record_graceful_stop(&self) {
        self.state().graceful_generations.extend(self.generation());
        self.toggle_broker();
    }

    /// Returns whether `link` is still connected to the running broker.
    pub(crate) fn is_connected(&self, link: &Link) -> bool {
        self.generation() == Some(link.generation) && link.is_open()
    }

    pub(crate) fn violation(&self, text: String) {
        self.state().violations.push(text);
    }

    /// Records a violation for the message `name`. The report includes the event history of that
    /// message and of the related messages in `others`.
    pub(crate) fn violation_for(&self, name: MessageKey, problem: &str, others: &[MessageKey]) {
        let mut state = self.state();
        let others = others
            .iter()
            .map(|other| format!("\n  {other}\n{}", self.history(&state, *other)));
        let text = format!(
            "{name} {problem}:\n{}{}",
            self.history(&state, name),
            others.collect::<String>()
        );
        state.violations.push(text);
    }

    /// Records that a durable subscription was created. The subscription must receive every message
    /// sent from now on.
    pub(crate) fn subscribed(&self, queue: usize) {
        let mut state = self.state();
        let now = state.next_event();
        state.subscribed[queue].active_since.get_or_insert(now);
    }

    /// Records that a durable subscription and its backlog are about to be removed.
    pub(crate) fn unsubscribing(&self, queue: usize) {
        let mut state = self.state();
        let now = state.next_event();
        state.subscribed[queue] = SubscriptionState {
            active_since: None,
            removing_at: now,
            ..state.subscribed[queue]
        };
    }

    /// Records that a durable subscription was removed successfully.
    pub(crate) fn unsubscribed(&self, queue: usize) {
        let subscribed = &mut self.state().subscribed[queue];
        subscribed.removed_at = subscribed.removing_at;
        subscribed.removals += 1;
    }

    /// Records that a send is about to start, and returns the new message's key.
    pub(crate) fn register_send(
        &self,
        producer: usize,
        sender: &Arc<Link>,
        spec: SendSpec,
    ) -> MessageKey {
        let SendSpec {
            to,
            is_persistent,
            transaction,
            is_ordered,
        } = spec;
        let queues = self.queues.iter().enumerate();
        let targets = queues.filter(|(number, queue)| queue.receives(*number, to));
        let enqueued = targets
            .map(|(queue, _)| QueueCopy {
                queue,
                deliveries: Vec::new(),
            })
            .collect();
        let mut state = self.state();
        let at = state.next_event();
        let sent = transaction.map_or(SendStatus::InDoubt, SendStatus::Transacted);
        let messages = &mut state.messages[producer];
        let name = MessageKey {
            producer,
            number: messages.len(),
        };
        let sender = Arc::clone(sender);
        messages.push(Entry {
            to,
            is_persistent,
            is_ordered,
            sent,
            sender,
            at,
            responded_at: at,
            copies: enqueued,
            dead_letters: 0,
        });
        if let Some(TransactionNumber(number)) = transaction {
            state.transactions[number].sends.push(name);
        }
        name
    }

    /// Records the result of a non-transacted send.
    pub(crate) fn record_send_result(&self, name: MessageKey, outcome: Result<(), &JmsError>) {
        let mut state = self.state();
        let now = state.next_event();
        let entry = state.entry_mut(name);
        entry.responded_at = now;
        entry.sent = match outcome {
            Ok(()) => SendStatus::Confirmed,
            Err(error) if is_resource_exhausted(error) => SendStatus::Rejected,
            Err(_) => SendStatus::InDoubt,
        };
    }

    /// Records a delivery from `queue`, and reports a violation if the delivery breaks a guarantee.
    pub(crate) fn record_delivery(
        &self,
        link: &Arc<Link>,
        queue: usize,
        message: &Message,
        outcome: AckState,
        transaction: Option<TransactionNumber>,
    ) -> DeliveryHandle {
        let (name, count) = (MessageKey::of(message), message.headers().delivery_count);
        let limit = self.queues[queue].maximum_redeliveries;
        let mut state = self.state();
        let at = state.next_event();
        let is_stale = !self.is_connected(link);
        let copies = &state.entry(name).copies;
        let Some(number) = copies.iter().position(|enqueued| enqueued.queue == queue) else {
            let text = format!(
                "{name} was delivered from the wrong queue {}",
                self.queues[queue].name
            );
            state.violations.push(text);
            return DeliveryHandle {
                name,
                enqueued: 0,
                index: 0,
                is_stale: true,
                is_last_attempt: false,
            };
        };

        let problem = match limit {
            _ if is_stale => None,
            _ if state.is_removed(name, queue) => Some("survived the removal of its subscription"),
            Some(limit) if count > limit + 1 => Some("exceeded the redelivery limit"),
            _ => copies[number].check_delivery(link, &state.graceful_generations),
        };
        let enqueued = &mut state.entry_mut(name).copies[number];
        let index = enqueued.deliveries.len();
        let link = Arc::clone(link);
        enqueued.deliveries.push(DeliveryRecord {
            link,
            count,
            is_stale,
            outcome,
            transaction,
            at,
            ended_at: at,
        });
        let is_last_attempt = limit.is_some_and(|limit| count > limit);
        let handle = DeliveryHandle {
            name,
            enqueued: number,
            index,
            is_stale,
            is_last_attempt,
        };
        if let Some(TransactionNumber(number)) = transaction {
            state.transactions[number].deliveries.push(handle);
        }

        if let Some(problem) = problem {
            self.push_violation(&mut state, name, problem);
        }
        handle
    }

    /// Sets the acknowledgement state of the given deliveries to `outcome`.
    pub(crate) fn update(&self, handles: &[DeliveryHandle], outcome: AckState) {
        let mut state = self.state();
        for handle in handles {
            self.update_one(&mut state, *handle, outcome);
        }
    }

    /// Records that a rollback or recover has returned the given deliveries to the broker. Messages
    /// with no delivery attempts left are recorded as dead-lettered.
    pub(crate) fn record_released(&self, handles: &[DeliveryHandle]) {
        let mut state = self.state();
        for handle in handles.iter().filter(|handle| handle.is_last_attempt) {
            self.update_one(&mut state, *handle, AckState::DeadLettered);
        }
    }

    fn update_one(
        &self,
        state: &mut State,
        DeliveryHandle {
            name,
            enqueued,
            index,
            ..
        }: DeliveryHandle,
        outcome: AckState,
    ) {
        let now = state.next_event();
        let Some(enqueued) = state.entry_mut(name).copies.get_mut(enqueued) else {
            return;
        };
        let Some(handle) = enqueued.deliveries.get_mut(index) else {
            return;
        };
        (handle.outcome, handle.ended_at) = (outcome, now);
        // Future deliveries are checked in `record_delivery`.
        if outcome.is_final()
            && enqueued.deliveries[index + 1..]
                .iter()
                .any(|later| !later.is_stale)
        {
            self.push_violation(
                state,
                name,
                "was redelivered while its settlement was being confirmed",
            );
        }
    }

    /// Records a new transaction.
    pub(crate) fn begin(&self) -> TransactionNumber {
        let mut state = self.state();
        let (sends, deliveries) = (Vec::new(), Vec::new());
        state.transactions.push(Transaction {
            status: TransactionStatus::Open,
            sends,
            deliveries,
            ended_at: 0,
        });
        TransactionNumber(state.transactions.len() - 1)
    }

    /// Updates the status of a transaction and the state of its deliveries.
    pub(crate) fn update_transaction(
        &self,
        TransactionNumber(number): TransactionNumber,
        status: TransactionStatus,
    ) {
        let mut state = self.state();
        let now = state.next_event();
        let transaction = &mut state.transactions[number];
        (transaction.status, transaction.ended_at) = (status, now);
        let outcome = match status {
            TransactionStatus::Open => AckState::Unsettled,
            TransactionStatus::InDoubt => AckState::Settling,
            TransactionStatus::Committed => AckState::Settled,
            TransactionStatus::RolledBack => AckState::Released,
        };
        for handle in transaction.deliveries.clone() {
            self.update_one(&mut state, handle, outcome);
        }
    }

    /// Records a message found in a DLQ.
    pub(crate) fn record_dead_letter(&self, message: &Message) {
        self.state().entry_mut(MessageKey::of(message)).dead_letters += 1;
    }

    /// Returns whether the message has a known arrival order relative to other messages from the
    /// same producer.
    pub(crate) fn has_known_order(&self, name: MessageKey) -> bool {
        self.state().has_known_order(name)
    }

    fn push_violation(&self, state: &mut State, name: MessageKey, problem: &str) {
        let text = format!("{name} {problem}:\n{}", self.history(state, name));
        state.violations.push(text);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether `error` means that the broker rejected a send because a resource limit was
/// reached. In that case, the message was definitely not enqueued.
pub(crate) fn is_resource_exhausted(error: &JmsError) -> bool {
    matches!(error, JmsError::Provider(error) if error.is_resource_exhausted())
}
