//! Drives one chaos run from setup to the final checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corriere::core::{AcknowledgeMode, Destination};
use corriere::listener_container::ListenerContainer;
use tokio::task::JoinSet;

use crate::chaos::broker_stats::QueueStats;
use crate::chaos::clients::{Client, Stage, run_client};
use crate::chaos::consumers::Consumer;
use crate::chaos::containers::{self, ListenerContext};
use crate::chaos::deployment::{Deployment, Shutdown};
use crate::chaos::oracle::Oracle;
use crate::chaos::plan::{ClientConfig, Plan, Queue, Target};
use crate::chaos::producers::Producer;
use corriere_tests::random::Random;

/// Time after which the run is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The queue depth above which producers pause. Without this limit, the backlog would keep growing,
/// because some consumers wait for an fsync after every message.
const MAX_BACKLOG: u64 = 150;
const MAX_SINGLE_CONSUMER_BACKLOG: u64 = 40;

/// State shared by all clients of a run.
#[derive(Debug)]
pub(crate) struct ChaosRun {
    pub(crate) oracle: Arc<Oracle>,
    queues: Vec<Queue>,
    /// The queue destinations, indexed by queue number. Durable subscriptions are not included.
    destinations: Vec<Destination>,
    topics: Vec<Destination>,
    is_producing: AtomicBool,
    is_consuming: AtomicBool,
    /// For each queue, whether its backlog was over the limit when the broker statistics were last
    /// polled.
    is_full: Vec<AtomicBool>,
}

impl ChaosRun {
    fn new(plan: &Plan) -> Self {
        let queues = plan.queues.iter().filter(|queue| queue.topic.is_none());
        let producers = plan.producers.len() + plan.consumers.len() + plan.containers.len();
        Self {
            oracle: Arc::new(Oracle::new(plan.queues.clone(), producers)),
            queues: plan.queues.clone(),
            destinations: queues
                .map(|queue| Destination::queue(&queue.name).unwrap())
                .collect(),
            topics: plan
                .topics
                .iter()
                .map(|name| Destination::topic(name).unwrap())
                .collect(),
            is_producing: AtomicBool::new(true),
            is_consuming: AtomicBool::new(true),
            is_full: plan.queues.iter().map(|_| AtomicBool::new(false)).collect(),
        }
    }

    pub(crate) fn destination(&self, target: Target) -> &Destination {
        match target {
            Target::Queue(number) => &self.destinations[number],
            Target::Topic(number) => &self.topics[number],
        }
    }

    /// Returns the destination to consume from for queue index `queue`. For a durable subscription,
    /// also returns the subscription name.
    pub(crate) fn source(&self, queue: usize) -> (&Destination, Option<&str>) {
        match &self.queues[queue] {
            Queue {
                topic: Some(topic),
                name,
                ..
            } => (&self.topics[*topic], Some(name)),
            Queue { topic: None, .. } => (&self.destinations[queue], None),
        }
    }

    pub(crate) fn is_producing(&self) -> bool {
        self.is_producing.load(Ordering::SeqCst)
    }

    pub(crate) fn is_consuming(&self) -> bool {
        self.is_consuming.load(Ordering::SeqCst)
    }

    /// Returns whether any queue that receives messages sent to `target` is over its backlog limit.
    /// Uses the most recently polled statistics.
    pub(crate) fn is_full(&self, target: Target) -> bool {
        let mut queues = self.queues.iter().zip(&self.is_full).enumerate();
        queues.any(|(number, (queue, is_full))| {
            queue.receives(number, target) && is_full.load(Ordering::Relaxed)
        })
    }

    fn update_backlog(&self, stats: &[QueueStats]) {
        for (queue, is_full) in self.queues.iter().zip(&self.is_full) {
            let limit = if queue.is_single_consumer {
                MAX_SINGLE_CONSUMER_BACKLOG
            } else {
                MAX_BACKLOG
            };
            let pending = stats
                .iter()
                .find(|item| item.name == queue.name)
                .map_or(0, |item| item.pending);
            is_full.store(pending > limit, Ordering::Relaxed);
        }
    }
}

/// Runs clients against the broker for `duration` while injecting faults. Panics if any invariant
/// is violated.
pub(crate) async fn run(deployment: &Arc<Deployment>, seed: u64, duration: Duration) {
    let plan = Plan::new(seed, deployment.transports());
    let chaos = Arc::new(ChaosRun::new(&plan));
    subscribe(&chaos, deployment, &plan).await;
    let (client_set, producers, consumers) = ClientSet::start(&chaos, deployment, &plan).await;
    let deadline = Instant::now() + duration;
    let (restarts, kills, ()) = tokio::join!(
        restart(&chaos, deployment, Random::with_stream(seed, 1), deadline),
        client_set.kill(Random::with_stream(seed, 2), deadline),
        poll_backlog(&chaos, deployment, deadline),
    );
    chaos.is_producing.store(false, Ordering::SeqCst);
    client_set.join(producers, "the producers").await;
    await_drained(&chaos, deployment, "after the producers stopped").await;
    chaos.is_consuming.store(false, Ordering::SeqCst);
    client_set.join(consumers, "the consumers").await;
    for (container, _) in &client_set.containers {
        let report = or_timeout("a container", container.stop()).await;
        assert!(report.is_clean(), "{report:?}");
    }

    await_drained(&chaos, deployment, "after the consumers stopped").await;
    drain_dead_letters(&chaos, deployment).await;
    deployment.check_conserved(&chaos.oracle).await;
    let violations = chaos.oracle.check();
    assert!(
        violations.is_empty(),
        "seed {seed}: {} violations, including:\n{}",
        violations.len(),
        violations[..violations.len().min(20)].join("\n\n")
    );

    let summary = chaos.oracle.summary();
    // Require only common events. A slow machine may never hit rare ones such as flushed acks.
    let all = [
        summary.sent,
        summary.settled,
        summary.durable_deliveries,
        kills,
    ];
    assert!(
        all.iter().all(|count| *count > 0),
        "seed {seed}: too little activity: {summary:?}"
    );
    println!("seed {seed}: {kills} clients killed, broker restarts: {restarts:?}; {summary:?}");
}

/// Creates the durable subscriptions before the first send.
async fn subscribe(chaos: &ChaosRun, deployment: &Deployment, plan: &Plan) {
    let queues = plan.queues.iter().enumerate();
    for (number, queue) in queues.filter(|(_, queue)| queue.topic.is_some()) {
        let client_config = ClientConfig::for_subscription(deployment.transports()[0], queue);
        let client = Client::new(deployment, "setup client".to_owned(), &client_config, true).await;
        let connection = or_timeout("a connection", client.factory().create_connection())
            .await
            .unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        let (topic, _) = chaos.source(number);
        session
            .create_durable_consumer(topic, &queue.name)
            .await
            .unwrap();
        chaos.oracle.subscribed(number);
        connection.close().await.unwrap();
    }
}

/// All clients of a run.
struct ClientSet {
    clients: Vec<Arc<Client>>,
    containers: Vec<(ListenerContainer, Arc<ListenerContext>)>,
    container_clients: Vec<Client>,
}

impl ClientSet {
    /// Starts all clients. Returns the client set, the producer tasks and the consumer tasks
    /// (excluding listener containers).
    async fn start(
        chaos: &Arc<ChaosRun>,
        deployment: &Deployment,
        plan: &Plan,
    ) -> (Self, JoinSet<()>, JoinSet<()>) {
        chaos.oracle.allow_flags();
        let (mut producers, mut consumers) = (JoinSet::new(), JoinSet::new());
        let mut client_set = Self {
            clients: Vec::new(),
            containers: Vec::new(),
            container_clients: Vec::new(),
        };
        let mut streams = (10..).map(|number| Random::with_stream(plan.seed, number));
        let mut random = || streams.next().unwrap();
        let mut number = 0;
        for plan in &plan.producers {
            let label = format!("producer {number} ({plan:?})");
            let client = Arc::new(Client::new(deployment, label, &plan.client, false).await);
            let producer = Producer {
                chaos: Arc::clone(chaos),
                number,
                plan: plan.clone(),
                random: random(),
            };
            producers.spawn(run_client(
                Arc::clone(chaos),
                Arc::clone(&client),
                random(),
                producer,
            ));
            client_set.clients.push(client);
            number += 1;
        }

        for plan in &plan.consumers {
            let label = format!("consumer {number} ({plan:?})");
            let client = Arc::new(
                Client::new(deployment, label, &plan.client, plan.is_single_consumer).await,
            );
            let consumer = Consumer {
                chaos: Arc::clone(chaos),
                producer: number,
                plan: plan.clone(),
                random: random(),
            };
            consumers.spawn(run_client(
                Arc::clone(chaos),
                Arc::clone(&client),
                random(),
                consumer,
            ));
            client_set.clients.push(client);
            number += 1;
        }

        for plan in &plan.containers {
            let label = format!("container {number} ({plan:?})");
            let client = Client::new(deployment, label, &plan.client, false).await;
            client_set
                .containers
                .push(containers::start(chaos, &client, plan, number, random()));
            client_set.container_clients.push(client);
            number += 1;
        }
        (client_set, producers, consumers)
    }

    /// Waits for `tasks` to finish. Panics on timeout and lists the clients that are still running.
    async fn join(&self, tasks: JoinSet<()>, description: &str) {
        if tokio::time::timeout(HANG_TIMEOUT, tasks.join_all())
            .await
            .is_err()
        {
            let busy = self
                .clients
                .iter()
                .filter(|client| client.stage() != Stage::Finished);
            let busy: Vec<String> = busy
                .map(|client| format!("{}: {:?}", client.label(), client.stage()))
                .collect();
            panic!(
                "{description} did not stop; still running:\n{}",
                busy.join("\n")
            );
        }
    }

    /// Kills random clients until `deadline`. Returns the number of kills.
    async fn kill(&self, mut random: Random, deadline: Instant) -> u64 {
        let mut killed = 0;
        while Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(random.between(20, 200))).await;
            let all = self.clients.len() + self.containers.len();
            let victim = random.next() as usize % all;
            killed += u64::from(match self.clients.get(victim) {
                Some(client) => client.kill(&mut random),
                None => {
                    let index = victim - self.clients.len();
                    let (client, (_, context)) =
                        (&self.container_clients[index], &self.containers[index]);
                    client.cut_if(|| context.mark_lost())
                }
            });
        }
        killed
    }
}

/// Restarts the broker at random intervals until `deadline` has passed and every shutdown mode has
/// been used. Returns the shutdown mode of each restart.
async fn restart(
    chaos: &ChaosRun,
    deployment: &Deployment,
    mut random: Random,
    deadline: Instant,
) -> Vec<Shutdown> {
    let mut shutdowns = Vec::new();
    let mut remaining = Vec::new();
    while Instant::now() < deadline || !remaining.is_empty() || shutdowns.is_empty() {
        tokio::time::sleep(Duration::from_millis(random.between(1_000, 6_000))).await;
        if remaining.is_empty() {
            remaining = deployment.shutdowns(random.next());
            random.shuffle(&mut remaining);
        }
        let Some(shutdown) = remaining.pop() else {
            continue;
        };
        deployment.restart(shutdown, &chaos.oracle).await;
        shutdowns.push(shutdown);
    }
    shutdowns
}

async fn poll_backlog(chaos: &ChaosRun, deployment: &Deployment, deadline: Instant) {
    while Instant::now() < deadline {
        chaos.update_backlog(&deployment.stats().await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    chaos.update_backlog(&[]);
}

/// Waits until all queues except DLQs have been empty for five consecutive polls. One poll is not
/// enough, because sends from killed clients may arrive late.
async fn await_drained(chaos: &ChaosRun, deployment: &Deployment, description: &str) {
    let start = Instant::now();
    let mut empty_polls = 0;
    while empty_polls < 5 {
        let stats = deployment.stats().await;
        let mut busy = stats
            .iter()
            .filter(|item| item.pending > 0 && !is_dlq(&item.name))
            .peekable();
        empty_polls = if busy.peek().is_none() {
            empty_polls + 1
        } else {
            0
        };
        if start.elapsed() > HANG_TIMEOUT {
            let busy: Vec<String> = busy
                .map(|item| format!("{}: {}", item.name, item.counts))
                .collect();
            panic!(
                "the broker did not drain {description}:\n{}\nunprocessed messages:\n{}\n{}",
                busy.join("\n"),
                chaos.oracle.unhandled(20).join("\n"),
                chaos.oracle.check().join("\n\n")
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_dlq(name: &str) -> bool {
    name.starts_with("DLQ.")
}

/// Consumes all dead letters and records them in the oracle.
async fn drain_dead_letters(chaos: &ChaosRun, deployment: &Deployment) {
    let client_config = ClientConfig::plain(deployment.transports()[0]);
    let client = Client::new(deployment, "DLQ reader".to_owned(), &client_config, true).await;
    let connection = or_timeout("a connection", client.factory().create_connection())
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Client)
        .await
        .unwrap();
    for queue in deployment
        .stats()
        .await
        .iter()
        .filter(|queue| is_dlq(&queue.name))
    {
        let queue = Destination::queue(&queue.name).unwrap();
        let consumer = session
            .create_consumer_with_prefetch(&queue, 0)
            .await
            .unwrap();
        while let Some(dead_letter) = or_timeout("a dead letter", consumer.receive_no_wait())
            .await
            .unwrap()
        {
            chaos.oracle.record_dead_letter(&dead_letter);
            dead_letter.acknowledge().await.unwrap();
        }
        consumer.close().await.unwrap();
    }
    connection.close().await.unwrap();
}

async fn or_timeout<F: Future>(description: &str, future: F) -> F::Output {
    let future = Box::pin(future);
    tokio::time::timeout(HANG_TIMEOUT, future)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {description}"))
}
