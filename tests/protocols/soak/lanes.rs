//! The workload. A lane is a stream of persistent messages from one producer to one consumer.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use corriere_tests::random::Random;
use tokio::time::{interval, sleep, timeout};

use super::amqp::Amqp;
use super::http::{Ajax, Notifier, Rest};
use super::ledger::{Batch, Ledger};
use super::mqtt::Mqtt;
use super::openwire::{OpenWireReceiver, OpenWireSender};
use super::server::Endpoints;
use super::stomp::Stomp;
use super::xmpp::Xmpp;
use super::{Run, STALL_LIMIT};

/// The rate of each lane other than the bulk lanes.
const MESSAGES_PER_SECOND: u64 = 3;
/// At most 128, because the ledger has one bit for each message of a batch.
const MESSAGES_PER_BULK_BATCH: u32 = 100;
/// The bulk lanes send this multiple of the run's minimum rate, to make up for the outages.
const BULK_RATE_FACTOR: f64 = 1.1;
const LIGHTEST_BULK_RATE: u64 = 100;
/// A crashing client crashes once in this many messages, on average.
const MESSAGES_PER_CRASH: u64 = 40;
/// A slow consumer stops once in this many messages, on average.
const MESSAGES_PER_PAUSE: u64 = 100;
const MAXIMUM_PAUSE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    OpenWire,
    Stomp,
    WebSocket,
    Amqp,
    Mqtt,
    Rest,
    Ajax,
    Xmpp,
    Notification,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Queue,
    /// A topic with a durable subscription.
    Topic,
    /// A queue with transactions on both sides. Some of the producer's are rolled back.
    Transacted,
    /// A queue that several lanes share. Each selects its own messages.
    Selected,
    /// A queue whose messages have a delivery delay.
    Scheduled,
    /// Two queues, between which ActiveMQ's Java client moves the messages in transactions.
    Java,
    /// Two queues, between which each message passes through a saga.
    Saga,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Manner {
    Steady,
    /// The consumer pauses, so a backlog builds up.
    Slow,
    /// The producer drops its connection during a send, and the consumer before it has processed a
    /// message.
    Crashing,
    /// The producer sends large batches and never rolls back. These lanes share the rate of the run
    /// equally.
    Bulk,
}

pub(super) struct Lane {
    /// Also the name of the lane's user.
    pub(super) name: &'static str,
    producer: Protocol,
    consumer: Protocol,
    pub(super) route: Route,
    manner: Manner,
}

const fn lane(
    name: &'static str,
    producer: Protocol,
    consumer: Protocol,
    route: Route,
    manner: Manner,
) -> Lane {
    Lane {
        name,
        producer,
        consumer,
        route,
        manner,
    }
}

pub(super) static LANES: &[Lane] = &[
    lane(
        "openwire",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Queue,
        Manner::Crashing,
    ),
    lane(
        "transacted",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Transacted,
        Manner::Crashing,
    ),
    lane(
        "red",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Selected,
        Manner::Slow,
    ),
    lane(
        "blue",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Selected,
        Manner::Steady,
    ),
    lane(
        "scheduled",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Scheduled,
        Manner::Steady,
    ),
    lane(
        "saga",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Saga,
        Manner::Steady,
    ),
    lane(
        "java",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Java,
        Manner::Steady,
    ),
    lane(
        "udp",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Java,
        Manner::Steady,
    ),
    lane(
        "stomp",
        Protocol::Stomp,
        Protocol::Amqp,
        Route::Queue,
        Manner::Crashing,
    ),
    lane(
        "amqp",
        Protocol::Amqp,
        Protocol::WebSocket,
        Route::Queue,
        Manner::Crashing,
    ),
    lane(
        "websocket",
        Protocol::WebSocket,
        Protocol::Stomp,
        Route::Queue,
        Manner::Slow,
    ),
    lane(
        "mqtt",
        Protocol::Mqtt,
        Protocol::Mqtt,
        Route::Topic,
        Manner::Crashing,
    ),
    lane(
        "rest",
        Protocol::Rest,
        Protocol::Ajax,
        Route::Queue,
        Manner::Steady,
    ),
    lane(
        "ajax",
        Protocol::Ajax,
        Protocol::Rest,
        Route::Queue,
        Manner::Steady,
    ),
    lane(
        "xmpp",
        Protocol::Xmpp,
        Protocol::OpenWire,
        Route::Topic,
        Manner::Slow,
    ),
    lane(
        "wsn",
        Protocol::Notification,
        Protocol::OpenWire,
        Route::Topic,
        Manner::Steady,
    ),
    lane(
        "orders",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Transacted,
        Manner::Bulk,
    ),
    lane(
        "invoices",
        Protocol::OpenWire,
        Protocol::OpenWire,
        Route::Transacted,
        Manner::Bulk,
    ),
    lane(
        "meters",
        Protocol::Mqtt,
        Protocol::Mqtt,
        Route::Topic,
        Manner::Bulk,
    ),
    lane(
        "sensors",
        Protocol::Mqtt,
        Protocol::Mqtt,
        Route::Topic,
        Manner::Bulk,
    ),
];

impl Lane {
    /// Returns the number of messages in a [`Batch`].
    pub(super) fn parts(&self) -> u32 {
        match (self.manner, self.route) {
            (Manner::Bulk, _) => MESSAGES_PER_BULK_BATCH,
            (_, Route::Transacted) => 3,
            _ => 1,
        }
    }

    /// Returns the number of messages that an OpenWire consumer acknowledges together.
    pub(super) fn messages_per_acknowledgement(&self) -> u32 {
        if self.manner == Manner::Bulk {
            MESSAGES_PER_BULK_BATCH
        } else {
            1
        }
    }

    /// Returns whether a successful acknowledgement rules out another delivery. Only the OpenWire
    /// consumers wait until theirs are durable, and a saga's outbox sends at least once.
    fn forbids_repeats(&self) -> bool {
        self.consumer == Protocol::OpenWire && self.route != Route::Saga
    }

    async fn sender(&'static self, endpoints: &Endpoints) -> Result<Box<dyn Sender>> {
        let name = self.name;
        let sender: Box<dyn Sender> = match self.producer {
            Protocol::OpenWire => Box::new(OpenWireSender::connect(endpoints, self).await?),
            Protocol::Stomp => Box::new(Stomp::connect(endpoints, name).await?),
            Protocol::WebSocket => Box::new(Stomp::connect_websocket(endpoints, name).await?),
            Protocol::Amqp => Box::new(Amqp::sender(endpoints, name).await?),
            Protocol::Mqtt => Box::new(Mqtt::publisher(endpoints, name).await?),
            Protocol::Rest => Box::new(Rest::connect(endpoints, name).await?),
            Protocol::Ajax => Box::new(Ajax::connect(endpoints, name).await?),
            Protocol::Xmpp => Box::new(Xmpp::join(endpoints, name).await?),
            Protocol::Notification => Box::new(Notifier::connect(endpoints, name).await?),
        };
        Ok(sender)
    }

    async fn receiver(&'static self, endpoints: &Endpoints) -> Result<Box<dyn Receiver>> {
        let name = self.name;
        let receiver: Box<dyn Receiver> = match self.consumer {
            Protocol::OpenWire => Box::new(OpenWireReceiver::connect(endpoints, self).await?),
            Protocol::Stomp => Box::new(Stomp::connect(endpoints, name).await?.subscribe().await?),
            Protocol::WebSocket => Box::new(
                Stomp::connect_websocket(endpoints, name)
                    .await?
                    .subscribe()
                    .await?,
            ),
            Protocol::Amqp => Box::new(Amqp::receiver(endpoints, name).await?),
            Protocol::Mqtt => Box::new(Mqtt::subscriber(endpoints, name).await?),
            Protocol::Rest => Box::new(Rest::connect(endpoints, name).await?),
            Protocol::Ajax => Box::new(Ajax::connect(endpoints, name).await?.listen().await?),
            Protocol::Xmpp | Protocol::Notification => {
                bail!("{:?} has no durable subscriptions", self.consumer)
            }
        };
        Ok(receiver)
    }
}

#[async_trait]
pub(super) trait Sender: Send {
    /// Returns when the broker has confirmed the batch.
    async fn send(&mut self, batch: &Batch) -> Result<()>;
}

#[async_trait]
pub(super) trait Receiver: Send {
    /// Waits for input that contains the text of one or more messages.
    async fn receive(&mut self) -> Result<String>;

    /// Acknowledges what `receive` has just returned.
    async fn acknowledge(&mut self) -> Result<()>;
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    Producer,
    Consumer,
}

/// Runs a client of the lane `index` until the task is aborted. An error that no kill explains is a
/// violation.
pub(super) async fn run_client(run: Arc<Run>, index: usize, role: Role, mut random: Random) {
    let (lane, ledger) = (&LANES[index], &run.ledgers[index]);
    loop {
        sleep(Duration::from_millis(random.between(100, 500))).await;
        let epoch = run.epoch.load(Ordering::SeqCst);
        if !epoch.is_multiple_of(2) {
            continue;
        }
        let outcome = match role {
            Role::Producer => produce(&run, lane, ledger, &mut random).await,
            Role::Consumer => consume(&run, lane, ledger, &mut random).await,
        };
        match outcome {
            Ok(()) => ledger.lock().unwrap().counts.client_crashes += 1,
            Err(_) if run.epoch.load(Ordering::SeqCst) != epoch => {}
            Err(error) => {
                run.violation(&format!(
                    "{}: {role:?} failed without a kill: {error:#}",
                    lane.name
                ));
                sleep(Duration::from_secs(5)).await;
            }
        }
    }
}

/// Returns the time between two batches of a bulk lane.
fn bulk_period(run: &Run) -> Duration {
    let lanes = LANES
        .iter()
        .filter(|lane| lane.manner == Manner::Bulk)
        .count();
    let rate = run.minimum_rate.max(LIGHTEST_BULK_RATE) as f64 * BULK_RATE_FACTOR / lanes as f64;
    Duration::from_secs_f64(f64::from(MESSAGES_PER_BULK_BATCH) / rate)
}

/// Uses one connection until the client crashes or fails.
async fn produce(
    run: &Run,
    lane: &'static Lane,
    ledger: &Mutex<Ledger>,
    random: &mut Random,
) -> Result<()> {
    let login = run.logins.acquire().await?;
    let mut sender = timeout(STALL_LIMIT, Box::pin(lane.sender(&run.endpoints)))
        .await
        .context("connect")??;
    drop(login);

    // A saga takes several messages and database transactions.
    let cost = if lane.route == Route::Saga {
        6
    } else {
        u64::from(lane.parts())
    };
    let may_roll_back = lane.route == Route::Transacted && lane.manner != Manner::Bulk;
    let mut bulk_pace = interval(bulk_period(run));
    loop {
        if lane.manner == Manner::Bulk {
            bulk_pace.tick().await;
        } else {
            sleep(Duration::from_millis(
                random.below(2_000 * cost / MESSAGES_PER_SECOND),
            ))
            .await;
        }
        if !ledger.lock().unwrap().has_subscribed {
            continue;
        }
        let batch = ledger
            .lock()
            .unwrap()
            .begin(may_roll_back && random.one_in(5));
        if lane.manner == Manner::Crashing && random.one_in(MESSAGES_PER_CRASH) {
            _ = timeout(Duration::from_millis(random.below(3)), sender.send(&batch)).await;
            return Ok(());
        }
        timeout(STALL_LIMIT, sender.send(&batch))
            .await
            .context("send")??;
        ledger.lock().unwrap().confirm(&batch);
    }
}

/// Uses one connection until the client crashes or fails.
async fn consume(
    run: &Run,
    lane: &'static Lane,
    ledger: &Mutex<Ledger>,
    random: &mut Random,
) -> Result<()> {
    let login = run.logins.acquire().await?;
    let mut receiver = timeout(STALL_LIMIT, Box::pin(lane.receiver(&run.endpoints)))
        .await
        .context("subscribe")??;
    drop(login);
    ledger.lock().unwrap().has_subscribed = true;
    loop {
        let input = timeout(STALL_LIMIT, receiver.receive())
            .await
            .context("receive")??;
        if lane.manner == Manner::Crashing && random.one_in(MESSAGES_PER_CRASH) {
            return Ok(());
        }
        if lane.manner == Manner::Slow && random.one_in(MESSAGES_PER_PAUSE) {
            sleep(MAXIMUM_PAUSE.min(run.length / 10)).await;
        }
        let violations = ledger.lock().unwrap().process(&input);
        for violation in violations {
            run.violation(&format!("{}: {violation}", lane.name));
        }
        timeout(STALL_LIMIT, receiver.acknowledge())
            .await
            .context("acknowledge")??;
        if lane.forbids_repeats() {
            ledger.lock().unwrap().acknowledge(&input);
        }
    }
}
