//! Tests for duplicate detection when a client resends a message after getting no response.

use std::sync::Arc;

use corriere_core::Message;
use corriere_core::id::{ConnectionId, MessageId, ProducerId, SessionId, TransactionId};
use corriere_core::provider::{
    AcknowledgeMode, Command, ConnectOptions, DeliverySink, Dispatch, Event, ProviderConnection,
    SendMessage, provider_for,
};

use crate::durability::support::{RunningBroker, Shutdown, TestEnv, or_timeout, queue};

#[derive(Debug)]
struct NullSink;

impl DeliverySink for NullSink {
    fn deliver(&self, _: Vec<Dispatch>) {}

    fn notify(&self, _: Event) {}
}

/// A producer that keeps the same id across connections, so that the broker can detect its resends
/// as duplicates.
struct Sender {
    connection: Arc<dyn ProviderConnection>,
}

const SESSION: SessionId = SessionId(1);
const PRODUCER: ProducerId = ProducerId(2);
const IDENTITY: &str = "ID:sender:1";

impl Sender {
    async fn connect(broker: &RunningBroker) -> Self {
        let provider = provider_for("vm", &format!("//{}", broker.broker.name())).unwrap();
        let options = ConnectOptions::new(ConnectionId::unique());
        let connection = provider.connect(options, Arc::new(NullSink)).await.unwrap();
        let sender = Self { connection };
        sender
            .submit_ok(Command::OpenSession {
                session: SESSION,
                mode: AcknowledgeMode::Auto,
            })
            .await;
        let identity = IDENTITY.into();
        sender
            .submit_ok(Command::OpenProducer {
                producer: PRODUCER,
                session: SESSION,
                identity,
                destination: None,
            })
            .await;
        sender
    }

    async fn submit_ok(&self, command: Command) {
        or_timeout(self.connection.submit(command)).await.unwrap();
    }

    async fn send(&self, sequence: u64, transaction: Option<&TransactionId>) {
        self.send_message(
            Message::from_text(format!("m{sequence}")),
            sequence,
            transaction,
        )
        .await;
    }

    async fn send_message(
        &self,
        mut message: Message,
        sequence: u64,
        transaction: Option<&TransactionId>,
    ) {
        let headers = message.headers_mut();
        headers.destination = Some(queue("q"));
        headers.message_id = Some(MessageId::new(IDENTITY.into(), sequence));
        let message = Arc::new(message);
        let transaction = transaction.cloned();
        self.submit_ok(Command::Send(SendMessage {
            producer: PRODUCER,
            message,
            transaction,
            timeout: None,
        }))
        .await;
    }
}

fn transaction(number: u64) -> TransactionId {
    TransactionId::Local(number)
}

async fn texts(broker: &RunningBroker) -> Vec<String> {
    broker
        .drain(&queue("q"))
        .await
        .into_iter()
        .map(|seen| seen.text)
        .collect()
}

#[tokio::test]
async fn resent_message_is_deduplicated_after_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(5)] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let sender = Sender::connect(&broker).await;
        for sequence in 1..=3 {
            sender.send(sequence, None).await;
        }
        let broker = env.restart(broker, shutdown);
        let sender = Sender::connect(&broker).await;
        for sequence in 2..=5 {
            sender.send(sequence, None).await;
        }
        assert_eq!(
            texts(&broker).await,
            ["m1", "m2", "m3", "m4", "m5"],
            "{shutdown:?}"
        );
        // Duplicates are detected even after the original has been consumed.
        let broker = env.restart(broker, Shutdown::Stop);
        let sender = Sender::connect(&broker).await;
        sender.send(5, None).await;
        sender.send(6, None).await;
        assert_eq!(texts(&broker).await, ["m6"], "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn resent_message_is_deduplicated_across_connections() {
    let env = TestEnv::simulated();
    let broker = env.start();
    let first = Sender::connect(&broker).await;
    first.send(1, None).await;
    drop(first);
    let second = Sender::connect(&broker).await;
    second.send(1, None).await;
    second.send(2, None).await;
    assert_eq!(texts(&broker).await, ["m1", "m2"]);
    broker.stop();
}

#[tokio::test]
async fn resending_an_uncommitted_message_after_a_restart_is_not_treated_as_a_duplicate() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let sender = Sender::connect(&broker).await;
        sender.send(1, None).await;
        let transaction = transaction(1);
        sender
            .submit_ok(Command::Begin {
                transaction: transaction.clone(),
            })
            .await;
        sender.send(2, Some(&transaction)).await;
        // This send forces the uncommitted message's record to disk.
        broker.send(&queue("other"), 1..=1).await;
        let broker = env.restart(broker, shutdown);
        let sender = Sender::connect(&broker).await;
        sender.send(2, None).await;
        assert_eq!(texts(&broker).await, ["m1", "m2"], "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn committed_messages_are_deduplicated_after_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let sender = Sender::connect(&broker).await;
        let transaction = transaction(1);
        sender
            .submit_ok(Command::Begin {
                transaction: transaction.clone(),
            })
            .await;
        sender.send(1, Some(&transaction)).await;
        sender.send(2, Some(&transaction)).await;
        sender
            .submit_ok(Command::Commit {
                transaction: transaction.clone(),
                one_phase: true,
            })
            .await;
        let broker = env.restart(broker, shutdown);
        let sender = Sender::connect(&broker).await;
        sender
            .submit_ok(Command::Begin {
                transaction: transaction.clone(),
            })
            .await;
        for sequence in 1..=3 {
            sender.send(sequence, Some(&transaction)).await;
        }
        sender
            .submit_ok(Command::Commit {
                transaction,
                one_phase: true,
            })
            .await;
        assert_eq!(texts(&broker).await, ["m1", "m2", "m3"], "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn interrupted_send_that_a_later_send_overtook_is_stored_when_resent_after_a_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let sender = Sender::connect(&broker).await;
        sender
            .submit_ok(Command::Begin {
                transaction: transaction(1),
            })
            .await;
        sender.send(1, Some(&transaction(1))).await;
        sender.send(2, None).await;
        let broker = env.restart(broker, shutdown);
        let sender = Sender::connect(&broker).await;
        sender.send(1, None).await;
        sender.send(2, None).await;
        assert_eq!(texts(&broker).await, ["m2", "m1"], "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn duplicate_ids_belong_to_their_user_after_a_restart() {
    let mut env = TestEnv::simulated();
    let mut broker = env.start();
    for (sequence, user) in (1..).zip(["eve", "alice", "alice", "eve"]) {
        let mut message = Message::from_text(user);
        message.set_property("JMSXUserID", user).unwrap();
        message.set_property("_AMQ_DUPL_ID", "order-17").unwrap();
        Sender::connect(&broker)
            .await
            .send_message(message, sequence, None)
            .await;
        broker = env.restart(broker, Shutdown::Kill);
    }
    assert_eq!(texts(&broker).await, ["eve", "alice"]);
    broker.stop();
}
