//! Tests the relay with full destinations, silent brokers, cut connections and kills.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::sql::sqlx::Executor;
use corriere_broker::{BrokerConfig, DestinationPolicy};
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_broker_store::MemoryStore;
use corriere_core::{Clock, DestinationPattern};
use corriere_tests::broker_helpers::start_unique_broker;
use corriere_tests::isolated_runtime::IsolatedRuntime;
use corriere_tests::random::{Random, env_u64};
use tokio::time::sleep;

use super::{Row, Service, Site, rows_of};
use crate::peer::{Peer, next, or_timeout, queue, send_text, text};

/// Returns a server whose queues `small.*` hold 20 messages, and block a send for an hour.
async fn corriere_with_small_queues() -> Site {
    let mut small = DestinationPolicy::new(DestinationPattern::queue("small.>").unwrap());
    small.limits.max_messages = Some(20);
    let config = BrokerConfig {
        policies: vec![small],
        send_timeout: secs(3_600),
        memory_limit: 512 << 20,
        ..BrokerConfig::default()
    };
    let broker = start_unique_broker(config, Arc::new(MemoryStore), Clock::system());
    let options = AcceptorOptions::default();
    let acceptor = Acceptor::bind("tcp://127.0.0.1:0", Arc::new(broker), options);
    let acceptor = acceptor.await.unwrap();
    Site::new(&acceptor.url(), acceptor).await
}

/// Fills a queue with `rows`, and waits until health names it. Asserts that another queue passes
/// meanwhile. Then empties the queue, and returns how many copies it has had.
async fn copies_after_a_full_queue(site: &Site, rows: &[Row]) -> usize {
    let service = Service::start(site.builder().set("data_sources.db.lease", "1s")).await;
    let full = queue("small.full");
    service.commit(&full, rows).await;
    or_timeout(async {
        loop {
            service.commit(&queue("beside_full"), &rows_of(&[0])).await;
            let beside = "destination LIKE '%beside_full'";
            service.wait_until_published(beside).await;
            let health = service.app.health().readiness().await;
            if format!("{health:?}").contains("`queue://small.full` do not advance") {
                assert_eq!(health.status, HealthStatus::Degraded);
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
    })
    .await;

    let session = site.session().await;
    let consumer = session.create_consumer(&full).await.unwrap();
    let receive = async {
        let mut numbers = Vec::new();
        while let Ok(number) = text(&*next(&consumer).await).trim().parse::<usize>() {
            numbers.push(number);
        }
        numbers
    };
    let finish = async {
        service.wait_until_published("1 = 1").await;
        send_text(&site.session().await, &full, "last").await;
    };
    let (numbers, ()) = tokio::join!(receive, finish);
    assert_eq!(HashSet::<_>::from_iter(&numbers).len(), rows.len());
    or_timeout(service.app.stop()).await;
    numbers.len() - rows.len()
}

/// One row is larger than what the server buffers for a connection.
#[tokio::test(flavor = "multi_thread")]
async fn full_queue_waits_alone_and_gets_no_copy() {
    let site = corriere_with_small_queues().await;
    let sizes = [vec![0; 20], vec![40_000_000], vec![0; 579]].concat();
    assert_eq!(copies_after_a_full_queue(&site, &rows_of(&sizes)).await, 0);
}

/// ActiveMQ does not say that a queue is full, and keeps a blocked send whose connection has
/// closed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ActiveMQ; run `cargo xtask interop`"]
async fn full_queue_on_activemq_waits_alone_and_gets_at_most_one_batch_of_copies() {
    let site = Site::of(Peer::activemq()).await;
    let copies = copies_after_a_full_queue(&site, &rows_of(&[0; 600])).await;
    assert!(copies < 510, "{copies} copies");
}

/// The relay's connection stays open, but its bytes no longer reach the broker.
async fn check_unanswered_sends(site: &Site) {
    let service = Service::start(site.builder().set("data_sources.db.lease", "1s")).await;
    let target = queue("unanswered");
    let rows = rows_of(&[0; 3]);
    service.commit(&target, &rows[..1]).await;
    service.wait_until_published("1 = 1").await;

    site.proxy.silence_open_connections();
    service.commit(&target, &rows[1..]).await;
    service.wait_until_published("1 = 1").await;
    site.received(&target, rows.len()).await;
    or_timeout(service.app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs every broker; run `cargo xtask release-check slow`"]
async fn unanswered_sends_are_repeated_on_each_broker() {
    let sites = Site::all().await;
    futures_util::future::join_all(sites.iter().map(check_unanswered_sends)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn nats_drops_a_repeated_row_but_not_another_row_with_its_id() {
    let site = Site::nats().await;
    let service = Service::start(site.builder()).await;
    let target = queue("repeated");
    let keep_copies = "CREATE TABLE copies AS SELECT * FROM corriere_outbox; \
        CREATE TRIGGER keep AFTER DELETE ON corriere_outbox BEGIN INSERT INTO copies VALUES \
        (old.id, old.created_at, old.message_key, old.destination, old.message_group, 0, 0, 0, NULL, old.headers, old.body); END";
    service.pool.execute(keep_copies).await.unwrap();
    service.commit(&target, &rows_of(&[0; 300])).await;
    service.wait_until_published("1 = 1").await;

    // A kill before the deletion leaves the same rows. A failover can reuse an id.
    let repeat = "DROP TRIGGER keep; UPDATE copies SET body = CAST('300' AS BLOB) WHERE id = 1; \
                  INSERT INTO corriere_outbox SELECT * FROM copies";
    service.pool.execute(repeat).await.unwrap();
    service.wait_until_published("1 = 1").await;

    // A `duplicate_id` takes the place of the row's own id.
    let template = service.app.template().unwrap();
    let mut transaction = service.pool.begin_write().await.unwrap();
    for _ in 0..2 {
        let send = template.to(&target).duplicate_id("same");
        let send = send.convert_and_send_in(&mut transaction, &301);
        send.await.unwrap();
    }
    transaction.commit().await.unwrap();
    service.wait_until_published("1 = 1").await;
    site.assert_once(&target, 302).await;
    or_timeout(service.app.stop()).await;
}

/// A service that ends without any cleanup when it is dropped.
struct Killable {
    _runtime: IsolatedRuntime,
}

impl Killable {
    async fn start(site: &Site) -> Self {
        let runtime = IsolatedRuntime::start();
        let builder = site
            .builder()
            .set("data_sources.db.lease", "1s")
            .set("data_sources.db.outbox_poll_interval", "5ms");
        let start = async {
            let service = Service::start(builder).await;
            tokio::spawn(async move {
                let _service = service;
                std::future::pending::<()>().await;
            });
        };
        runtime.run(start).await;
        Self { _runtime: runtime }
    }
}

/// Returns the number of copies.
async fn check_two_relays(site: &Site) -> usize {
    const ROWS: usize = 1_200;
    const GROUPS: usize = 7;
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    let mut random = Random::new(seed);
    let writer = Service::start(site.builder()).await;
    let outbox: Bean<corriere::sql::Outbox> = writer.app.bean("db").unwrap();
    outbox.stop().await;
    let mut relays = vec![Killable::start(site).await, Killable::start(site).await];

    // Only some brokers limit this queue.
    writer
        .commit(&queue("small.blocked"), &rows_of(&[0; 300]))
        .await;
    let target = queue("two_relays");
    let unfinished = "destination LIKE '%two_relays'";
    let mut rows = rows_of(&[0; ROWS]);
    for row in &mut rows {
        row.group = Some(row.number % GROUPS);
    }
    site.proxy.set_latency(Duration::from_millis(10));
    for chunk in rows.chunks(40) {
        writer.commit(&target, chunk).await;
        // The fault is likely to strike while these rows are on their way.
        sleep(Duration::from_millis(random.below(80))).await;
        match random.below(4) {
            0 => site.proxy.cut(),
            1 => {
                relays.remove(usize::from(random.one_in(2)));
                relays.push(Killable::start(site).await);
            }
            _ => writer.wait_until_published(unfinished).await,
        }
    }
    writer.wait_until_published(unfinished).await;

    site.proxy.set_latency(Duration::ZERO);
    let numbers = site.received(&target, ROWS).await;
    let mut expected: [usize; GROUPS] = std::array::from_fn(|group| group);
    for &number in &numbers {
        let expected = &mut expected[number % GROUPS];
        assert!(
            number <= *expected,
            "{}, seed {seed}: {number} has overtaken {expected}",
            site.url
        );
        *expected = (*expected).max(number + GROUPS);
    }
    or_timeout(writer.app.stop()).await;
    println!("{}: {} copies", site.url, numbers.len() - ROWS);
    numbers.len() - ROWS
}

#[tokio::test(flavor = "multi_thread")]
async fn two_relays_lose_and_reorder_nothing_on_corriere() {
    check_two_relays(&corriere_with_small_queues().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask release-check slow`"]
async fn two_relays_lose_reorder_and_repeat_nothing_on_nats() {
    assert_eq!(check_two_relays(&Site::nats().await).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs every broker; run `cargo xtask release-check slow`"]
async fn two_relays_lose_and_reorder_nothing_on_each_broker() {
    for site in Site::all().await {
        check_two_relays(&site).await;
    }
}
