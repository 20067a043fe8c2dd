//! The state of a client connection, which is guarded by a single lock.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use corriere_core::collections::{LookupMap, LookupSet};
use corriere_core::id::{ProducerId, SessionId, SubscriptionId};
use corriere_core::provider::{
    BranchRequest, Capabilities, Capability, Cause, Confirmation, Confirmer, Dispatch, Event,
    ListedSubscription, ProviderError, Receipt,
};
use corriere_core::{Clock, TransactionId};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::error::RequestContext;
use super::outgoing::Outgoing;
use super::subscription::{ReturnedMessages, Subscription};
use crate::codec::structures::{
    BrokerSubscriptionInfo, ConnectionId, ConsumerId, ProducerId as WireProducerId,
    SessionId as WireSessionId,
};
use crate::dialect::Dialect;
use crate::link::Outbox;

/// Details of the remote broker, and the ids by which the broker knows this connection.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) url: String,
    pub(super) connection: ConnectionId,
    /// The client id configured by the application, if any.
    pub(super) client_id: Option<Arc<str>>,
    pub(super) dialect: Dialect,
    pub(super) capabilities: Capabilities,
    /// The broker's answer, if it was asked for its durable subscriptions during the login.
    pub(super) listed_at_login: Option<Vec<BrokerSubscriptionInfo>>,
}

/// Returns the capabilities of a broker that speaks `dialect`. Only Corriere supports broker-side
/// redelivery.
pub(super) fn capabilities(dialect: Dialect) -> Capabilities {
    let mut capabilities = vec![
        Capability::ExplicitCredit,
        Capability::IndividualAcknowledge,
        Capability::DupsOkAcknowledge,
        Capability::DistributedTransactions,
        Capability::Browse,
        Capability::Wildcards,
        Capability::CompositeDestinations,
        Capability::VirtualTopics,
        Capability::Selectors,
        Capability::MessageGroups,
        Capability::DurableAcknowledge,
        Capability::TemporaryDestinations,
        Capability::DurableSubscriptions,
        Capability::Events,
        Capability::AsyncSend,
        Capability::Authentication,
    ];
    if dialect.has_broker_redelivery() {
        capabilities.push(Capability::BrokerRedelivery);
    }
    if dialect.has_independent_release() {
        capabilities.push(Capability::IndependentRelease);
    }

    if dialect.has_shared_subscriptions() {
        capabilities.push(Capability::SharedSubscriptions);
    }
    if dialect.has_send_options() {
        capabilities.extend([
            Capability::DuplicateIds,
            Capability::ReplaceKeys,
            Capability::Scheduling,
        ]);
    }

    // An application must enable Artemis's scheduler in the URL, because it cannot list or cancel
    // messages as a data source can.
    if dialect.is_artemis() {
        capabilities.push(Capability::DuplicateIds);
    }

    // Artemis ignores the following consumer flags, because they are settings of its queues and
    // addresses.
    if !dialect.is_artemis() {
        capabilities.extend([
            Capability::ExclusiveConsumers,
            Capability::RetroactiveConsumers,
        ]);
    }
    Capabilities::of(&capabilities)
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) peer: Peer,
    /// A random number that distinguishes the ids of this connection's resends from those of
    /// earlier connections.
    pub(super) resend_salt: u64,
    /// The sequence number of the latest dead letter that the client has sent itself. It starts at
    /// the time of the connection, because a `failover:` connection keeps its id, and the broker
    /// would drop a repeated number.
    pub(super) letters_sent: u64,
    outbox: Arc<Outbox<Outgoing>>,
    last_command_id: i32,
    /// Requests awaiting a response, by command id.
    pending: HashMap<i32, PendingRequest>,
    pub(super) sessions: LookupSet<SessionId>,
    pub(super) producers: LookupMap<ProducerId, Producer>,
    pub(super) subscriptions: BTreeMap<SubscriptionId, Subscription>,
    /// The deliveries acknowledged in each open transaction.
    pub(super) transactions: HashMap<TransactionId, Vec<TransactedAcks>>,
    /// The times at which delayed redeliveries are due, each paired with its subscription.
    timers: BTreeSet<(Instant, SubscriptionId)>,
    /// Running total of bytes sent in transactions. When it reaches `MAX_ASYNC_SEND_BYTES`, the
    /// client makes one synchronous send and resets the total.
    pub(super) async_send_bytes: usize,
    /// The number of outstanding flow control requests. Transacted sends are asynchronous, but the
    /// client periodically requests a response to a send, so that it cannot get too far ahead of
    /// the broker.
    pub(super) unconfirmed_send_windows: usize,
    /// Whether the connection has made an asynchronous send that the broker may not have accepted
    /// yet. The flag is cleared only when the broker responds to a close request. Other responses
    /// do not prove acceptance, because they can arrive while flow control still blocks the send.
    pub(super) has_unconfirmed_send: bool,
    /// The subscriptions that the broker has sent so far in answer to `Command::ListSubscriptions`.
    pub(super) listed_subscriptions: Option<Vec<ListedSubscription>>,
    pub(super) returned: ReturnedMessages,
    /// The dead-letter hooks that the I/O task has yet to wait for, each with its message.
    pub(super) started_hooks: Vec<(oneshot::Receiver<()>, PendingLetter)>,
    pub(super) effects: Effects,
    /// The error that terminated the connection, if any.
    terminal_error: Option<ProviderError>,
    pub(super) is_closing: bool,
}

#[derive(Debug)]
pub(super) struct Producer {
    pub(super) id: WireProducerId,
    pub(super) session: SessionId,
}

/// The messages of one subscription that were acknowledged in a transaction. Each message is
/// identified by its arrival number.
#[derive(Debug)]
pub(super) struct TransactedAcks {
    pub(super) subscription: SubscriptionId,
    pub(super) arrivals: Vec<u64>,
}

/// A message whose dead letter waits for its hook, or for the broker's confirmation.
#[derive(Debug)]
pub(super) struct PendingLetter {
    pub(super) subscription: SubscriptionId,
    pub(super) arrival: u64,
    pub(super) cause: Cause,
}

/// A request that is awaiting its response.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) confirmer: Option<Confirmer>,
    pub(super) context: RequestContext,
    pub(super) action: PendingAction,
}

/// The action to run when a response arrives.
#[derive(Debug)]
pub(super) enum PendingAction {
    /// Completes the caller's receipt with the given `Confirmation` if the request succeeded.
    Confirm(Confirmation),
    /// Completes a transacted send that was made synchronous for backpressure, because the
    /// preceding asynchronous sends and this send together reached `MAX_ASYNC_SEND_BYTES`.
    SendWindowEnded,
    LetterSent(Box<PendingLetter>),
    SubscriptionOpened(SubscriptionId),
    TransactionEnded {
        acknowledged: Vec<TransactedAcks>,
        is_commit: bool,
    },
    /// Handles the response to an XA request. If the branch has completed, applies or reverts the
    /// acks made in it.
    Branch {
        transaction: TransactionId,
        request: BranchRequest,
    },
    /// Completes the caller's receipt with the list of in-doubt XA branches.
    Recovered,
    /// Completes the caller's receipt with the subscriptions that preceded the response.
    SubscriptionsListed,
    /// Completes the caller's receipt with the topics in the response.
    TopicsListed,
    CreditRequestCompleted(SubscriptionId),
    /// Handles the broker's response to the request that opens the advisory consumer.
    WatchStarted,
    /// Handles the broker's response to closing the connection.
    Closed,
}

/// Deliveries, events and command results that are waiting to be passed to the application. The I/O
/// task passes them on in that order, after releasing the state lock.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) deliveries: Vec<Dispatch>,
    pub(super) events: Vec<Event>,
    pub(super) confirmations: Vec<(Confirmer, Result<Confirmation, ProviderError>)>,
}

impl Effects {
    pub(super) fn is_empty(&self) -> bool {
        self.deliveries.is_empty() && self.events.is_empty() && self.confirmations.is_empty()
    }
}

impl State {
    pub(super) fn new(peer: Peer, outbox: Arc<Outbox<Outgoing>>, last_command_id: i32) -> Self {
        Self {
            peer,
            resend_salt: RandomState::new().hash_one(last_command_id),
            letters_sent: Clock::system().now().0.saturating_mul(1_000),
            outbox,
            last_command_id,
            pending: HashMap::new(),
            sessions: LookupSet::new(),
            producers: LookupMap::new(),
            subscriptions: BTreeMap::new(),
            transactions: HashMap::new(),
            timers: BTreeSet::new(),
            async_send_bytes: 0,
            unconfirmed_send_windows: 0,
            has_unconfirmed_send: false,
            listed_subscriptions: None,
            returned: ReturnedMessages::default(),
            started_hooks: Vec::new(),
            effects: Effects::default(),
            terminal_error: None,
            is_closing: false,
        }
    }

    /// Sends a command without requesting a response from the broker.
    pub(super) fn send_oneway(&mut self, command: impl Into<Outgoing>) {
        self.enqueue(command.into());
    }

    /// Sends a command and returns a receipt that completes when the broker responds.
    pub(super) fn request(
        &mut self,
        command: impl Into<Outgoing>,
        context: RequestContext,
        action: PendingAction,
    ) -> Receipt {
        let (confirmer, receipt) = Receipt::pending();
        self.request_with(command, Some(confirmer), context, action);
        receipt
    }

    /// Sends a command that requires a response. The outcome is reported to `confirmer`, if there
    /// is one.
    pub(super) fn request_with(
        &mut self,
        command: impl Into<Outgoing>,
        confirmer: Option<Confirmer>,
        context: RequestContext,
        action: PendingAction,
    ) {
        let command = command.into();
        debug_assert!(
            command.response_required(),
            "{command:?} must set response_required"
        );
        let id = self.enqueue(command);
        self.pending.insert(
            id,
            PendingRequest {
                confirmer,
                context,
                action,
            },
        );
    }

    fn enqueue(&mut self, mut command: Outgoing) -> i32 {
        self.last_command_id = self.last_command_id.wrapping_add(1);
        command.set_command_id(self.last_command_id);
        // A closed outbox drops the command. Its request fails when the connection terminates.
        self.outbox.push(command);
        self.last_command_id
    }

    pub(super) fn close_outbox(&self) {
        self.outbox.close();
    }

    pub(super) fn take_pending(&mut self, command: i32) -> Option<PendingRequest> {
        self.pending.remove(&command)
    }

    /// Sets a redelivery timer for each of `deadlines`. When a timer expires, the I/O task delivers
    /// the messages of `subscription` that are due.
    pub(super) fn schedule_dispatch(
        &mut self,
        subscription: SubscriptionId,
        deadlines: Vec<Instant>,
    ) {
        self.timers.extend(
            deadlines
                .into_iter()
                .map(|deadline| (deadline, subscription)),
        );
    }

    /// Returns the earliest redelivery deadline.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.timers.first().map(|(deadline, _)| *deadline)
    }

    /// Removes expired timers and returns their subscriptions.
    pub(super) fn take_due(&mut self, now: Instant) -> BTreeSet<SubscriptionId> {
        let mut due = BTreeSet::new();
        while let Some((deadline, subscription)) = self.timers.pop_first() {
            if deadline > now {
                self.timers.insert((deadline, subscription));
                break;
            }
            due.insert(subscription);
        }
        due
    }

    pub(super) fn terminal_error(&self) -> Option<ProviderError> {
        self.terminal_error.clone()
    }

    /// Terminates the connection and fails all pending requests.
    pub(super) fn terminate(&mut self, error: ProviderError) {
        if self.terminal_error.is_some() {
            return;
        }
        let is_closing = self.is_closing;
        let cause = if is_closing {
            ProviderError::ConnectionLost
        } else {
            error
        };
        self.terminal_error = Some(cause.clone());
        self.outbox.abandon();
        for (
            _,
            PendingRequest {
                confirmer, action, ..
            },
        ) in std::mem::take(&mut self.pending)
        {
            let Some(confirmer) = confirmer else { continue };
            // A close request succeeds regardless of how the connection ends.
            let is_closed = matches!(action, PendingAction::Closed);
            let outcome = if is_closed {
                Ok(Confirmation::Done)
            } else {
                Err(cause.clone())
            };
            self.effects.confirmations.push((confirmer, outcome));
        }

        for (_, mut subscription) in std::mem::take(&mut self.subscriptions) {
            let drains = subscription.take_drains();
            self.effects.confirmations.extend(
                drains
                    .into_iter()
                    .map(|confirmer| (confirmer, Err(cause.clone()))),
            );
        }

        if self.has_unconfirmed_send {
            self.effects.events.push(Event::CommandFailed {
                error: cause.clone(),
            });
        }

        if !is_closing {
            self.effects
                .events
                .push(Event::ConnectionLost { error: cause });
        }
    }

    pub(super) fn session_id(&self, session: SessionId) -> WireSessionId {
        WireSessionId {
            connection_id: Arc::clone(&self.peer.connection.value),
            value: session.0.cast_signed(),
        }
    }

    pub(super) fn consumer_id(
        &self,
        session: SessionId,
        subscription: SubscriptionId,
    ) -> ConsumerId {
        ConsumerId {
            connection_id: Arc::clone(&self.peer.connection.value),
            session_id: session.0.cast_signed(),
            value: subscription.0.cast_signed(),
        }
    }
}

pub(super) fn not_found(object: impl std::fmt::Display) -> ProviderError {
    ProviderError::NotFound {
        resource: object.to_string(),
    }
}
