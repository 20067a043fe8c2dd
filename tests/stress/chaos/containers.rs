//! The chaos test workload for listener containers, which reconnect automatically. Each listener
//! reports its deliveries to the test oracle, forwards messages, and fails at random. An observer
//! attached to the container tells the oracle the outcome of each listener call.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use corriere::beans::Beans;
use corriere::core::{ConnectionId, Delivery, MessageId};
use corriere::listener::Concurrency;
use corriere::listener_container::{DeliveryOutcome, ListenerContainer};
use corriere::prelude::{Bean, ListenerError, jms_listener};
use corriere::templates::JsonConverter;
use corriere_container::listener::AckMode;
use corriere_container::listener_container::{ContainerSettings, DeliveryObserver, DeliveryReport};
use corriere_core::provider::SubscriptionKind;

use crate::chaos::clients::Client;
use crate::chaos::oracle::{
    AckState, DeliveryHandle, Link, Oracle, SendSpec, TransactionNumber, TransactionStatus,
};
use crate::chaos::plan::ContainerPlan;
use crate::chaos::producers::Sender;
use crate::chaos::runner::ChaosRun;
use corriere_container::internal::ListenerContainerInternals;
use corriere_tests::random::Random;

/// State shared by one container's listener and observer.
#[derive(Debug)]
pub(crate) struct ListenerContext {
    chaos: Arc<ChaosRun>,
    label: String,
    /// The producer index that identifies this container as the sender of the messages it forwards.
    producer: usize,
    plan: ContainerPlan,
    state: Mutex<ListenerState>,
}

#[derive(Debug)]
struct ListenerState {
    random: Random,
    /// The oracle's record of each connection that the container has used.
    links: HashMap<ConnectionId, Arc<Link>>,
    /// The container's connections that are not yet marked as lost.
    current: Vec<Arc<Link>>,
    invocations: Vec<Invocation>,
}

/// The state of a single invocation of the message listener.
#[derive(Debug)]
struct Invocation {
    message_id: Option<MessageId>,
    count: u32,
    handle: DeliveryHandle,
    /// Whether the listener explicitly acknowledges each message after processing it successfully.
    acknowledges: bool,
    transaction: Option<TransactionNumber>,
}

/// The randomly chosen behaviour of a listener call.
#[derive(Clone, Copy, Debug)]
enum Behaviour {
    Succeed,
    Fail,
    Panic,
    DeadLetter,
}

#[jms_listener(queue = "set.by.the.plan")]
async fn on_message(
    delivery: Delivery,
    context: Bean<Arc<ListenerContext>>,
) -> Result<(), ListenerError> {
    context.handle(&delivery).await
}

/// Starts the listener container described by `plan`. `producer` is the producer index under which
/// the container forwards messages.
pub(crate) fn start(
    chaos: &Arc<ChaosRun>,
    client: &Client,
    plan: &ContainerPlan,
    producer: usize,
    random: Random,
) -> (ListenerContainer, Arc<ListenerContext>) {
    let state = ListenerState {
        random,
        links: HashMap::new(),
        current: Vec::new(),
        invocations: Vec::new(),
    };
    let context = Arc::new(ListenerContext {
        chaos: Arc::clone(chaos),
        label: client.label().to_owned(),
        producer,
        plan: plan.clone(),
        state: Mutex::new(state),
    });
    let mut beans = Beans::new();
    beans
        .add("context", Bean::new(Arc::clone(&context)))
        .unwrap();
    let (destination, subscription) = chaos.source(plan.queue);
    let config = ContainerSettings {
        subscription: subscription.map_or(SubscriptionKind::Unnamed, |name| {
            SubscriptionKind::Durable(name.into())
        }),
        acknowledge: plan.acknowledge,
        concurrency: format!("{0}-{0}", plan.workers)
            .parse::<Concurrency>()
            .unwrap(),
        prefetch: Some(plan.prefetch),
        beans: Arc::new(beans),
        observer: Some(Arc::clone(&context) as _),
        recovery_interval: Duration::from_millis(10),
        maximum_recovery_interval: Duration::from_millis(100),
        ..ContainerSettings::new(
            client.factory(),
            destination.clone(),
            Arc::new(JsonConverter::default()),
        )
    };
    (
        ListenerContainer::start(on_message::DEF, config).unwrap(),
        context,
    )
}

impl ListenerContext {
    /// Marks the container's connections as lost. Call this before cutting the connections. Returns
    /// `true` if the container was connected to the running broker.
    pub(crate) fn mark_lost(&self) -> bool {
        let links = std::mem::take(&mut self.state().current);
        links.iter().for_each(|link| link.mark_lost());
        links
            .iter()
            .any(|link| self.oracle().generation() == Some(link.generation))
    }

    fn oracle(&self) -> &Oracle {
        &self.chaos.oracle
    }

    async fn handle(&self, delivery: &Delivery) -> Result<(), ListenerError> {
        let transaction =
            (self.plan.acknowledge == AckMode::Transacted).then(|| self.oracle().begin());
        let link = self.state().link_for(delivery, &self.label, self.oracle());
        let handle = self.oracle().record_delivery(
            &link,
            self.plan.queue,
            delivery,
            AckState::Unsettled,
            transaction,
        );
        let message_id = delivery.headers().message_id.clone();
        let acknowledges = self.acknowledges(self.state().random.one_in(2));
        let invocation = Invocation {
            message_id,
            acknowledges,
            count: delivery.delivery_count(),
            handle,
            transaction,
        };
        let (behaviour, sends, mut random) = {
            let mut state = self.state();
            state.invocations.push(invocation);
            let behaviour = match state.random.between(1, 100) {
                1..=8 => Behaviour::Fail,
                9..=11 => Behaviour::Panic,
                12 => Behaviour::DeadLetter,
                _ => Behaviour::Succeed,
            };
            let random = Random::new(state.random.next());
            (behaviour, state.random.between(0, 2), random)
        };
        if let (Some(to), Some(_)) = (self.plan.forward_to, transaction) {
            for _ in 0..sends {
                let spec = SendSpec {
                    to,
                    is_persistent: true,
                    transaction,
                    is_ordered: self.plan.workers == 1,
                };
                let (session, producer) = (delivery.session(), self.producer);
                let sender = Sender {
                    chaos: &self.chaos,
                    session,
                    link: &link,
                    producer,
                };
                let sent = sender.send(spec, &mut random).await;
                if let Err(error) = sent {
                    self.oracle().update(&[handle], AckState::Released);
                    return Err(error.into());
                }
            }
        }

        // Record the intent now, because the container may settle the message before it notifies
        // the observer.
        let outcome = match behaviour {
            Behaviour::Succeed => AckState::Settling,
            Behaviour::Fail | Behaviour::Panic => AckState::Released,
            Behaviour::DeadLetter => AckState::DeadLettering,
        };
        match transaction.filter(|_| outcome == AckState::Settling) {
            Some(transaction) => self
                .oracle()
                .update_transaction(transaction, TransactionStatus::InDoubt),
            None => self.oracle().update(&[handle], outcome),
        }

        match behaviour {
            Behaviour::Succeed if acknowledges => {
                if random.one_in(2) {
                    delivery.acknowledge_durably().await?;
                    self.oracle().update(&[handle], AckState::Settled);
                } else {
                    delivery.acknowledge().await?;
                    self.oracle().update(&[handle], AckState::AutoAcked);
                }
                Ok(())
            }
            Behaviour::Succeed => Ok(()),
            Behaviour::Fail => Err(ListenerError::redeliver("injected failure")),
            // `resume_unwind` skips the panic hook, which keeps the output quiet.
            Behaviour::Panic => std::panic::resume_unwind(Box::new("injected panic")),
            Behaviour::DeadLetter => Err(ListenerError::dead_letter("injected dead letter")),
        }
    }

    /// Returns whether the listener should acknowledge the message explicitly. In the `Client` and
    /// `Individual` modes, an explicit ack is optional, so the random value `chance` is returned.
    fn acknowledges(&self, chance: bool) -> bool {
        match self.plan.acknowledge {
            AckMode::Manual => true,
            AckMode::Client | AckMode::Individual => chance,
            AckMode::Auto | AckMode::DupsOk | AckMode::Transacted => false,
        }
    }

    fn state(&self) -> MutexGuard<'_, ListenerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ListenerState {
    fn link_for(&mut self, delivery: &Delivery, label: &str, oracle: &Oracle) -> Arc<Link> {
        let connection = delivery.session().connection().id().clone();
        let current = &mut self.current;
        let link = self.links.entry(connection).or_insert_with(|| {
            let generation = oracle.generation();
            let link = Arc::new(Link::new(label.to_owned(), generation.unwrap_or_default()));
            current.push(Arc::clone(&link));
            link
        });
        Arc::clone(link)
    }
}

impl DeliveryObserver for ListenerContext {
    fn on_delivery(&self, report: &DeliveryReport) {
        let invocation = {
            let mut state = self.state();
            let is_match = |invocation: &Invocation| {
                invocation.message_id == report.message_id
                    && invocation.count == report.delivery_count
            };
            let Some(index) = state.invocations.iter().position(is_match) else {
                return;
            };
            let invocation = state.invocations.remove(index);
            // If the listener received the message with the same delivery count before and after a
            // reconnect, the report could refer to either call, so ignore it.
            let others = state.invocations.len();
            state.invocations.retain(|invocation| !is_match(invocation));
            if state.invocations.len() < others {
                return;
            }
            invocation
        };
        let (oracle, handle) = (self.oracle(), [invocation.handle]);
        match (report.outcome, invocation.transaction) {
            (DeliveryOutcome::Settled, Some(transaction)) => {
                oracle.update_transaction(transaction, TransactionStatus::Committed);
            }
            // The broker does not respond to the container's pipelined ack.
            (DeliveryOutcome::Settled, None) if !invocation.acknowledges => {
                oracle.update(&handle, AckState::AutoAcked);
            }
            (DeliveryOutcome::Redelivered, Some(transaction)) => {
                oracle.update_transaction(transaction, TransactionStatus::RolledBack);
            }
            (DeliveryOutcome::Redelivered, None) => oracle.update(&handle, AckState::Released),
            (DeliveryOutcome::DeadLettered, transaction) => {
                if let Some(transaction) = transaction {
                    oracle.update_transaction(transaction, TransactionStatus::RolledBack);
                }
                oracle.update(&handle, AckState::DeadLettered);
            }
            // The broker did not respond, so the delivery stays in doubt.
            _ => {}
        }
    }
}
