//! Clients that record a [`History`], and helpers that the simulated and the real clusters share.
//!
//! Two producers send to `orders`. A third sends transactions to `orders` and `archive`, and rolls
//! some back. One consumer receives from `orders`. Nobody receives from `archive`, so snapshots
//! always have contents.

use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex, mpsc};
use std::time::{Duration, Instant};

use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_replication::{ClusterStatus, Role};
use corriere_broker_store::fs::FileSystem;
use corriere_broker_store::{MessageStore, ScanRange};
use corriere_core::{
    AcknowledgeMode, ConnectionFactory, Destination, JmsError, Message, SendOptions, Session,
};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::history::{Event, History, Id, Outcome, Stored};

pub(crate) const DEADLINE: Duration = Duration::from_secs(180);
pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

const PRODUCERS: u32 = 3;
const TRANSACTED_PRODUCER: u32 = 0;
/// The message that follows all others.
const LAST: Id = Id {
    producer: PRODUCERS,
    number: 1,
};
const AT_RISK_PRODUCER: u32 = 98;
const DELIVERIES_PER_ACK: usize = 7;

/// The clients. They send only what [`Clients::allow`] permits, so the amount of data does not
/// depend on the speed of the machine.
pub(crate) struct Clients {
    shared: Arc<Shared>,
    allowed: usize,
    tasks: Vec<JoinHandle<()>>,
}

struct Shared {
    factory: ConnectionFactory,
    permits: Semaphore,
    history: Mutex<History>,
}

impl Clients {
    /// Starts clients that fail over between `brokers`.
    pub(crate) fn start(brokers: &[String]) -> Self {
        let factory = failover(brokers);
        let shared = Arc::new(Shared {
            factory,
            permits: Semaphore::new(0),
            history: Mutex::default(),
        });
        let mut tasks: Vec<_> = (0..PRODUCERS)
            .map(|it| RUNTIME.spawn(produce(Arc::clone(&shared), it)))
            .collect();
        tasks.push(RUNTIME.spawn(consume(Arc::clone(&shared))));
        Self {
            shared,
            allowed: 0,
            tasks,
        }
    }

    /// Permits `count` more sends or transactions.
    pub(crate) fn allow(&mut self, count: usize) {
        self.allowed += count;
        self.shared.permits.add_permits(count);
    }

    /// Returns the number of permitted sends and transactions that have no outcome yet.
    pub(crate) fn outstanding(&self) -> usize {
        assert!(
            !self.tasks.iter().any(JoinHandle::is_finished),
            "a client has failed"
        );
        self.allowed - self.shared.history.lock().unwrap().sends.len()
    }

    /// Returns the confirmed messages in `archive`.
    fn archived(&self) -> Vec<Id> {
        let sends = &self.shared.history.lock().unwrap().sends;
        let confirmed = sends
            .iter()
            .filter(|(_, outcome)| *outcome == Outcome::Confirmed);
        confirmed
            .flat_map(|(messages, _)| messages)
            .filter(|it| it.0 == "archive")
            .map(|it| it.1)
            .collect()
    }

    /// Sends until one more transaction has been confirmed, and returns one of its messages in
    /// `archive`.
    pub(crate) fn archive(&mut self) -> Id {
        let known = self.archived().len();
        wait_for("a transaction is confirmed", || {
            if self.outstanding() > 0 {
                return None;
            }
            let id = self.archived().get(known).copied();
            if id.is_none() {
                self.allow(10);
            }
            id
        })
    }

    /// Sends some messages to `brokers` that the cluster is allowed to lose, and returns the first.
    pub(crate) fn send_at_risk(&mut self, brokers: &[String]) -> Id {
        let ids = Vec::from_iter((self.allowed as u64..).take(10).map(|number| Id {
            producer: AT_RISK_PRODUCER,
            number,
        }));
        let sending = Box::pin(async {
            let session = open_session(&failover(brokers), AcknowledgeMode::Auto).await;
            for id in &ids {
                send(&session, "at-risk", *id).await.unwrap();
            }
            _ = session.connection().close().await;
        });
        RUNTIME
            .block_on(async { tokio::time::timeout(DEADLINE, sending).await })
            .unwrap();
        self.allowed += ids.len();
        let sends = ids
            .iter()
            .map(|id| (vec![("at-risk", *id)], Outcome::Unknown));
        self.shared.history.lock().unwrap().sends.extend(sends);
        ids[0]
    }

    /// Waits until the consumer has received everything, and disconnects.
    pub(crate) fn finish(mut self) -> History {
        wait_until("the sends have finished", || self.outstanding() == 0);
        self.shared.permits.close();
        let shared = Arc::clone(&self.shared);
        self.tasks.push(RUNTIME.spawn(async move {
            let session = open_session(&shared.factory, AcknowledgeMode::Auto).await;
            send(&session, "orders", LAST).await.unwrap();
            shared
                .history
                .lock()
                .unwrap()
                .sends
                .push((vec![("orders", LAST)], Outcome::Confirmed));
        }));
        wait_until("the queue is drained", || {
            self.tasks.iter().all(JoinHandle::is_finished)
        });
        for task in self.tasks.drain(..) {
            RUNTIME.block_on(task).unwrap();
        }
        std::mem::take(&mut self.shared.history.lock().unwrap())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

pub(crate) fn failover(brokers: &[String]) -> ConnectionFactory {
    ConnectionFactory::from_url(&format!(
        "failover:({})?maxReconnectDelay=100",
        brokers.join(",")
    ))
    .unwrap()
}

pub(crate) async fn open_session(factory: &ConnectionFactory, mode: AcknowledgeMode) -> Session {
    let connection = factory.create_connection().await.unwrap();
    connection.start().unwrap();
    connection.create_session(mode).await.unwrap()
}

async fn send(session: &Session, queue: &str, id: Id) -> Result<(), JmsError> {
    let (queue, message) = (
        Destination::queue(queue).unwrap(),
        Message::from_text(body(id)),
    );
    session
        .send(&queue, &message, &SendOptions::default())
        .await
        .map(drop)
}

/// Starts to send a message of `bytes` to the queue `bulk`, which is no part of a history.
pub(crate) fn send_bulk(brokers: &[String], bytes: usize) -> JoinHandle<()> {
    let factory = failover(brokers);
    RUNTIME.spawn(async move {
        let session = open_session(&factory, AcknowledgeMode::Auto).await;
        let (queue, message) = (
            Destination::queue("bulk").unwrap(),
            Message::from_bytes(vec![7; bytes]),
        );
        session
            .send(&queue, &message, &SendOptions::default())
            .await
            .unwrap();
        _ = session.connection().close().await;
    })
}

/// Waits until a [`send_bulk`] has succeeded.
#[track_caller]
pub(crate) fn confirm(send: JoinHandle<()>) {
    wait_until("the send is confirmed", || send.is_finished());
    RUNTIME.block_on(send).unwrap();
}

async fn produce(shared: Arc<Shared>, producer: u32) {
    let is_transacted = producer == TRANSACTED_PRODUCER;
    let mode = if is_transacted {
        AcknowledgeMode::Transacted
    } else {
        AcknowledgeMode::Auto
    };
    let session = open_session(&shared.factory, mode).await;
    let queues: &[_] = if is_transacted {
        &["orders", "archive", "archive"]
    } else {
        &["orders"]
    };
    let mut number = 0;
    while let Ok(permit) = shared.permits.acquire().await {
        permit.forget();
        let messages: Vec<_> = queues
            .iter()
            .zip(number + 1..)
            .map(|(it, number)| (*it, Id { producer, number }))
            .collect();
        number += messages.len() as u64;
        let outcome = if is_transacted {
            transact(&session, &messages, number.is_multiple_of(5)).await
        } else {
            // The client repeats an interrupted send, so no fault may make one fail.
            send(&session, "orders", messages[0].1).await.unwrap();
            Outcome::Confirmed
        };
        shared
            .history
            .lock()
            .unwrap()
            .sends
            .push((messages, outcome));
    }
}

async fn transact(session: &Session, messages: &[(&str, Id)], mut must_roll_back: bool) -> Outcome {
    for (queue, id) in messages {
        must_roll_back |= send(session, queue, *id).await.is_err();
    }
    if must_roll_back {
        _ = session.rollback().await;
        return Outcome::Failed;
    }
    match session.commit().await {
        Ok(()) => Outcome::Confirmed,
        Err(JmsError::TransactionRolledBack { .. }) => Outcome::Failed,
        Err(_) => Outcome::Unknown,
    }
}

async fn consume(shared: Arc<Shared>) {
    let session = open_session(&shared.factory, AcknowledgeMode::Client).await;
    let consumer = session
        .create_consumer(&Destination::queue("orders").unwrap())
        .await
        .unwrap();
    let record = |event| shared.history.lock().unwrap().events.push(event);
    for count in 1_usize.. {
        let delivery = consumer.receive().await.unwrap().unwrap();
        let id = id_of(delivery.message());
        record(Event::Delivered {
            id,
            is_flagged: delivery.message().headers().redelivered(),
        });
        if (count.is_multiple_of(DELIVERIES_PER_ACK) || id == LAST)
            && delivery.acknowledge().await.is_ok()
        {
            record(Event::Acknowledged(id));
        }
        if id == LAST {
            break;
        }
    }
    _ = session.connection().close().await;
}

pub(crate) fn body(id: Id) -> String {
    format!("<{}:{}>", id.producer, id.number).repeat(40)
}

fn id_of(message: &Message) -> Id {
    let text = message.as_text().unwrap().unwrap();
    let mut numbers = text.split(['<', ':', '>']).skip(1);
    let id = Id {
        producer: numbers.next().unwrap().parse().unwrap(),
        number: numbers.next().unwrap().parse().unwrap(),
    };
    assert_eq!(text, body(id));
    id
}

/// Returns the messages in the directory of a stopped member.
pub(crate) fn stored_messages(files: Arc<dyn FileSystem>, directory: &Path) -> Vec<Stored> {
    let mut options = JournalOptions::new(directory);
    options.max_file_length = 64 << 10;
    let journal = JournalStore::open(files, options).unwrap();
    let mut stored = Vec::new();
    for queue in journal.open(Box::new(drop)).unwrap().recovered.queues {
        let (name, (sender, listed)) = (queue.destination.name().to_owned(), mpsc::channel());
        let range = ScanRange {
            recipient: queue.destination.into(),
            priority: None,
            sequences: 0..=u64::MAX,
        };
        journal.scan(range, Box::new(move |messages| _ = sender.send(messages)));
        let (listed, (sender, loaded)) = (listed.recv().unwrap().unwrap(), mpsc::channel());
        journal.load(
            listed.iter().map(|it| it.stored).collect(),
            Box::new(move |it| _ = sender.send(it)),
        );
        for (listed, (_, message)) in listed.iter().zip(loaded.recv().unwrap()) {
            stored.push((name.clone(), listed.sequence, id_of(&message.unwrap())));
        }
    }
    stored
}

/// Returns the leader's position in `statuses` if those members are the only ones, all are voters,
/// and all have applied the same entries to intact files.
pub(crate) fn settled_leader(statuses: &[ClusterStatus]) -> Option<usize> {
    let leader = statuses.iter().position(|status| status.is_leader)?;
    let ClusterStatus {
        members, applied, ..
    } = &statuses[leader];
    let is_settled = members.len() == statuses.len()
        && members
            .iter()
            .all(|it| it.is_up && it.role != Role::Learner && it.lag == Some(0))
        && statuses
            .iter()
            .all(|status| status.applied == *applied && status.members.len() == members.len());
    let hash = statuses[leader].integrity.hash;
    let are_intact = statuses
        .iter()
        .all(|it| it.integrity.hash == hash && it.integrity.damage.is_none());
    (is_settled && are_intact).then_some(leader)
}

/// Returns a port below the ephemeral range, so that no connection takes it while its member is
/// down.
pub(crate) fn free_port() -> u16 {
    static USED: Mutex<Vec<u16>> = Mutex::new(Vec::new());
    let mut used = USED.lock().unwrap();
    let mut ports =
        (0..1_000).map(|attempt| 10_000 + (RandomState::new().hash_one(attempt) % 20_000) as u16);
    let port = ports
        .find(|port| !used.contains(port) && TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .unwrap();
    used.push(port);
    port
}

#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut result: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(result) = result() {
            return result;
        }
        assert!(start.elapsed() < DEADLINE, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}
