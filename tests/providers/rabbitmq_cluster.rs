//! Tests the RabbitMQ provider on a cluster of three nodes, one of which is killed or cut off.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use corriere::prelude::{Application, ListenerDef};
use corriere_container::internal::SuspendInternals;
use corriere_container::listener_container::ListenerContainer;
use corriere_core::AcknowledgeMode::{self, Auto, Transacted};
use corriere_core::internal::ConsumerInternals;
use corriere_core::{ConnectionFactory, Consumer, Destination, Message, SendOptions, Session};
use corriere_tests::rabbitmq::RabbitMq;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, watch};

use crate::peer::{
    HANG_TIMEOUT, Peer, first_deliveries, next, next_unacked, or_timeout, receive_summaries,
    redeliver, text, wait_until,
};
use crate::rabbitmq::application;
use crate::rabbitmq_returns::fill;

/// A lock that keeps two clusters from competing for the CPU, which would make nodes suspect each
/// other.
static CLUSTER: Mutex<()> = Mutex::const_new(());
const MESSAGES: usize = 120;
// The first bytes of the `epmd` requests that list the nodes and look up a node's port.
const NAMES_REQUEST: u8 = 110;
const PORT_REQUEST: u8 = 122;

/// Returns a URL that fails over between `nodes`, starting with the first.
fn failover_url(cluster: &RabbitMq, nodes: &[usize]) -> String {
    let urls: Vec<_> = nodes.iter().map(|node| cluster.url(*node)).collect();
    format!("failover:({})?randomize=false", urls.join(","))
}

async fn session(cluster: &RabbitMq, nodes: &[usize], mode: AcknowledgeMode) -> Session {
    let factory = ConnectionFactory::from_url(&failover_url(cluster, nodes));
    let connection = or_timeout(factory.unwrap().create_connection())
        .await
        .unwrap();
    connection.start().unwrap();
    or_timeout(connection.create_session(mode)).await.unwrap()
}

fn numbered(numbers: impl Iterator<Item = usize>) -> BTreeSet<String> {
    numbers.map(|number| format!("m{number}")).collect()
}

/// Receives until every text in `missing` has arrived. Ignores duplicates.
async fn receive_all(consumer: &Consumer, queue: &Destination, mut missing: BTreeSet<String>) {
    while !missing.is_empty() {
        let delivery = consumer.receive_timeout(HANG_TIMEOUT).await.unwrap();
        assert!(delivery.is_some(), "{queue} did not deliver {missing:?}");
        missing.remove(text(delivery.unwrap().message()));
    }
}

/// A listener on node 0 with a backlog of numbered jobs.
struct Service {
    name: &'static str,
    app: Application,
    jobs: u32,
    started: watch::Receiver<BTreeSet<u32>>,
    /// Whether the jobs no longer take time.
    is_fast: watch::Sender<bool>,
}

impl Service {
    async fn start(
        cluster: &RabbitMq,
        peer: &Peer,
        name: &'static str,
        concurrency: &str,
        jobs: u32,
        millis_of: impl Fn(u32) -> u64 + Send + Sync + 'static,
    ) -> Self {
        let queue = peer.queue(name);
        fill(peer, &queue, jobs).await;
        let (record, started) = watch::channel(BTreeSet::new());
        let millis_of = Arc::new(millis_of);
        let (is_fast, speed) = watch::channel(false);
        let listener = ListenerDef::new("jobs", async move |number: u32| {
            record.send_if_modified(|started| started.insert(number));
            let duration = Duration::from_millis(millis_of(number));
            if !duration.is_zero() {
                let mut speed = speed.clone();
                let _ = tokio::time::timeout(duration, speed.wait_for(|is_fast| *is_fast)).await;
            }
        });
        let listener = listener.queue(queue.name()).set("concurrency", concurrency);
        let app = application(&failover_url(cluster, &[0, 1, 2]), listener);
        Self {
            name,
            app: or_timeout(app.start()).await.unwrap(),
            jobs,
            started,
            is_fast,
        }
    }

    fn listener(&self) -> ListenerContainer {
        self.app.listener_registry().all()[0].clone()
    }

    async fn wait_for_starts(&self, jobs: usize) {
        let has_started = || self.started.borrow().len() >= jobs;
        wait_until(&format!("`{}` starts {jobs} jobs", self.name), has_started).await;
    }

    async fn finish(self) {
        self.is_fast.send_replace(true);
        self.listener().resume().unwrap();
        self.wait_for_starts(self.jobs as usize).await;
        or_timeout(self.app.stop()).await;
    }
}

/// Starts listeners whose prefetch no longer suits them, or keeps changing.
async fn start_services(cluster: &RabbitMq, peer: &Peer) -> Vec<Service> {
    const ENDLESS: u64 = 3_600_000;
    let mut services = Vec::new();
    for (name, concurrency) in [("slowed-worker", "1"), ("slowed-workers", "2-2")] {
        let slow_jobs = AtomicU32::new(0);
        let millis_of = move |number| match number {
            ..400 => 0,
            _ if slow_jobs.fetch_add(1, Ordering::Relaxed) < 8 => 300,
            _ => ENDLESS,
        };
        services.push(Service::start(cluster, peer, name, concurrency, 1_000, millis_of).await);
    }

    let millis_of = |number| if number == 290 { ENDLESS } else { 0 };
    let paused = Service::start(cluster, peer, "paused", "1", 300, millis_of).await;
    paused.wait_for_starts(291).await;
    paused.listener().pause().unwrap();
    paused.is_fast.send_replace(true);
    let has_paused = || paused.listener().status().subscribed == 0;
    wait_until("the listener has paused", has_paused).await;
    for service in &services {
        service.wait_for_starts(409).await;
    }
    services.push(paused);

    for (name, concurrency) in [("busy-worker", "1"), ("busy-workers", "1-4")] {
        let millis_of = |number| if number % 100 < 80 { 0 } else { 40 };
        let busy = Service::start(cluster, peer, name, concurrency, 2_000, millis_of).await;
        busy.wait_for_starts(190).await;
        services.push(busy);
    }
    services
}

/// A quorum queue does not requeue the messages of a cancelled consumer when that consumer's node
/// fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn held_messages_are_redelivered_when_their_node_is_killed() {
    let _lock = CLUSTER.lock().await;
    let mut cluster = RabbitMq::start(3, &std::env::temp_dir(), "");
    let peer = Peer::on_rabbitmq(&cluster);
    let mut consumers = Vec::new();
    for (name, prefetch, new_prefetch, held) in [
        ("pull", 0, None, 110),
        ("transaction-larger-than-window", 2, None, 10),
        ("raised", 2, Some(20), 10),
        ("lowered", 20, Some(1), 1),
        ("lowered-on-empty-queue", 200, Some(1), 1),
    ] {
        let q = peer.queue(name);
        peer.send_numbered(&q, MESSAGES).await;
        let session = peer.session(Transacted).await;
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, prefetch))
            .await
            .unwrap();
        next(&consumer).await;
        if let Some(prefetch) = new_prefetch {
            or_timeout(consumer.set_prefetch(prefetch)).await.unwrap();
        }
        assert_eq!(
            receive_summaries(&consumer, held - 1).await,
            first_deliveries(2..=held),
            "{name}"
        );
        consumers.push((q, consumer));
    }

    let q = peer.queue("waiting-pull-then-timeout");
    let consumer = or_timeout(
        peer.session(Transacted)
            .await
            .create_consumer_with_prefetch(&q, 0),
    )
    .await
    .unwrap();
    tokio::join!(
        receive_summaries(&consumer, MESSAGES),
        peer.send_numbered(&q, MESSAGES)
    );
    assert!(
        or_timeout(consumer.receive_timeout(Duration::from_millis(50)))
            .await
            .unwrap()
            .is_none()
    );
    consumers.push((q, consumer));

    let q = peer.queue("delayed");
    peer.send_numbered(&q, MESSAGES).await;
    let delaying = peer
        .connect("jms.nonBlockingRedelivery=true")
        .await
        .create_session(Auto)
        .await
        .unwrap();
    let consumer = or_timeout(delaying.create_consumer_with_prefetch(&q, 2))
        .await
        .unwrap();
    for _ in 0..10 {
        let delivery = next_unacked(&consumer).await;
        or_timeout(delivery.release(redeliver(Some(Duration::from_secs(3_600)))))
            .await
            .unwrap();
    }
    consumers.push((q, consumer));

    let services = start_services(&cluster, &peer).await;

    // This case is last, because a closed consumer is cancelled after five seconds.
    let q = peer.queue("closed");
    peer.send_numbered(&q, MESSAGES).await;
    let consumer = or_timeout(
        peer.session(Transacted)
            .await
            .create_consumer_with_prefetch(&q, 10),
    )
    .await
    .unwrap();
    next(&consumer).await;
    or_timeout(consumer.close()).await.unwrap();
    consumers.push((q, consumer));

    cluster.kill(0);
    let survivor = session(&cluster, &[1, 2], Auto).await;
    for (q, _) in &consumers {
        let consumer = or_timeout(survivor.create_consumer(q)).await.unwrap();
        receive_all(&consumer, q, numbered(1..=MESSAGES)).await;
    }
    for service in services {
        service.finish().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn no_confirmed_message_is_lost_in_a_network_partition_and_consumers_resume() {
    let _lock = CLUSTER.lock().await;
    let is_partitioned = watch::Sender::new(false);
    let cluster = RabbitMq::start_with_port_mappers(
        3,
        &std::env::temp_dir(),
        "net_ticktime = 10",
        |node, epmd_port| start_port_mapper(node, epmd_port, is_partitioned.subscribe()),
    );
    let q = Peer::on_rabbitmq(&cluster).queue("q");
    let (minority, majority) = (
        session(&cluster, &[0], Auto).await,
        session(&cluster, &[1, 2], Auto).await,
    );

    // Node 0 leads the queue. Its consumer holds a full window, and a pull consumer holds another
    // message.
    send_until_confirmed(&minority, &q, 1..=20).await;
    let isolated = or_timeout(minority.create_consumer_with_prefetch(&q, 5))
        .await
        .unwrap();
    wait_until("the window is full", || isolated.buffered() == 5).await;
    let pulling = session(&cluster, &[0], Transacted).await;
    let pulling = or_timeout(pulling.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    next(&pulling).await;

    is_partitioned.send_replace(true);
    let options = SendOptions::default().with_timeout(Duration::from_secs(5));
    let sent = or_timeout(minority.send(&q, &Message::from_text("unconfirmed"), &options)).await;
    assert!(sent.is_err(), "a minority cannot confirm a message");
    send_until_confirmed(&majority, &q, 21..=40).await;
    let consumer = or_timeout(majority.create_consumer(&q)).await.unwrap();
    receive_all(&consumer, &q, numbered(1..=40)).await;
    or_timeout(consumer.close()).await.unwrap();
    send_until_confirmed(&majority, &q, 41..=60).await;

    is_partitioned.send_replace(false);
    send_until_confirmed(&minority, &q, 61..=80).await;
    receive_all(&isolated, &q, numbered(41..=80)).await;
}

async fn send_until_confirmed(
    session: &Session,
    queue: &Destination,
    numbers: impl Iterator<Item = usize>,
) {
    let options = SendOptions::default().with_timeout(Duration::from_secs(5));
    for number in numbers {
        let message = Message::from_text(format!("m{number}"));
        or_timeout(async {
            while let Err(error) = session.send(queue, &message, &options).await {
                println!("cannot send m{number}: {error}");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        })
        .await;
    }
}

/// Starts a proxy to `epmd` for `node`, and returns its port. The proxy directs the connections
/// between node 0 and the other nodes through [`relay`].
fn start_port_mapper(node: usize, epmd_port: u16, is_partitioned: watch::Receiver<bool>) -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(answer_port_mapper_request(
                client,
                node,
                epmd_port,
                is_partitioned.clone(),
            ));
        }
    });
    port
}

async fn answer_port_mapper_request(
    mut client: TcpStream,
    node: usize,
    epmd_port: u16,
    is_partitioned: watch::Receiver<bool>,
) -> io::Result<()> {
    let length = client.read_u16().await?;
    let mut request = vec![0; length.into()];
    client.read_exact(&mut request).await?;
    let mut epmd = TcpStream::connect(("127.0.0.1", epmd_port)).await?;
    epmd.write_all(&[&length.to_be_bytes(), request.as_slice()].concat())
        .await?;
    if request == [NAMES_REQUEST] {
        // The response starts with the port of `epmd`, which the node compares with the one that it
        // used.
        epmd.read_u32().await?;
        let port = client.local_addr()?.port();
        client.write_u32(port.into()).await?;
    }

    let crosses_partition = match request.as_slice() {
        [PORT_REQUEST, name @ ..] => (node == 0) != (name == b"node0"),
        _ => false,
    };
    if !crosses_partition {
        return copy_bidirectional(&mut client, &mut epmd).await.map(drop);
    }

    let mut response = Vec::new();
    epmd.read_to_end(&mut response).await?;
    // A successful response has a status of 0, followed by the node's port.
    if let [_, 0, high, low, ..] = response.as_mut_slice() {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let target = u16::from_be_bytes([*high, *low]);
        [*high, *low] = listener.local_addr()?.port().to_be_bytes();
        tokio::spawn(relay(listener, target, is_partitioned));
    }
    client.write_all(&response).await
}

/// Forwards one connection until a partition begins. The connection is then silent until the
/// partition ends, so the nodes have to detect the partition by their timeouts.
async fn relay(
    listener: TcpListener,
    target: u16,
    mut is_partitioned: watch::Receiver<bool>,
) -> io::Result<()> {
    let (mut client, _) = listener.accept().await?;
    let mut server = TcpStream::connect(("127.0.0.1", target)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::select! {
        biased;
        _ = is_partitioned.wait_for(|is_partitioned| *is_partitioned) => {}
        result = copy_bidirectional(&mut client, &mut server) => return result.map(drop),
    }
    let _ = is_partitioned
        .wait_for(|is_partitioned| !is_partitioned)
        .await;
    Ok(())
}
