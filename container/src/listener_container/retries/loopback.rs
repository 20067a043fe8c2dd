//! A connection that delivers messages from this process as if they came from the broker.
//!
//! A handler needs a real session for its sends, its reply and its transaction, so the loopback
//! connection forwards those commands to the broker. The connection itself answers only the
//! commands for its local subscriptions. Each local subscription delivers its messages once.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::internal::{ConnectionFactoryConnectionInternals, ConnectionFactoryInternals};
use corriere_core::provider::{
    Ack, AckKind, Capabilities, Command, Confirmation, ConnectOptions, DeliverySink, Dispatch,
    Event, Provider, ProviderConnection, ProviderError, Receipt, Subscribe,
};
use corriere_core::{
    Clock, Connection, ConnectionFactory, ConnectionId, Consumer, Destination, JmsError, Message,
    Session, SessionId, SubscriptionId, TransactionId,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use crate::lease::Lease;

/// One delivery of a message.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) message: Arc<Message>,
    pub(crate) delivery_count: u32,
    pub(crate) is_last: bool,
    /// The lease on a stored retry. The handler sees the loss of the lease as if the broker had
    /// taken the message back.
    pub(crate) lease: Option<Arc<dyn Lease>>,
    /// The channel for the ack that settles the delivery. The sender is dropped if the session ends
    /// first.
    pub(crate) ack_sender: oneshot::Sender<AckKind>,
}

#[derive(Clone, Debug)]
pub(crate) struct Loopback {
    pub(crate) connection: Connection,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The attempts for which a consumer is being opened, keyed by the queue that the consumer will
    /// subscribe to.
    expected: HashMap<Destination, Vec<Attempt>>,
    subscriptions: HashMap<SubscriptionId, Local>,
}

#[derive(Debug)]
struct Local {
    session: SessionId,
    /// The deliveries, in the order of their numbers, which start at 1.
    deliveries: Vec<Pending>,
    _loss_watch: Option<AbortOnDropHandle<()>>,
}

#[derive(Debug)]
struct Pending {
    /// The channel for the ack that settles the delivery, or `None` once the delivery is settled.
    ack_sender: Option<oneshot::Sender<AckKind>>,
    /// The open transaction that has acknowledged the delivery.
    transaction: Option<TransactionId>,
}

impl Loopback {
    pub(crate) async fn connect(factory: &ConnectionFactory) -> Result<Self, JmsError> {
        let state = Arc::<Mutex<State>>::default();
        let provider = LoopbackProvider {
            broker: factory.provider()?,
            state: Arc::clone(&state),
        };
        // Omit the client id, because the listener's main connection is already using it.
        let connection = factory
            .clone()
            .without_client_id()
            .create_connection_to(&provider)
            .await?;
        connection.start()?;
        Ok(Self { connection, state })
    }

    /// Opens a consumer whose buffer holds the messages of `attempts`. The broker never learns of
    /// the consumer's queue.
    pub(crate) async fn consumer(
        &self,
        session: &Session,
        attempts: Vec<Attempt>,
    ) -> Result<Consumer, JmsError> {
        let queue = Destination::queue(&format!("retry.{}", ConnectionId::unique()))?;
        let prefetch = u32::try_from(attempts.len()).unwrap_or(u32::MAX);
        self.state.lock().expected.insert(queue.clone(), attempts);
        let consumer = session
            .create_consumer_with_prefetch(&queue, prefetch)
            .await;
        self.state.lock().expected.remove(&queue);
        consumer
    }
}

#[derive(Debug)]
struct LoopbackProvider {
    broker: Arc<dyn Provider>,
    state: Arc<Mutex<State>>,
}

#[async_trait]
impl Provider for LoopbackProvider {
    fn clock(&self) -> Clock {
        self.broker.clock()
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        let broker = self.broker.connect(options, Arc::clone(&sink)).await?;
        Ok(Arc::new(LoopbackConnection {
            broker,
            sink,
            state: Arc::clone(&self.state),
        }))
    }
}

#[derive(Debug)]
struct LoopbackConnection {
    broker: Arc<dyn ProviderConnection>,
    sink: Arc<dyn DeliverySink>,
    state: Arc<Mutex<State>>,
}

impl ProviderConnection for LoopbackConnection {
    fn capabilities(&self) -> Capabilities {
        self.broker.capabilities()
    }

    fn submit(&self, command: Command) -> Receipt {
        let is_local = match &command {
            Command::OpenSubscription(subscribe) => self.open(subscribe),
            Command::Acknowledge(ack) => self.state.lock().acknowledge(ack),
            Command::MarkDelivered { subscription, .. }
            | Command::GrantCredit { subscription, .. }
            | Command::Drain { subscription }
            | Command::SetPrefetch { subscription, .. }
            | Command::CloseSubscription { subscription, .. } => {
                self.state.lock().subscriptions.contains_key(subscription)
            }
            Command::Commit { transaction, .. } => {
                let acknowledged = self.state.lock().end_transaction(transaction);
                return self.commit(command, acknowledged);
            }
            Command::Rollback { transaction, .. } => {
                self.state.lock().end_transaction(transaction);
                false
            }
            Command::CloseSession { session } => {
                self.state
                    .lock()
                    .subscriptions
                    .retain(|_, local| local.session != *session);
                false
            }
            _ => false,
        };

        if is_local {
            Receipt::ready(Ok(Confirmation::Done))
        } else {
            self.broker.submit(command)
        }
    }
}

impl LoopbackConnection {
    /// Opens a local subscription, and delivers the messages that `subscribe` asks for. Returns
    /// `false` if `subscribe` names a queue of the broker.
    fn open(&self, subscribe: &Subscribe) -> bool {
        let Subscribe {
            subscription,
            session,
            ..
        } = *subscribe;
        let mut state = self.state.lock();
        let Some(attempts) = state.expected.remove(&subscribe.destination) else {
            return false;
        };

        let lease = attempts.first().and_then(|attempt| attempt.lease.clone());
        let loss_watch =
            lease.map(|lease| self.revoke_when_lost(lease, subscription, attempts.len() as u64));

        let mut deliveries = Vec::new();
        let mut dispatches = Vec::new();
        for (number, attempt) in (1..).zip(attempts) {
            let Attempt {
                message,
                delivery_count,
                is_last: is_last_attempt,
                ack_sender,
                ..
            } = attempt;
            deliveries.push(Pending {
                ack_sender: Some(ack_sender),
                transaction: None,
            });
            dispatches.push(Dispatch {
                subscription,
                number,
                epoch: 0,
                message,
                delivery_count,
                is_last_attempt,
            });
        }

        state.subscriptions.insert(
            subscription,
            Local {
                session,
                deliveries,
                _loss_watch: loss_watch,
            },
        );
        drop(state);
        self.sink.deliver(dispatches);
        true
    }

    fn revoke_when_lost(
        &self,
        lease: Arc<dyn Lease>,
        subscription: SubscriptionId,
        count: u64,
    ) -> AbortOnDropHandle<()> {
        let sink = Arc::clone(&self.sink);
        AbortOnDropHandle::new(tokio::spawn(async move {
            lease.lost().await;
            sink.notify(Event::Revoked {
                subscription,
                numbers: (1..=count).collect(),
            });
        }))
    }

    /// Commits the sends of a transaction at the broker, and settles the `acknowledged` deliveries
    /// only if that succeeds.
    fn commit(&self, command: Command, acknowledged: Vec<(SubscriptionId, usize)>) -> Receipt {
        let committed = self.broker.submit(command);
        if acknowledged.is_empty() {
            return committed;
        }

        let state = Arc::clone(&self.state);
        let (confirmer, receipt) = Receipt::pending();
        tokio::spawn(async move {
            let outcome = committed.await;
            for (subscription, index) in acknowledged {
                if outcome.is_ok()
                    && let Some(local) = state.lock().subscriptions.get_mut(&subscription)
                {
                    local.deliveries[index].settle(AckKind::Standard);
                }
            }
            confirmer.confirm(outcome);
        });

        receipt
    }
}

impl State {
    /// Applies `ack` to the deliveries of a local subscription. Returns `false` if `ack` is for a
    /// subscription of the broker.
    fn acknowledge(&mut self, ack: &Ack) -> bool {
        let Some(local) = self.subscriptions.get_mut(&ack.subscription) else {
            return false;
        };
        for (number, delivery) in (1..).zip(&mut local.deliveries) {
            match &ack.kind {
                _ if !(ack.first..=ack.last).contains(&number) => {}
                AckKind::Delivered | AckKind::Retained | AckKind::PossiblyDelivered => {}
                _ if ack.transaction.is_some() => delivery.transaction.clone_from(&ack.transaction),
                kind => delivery.settle(kind.clone()),
            }
        }
        true
    }

    /// Returns the subscription and the index of each delivery that `transaction` has acknowledged.
    fn end_transaction(&mut self, transaction: &TransactionId) -> Vec<(SubscriptionId, usize)> {
        let mut acknowledged = Vec::new();
        for (id, local) in &mut self.subscriptions {
            for (index, delivery) in local.deliveries.iter_mut().enumerate() {
                if delivery
                    .transaction
                    .take_if(|it| *it == *transaction)
                    .is_some()
                {
                    acknowledged.push((*id, index));
                }
            }
        }
        acknowledged
    }
}

impl Pending {
    fn settle(&mut self, kind: AckKind) {
        if let Some(ack_sender) = self.ack_sender.take() {
            // The receiver is gone if the retry was abandoned. The dead letter then stays where it
            // is.
            _ = ack_sender.send(kind);
        }
    }
}
