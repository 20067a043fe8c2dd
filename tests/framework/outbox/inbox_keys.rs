//! Tests an `Inbox` whose queue is in the same PostgreSQL database, where deleting a message can
//! take the place of its key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use corriere::listener::{Disposition, Invocation};
use corriere::middleware::ErrorHandler;
use corriere::prelude::*;
use corriere_core::ConnectionFactory;
use corriere_core::identity::MESSAGE_KEY;
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::{Database, PASSWORD};
use sqlx::Executor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::brokers::with_database_url;
use super::postgres::Shop;
use super::support::add_effect;

const EFFECTS: &str = "SELECT COUNT(*) FROM effects";
const KEYS: &str = "SELECT COUNT(*) FROM corriere_queues.corriere_inbox";
const MESSAGES: &str = "SELECT COUNT(*) FROM corriere_queues.queue_messages";

/// A proxy that watches the connections on which handlers have begun a transaction.
#[derive(Default)]
struct Wiretap {
    round_trips: AtomicU64,
    rollbacks: AtomicU64,
    loses_next_commit: AtomicBool,
}

impl Wiretap {
    /// Returns the proxy, and `url` with its address.
    async fn start(database: &Database, url: &str) -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("127.0.0.1:{}", database.port());
        let url = url.replace(&server, &listener.local_addr().unwrap().to_string());
        let wiretap = Arc::new(Self::default());
        let shared = Arc::clone(&wiretap);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(
                    Arc::clone(&shared).relay(client, TcpStream::connect(&server).await.unwrap()),
                );
            }
        });
        (wiretap, url)
    }

    async fn relay(
        self: Arc<Self>,
        mut client: TcpStream,
        mut server: TcpStream,
    ) -> std::io::Result<()> {
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let mut request = vec![0; 1 << 16];
        let mut answer = vec![0; 1 << 16];
        let mut serves_handlers = false;
        let mut loses_answer = false;
        loop {
            tokio::select! {
                read = client.read(&mut request) => {
                    let length @ 1.. = read? else { return Ok(()) };
                    let text = String::from_utf8_lossy(&request[..length]);
                    serves_handlers |= text.contains("queue_enlist(") && text.contains("corriere.inbox");
                    if serves_handlers {
                        self.round_trips.fetch_add(1, Ordering::Relaxed);
                        self.rollbacks.fetch_add(text.contains("ROLLBACK").into(), Ordering::Relaxed);
                        loses_answer = text.contains("queue_acknowledge(") && self.loses_next_commit.swap(false, Ordering::Relaxed);
                    }
                    server.write_all(&request[..length]).await?;
                }
                read = server.read(&mut answer) => {
                    let length @ 1.. = read? else { return Ok(()) };
                    if loses_answer {
                        return Ok(());
                    }
                    client.write_all(&answer[..length]).await?;
                }
            }
        }
    }
}

/// Returns a listener that adds an effect, and the number of its calls.
fn recording() -> (ListenerDef, Arc<AtomicU64>) {
    let calls = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&calls);
    let handler = async move |id: i64, mut inbox: Inbox| {
        counted.fetch_add(1, Ordering::Relaxed);
        add_effect(&mut inbox, id).await
    };
    (ListenerDef::new("record", handler).queue("orders"), calls)
}

async fn wait_for(shop: &Shop, select: &str, expected: i64) {
    or_timeout(async {
        while shop.number(select).await != expected {
            tokio::time::sleep(secs(1) / 50).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn backlog_stays_within_its_round_trips() {
    const BACKLOG: u64 = 200;
    let database = Database::shared_postgres();
    let (wiretap, url) = Wiretap::start(database, &database.create("round_trips")).await;
    let shop = Shop::start(with_database_url(&url).add_listener(recording().0)).await;
    let handled = || {
        shop.app
            .listener_registry()
            .get("record")
            .unwrap()
            .status()
            .handled
    };

    // The last two round trips only return the connection to the pool, and the worker does not wait
    // for them. The margin is for preparing statements, and for the ping of a connection that a
    // busy machine has left idle.
    for (key, budget, keys) in [(None, 5, 0), (Some("own"), 6, BACKLOG)] {
        let before = (wiretap.round_trips.load(Ordering::Relaxed), handled());
        let mut send = shop.template.to("orders");
        if let Some(key) = key {
            send = send.property(MESSAGE_KEY, key);
        }
        send.convert_and_send_batch(&Vec::from_iter(0..BACKLOG))
            .await
            .unwrap();
        wait_until("the backlog is handled", || handled() == before.1 + BACKLOG).await;
        let round_trips = wiretap.round_trips.load(Ordering::Relaxed) - before.0;
        println!("{round_trips} round trips for {BACKLOG} messages with the key {key:?}");
        assert!((3 * BACKLOG..=budget * BACKLOG + BACKLOG / 2).contains(&round_trips));
        assert_eq!(shop.number(KEYS).await.unsigned_abs(), keys);
    }

    assert_eq!(
        wiretap.rollbacks.load(Ordering::Relaxed),
        0,
        "monitoring would alert on the share of rollbacks"
    );
    shop.stop().await;
}

struct AlwaysDeadLetter;

#[async_trait::async_trait]
impl ErrorHandler for AlwaysDeadLetter {
    async fn on_error(&self, _: &ListenerError, _: &Invocation) -> Disposition {
        Disposition::DeadLetter
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn lost_answer_to_the_commit_repeats_nothing() {
    let database = Database::shared_postgres();
    for case in ["ordered", "concurrent", "last_attempt", "error_handler"] {
        let (wiretap, url) = Wiretap::start(database, &database.create(case)).await;
        let (listener, calls) = recording();
        let builder = with_database_url(&url);
        let builder = match case {
            "concurrent" => builder.add_listener(listener.set("concurrency", "4-4")),
            "last_attempt" => {
                builder.add_listener(listener.set("redelivery.maximum_redeliveries", "0"))
            }
            "error_handler" => builder
                .add_listener(listener)
                .error_handler(AlwaysDeadLetter),
            _ => builder.add_listener(listener),
        };
        let shop = Shop::start(builder).await;
        or_timeout(shop.app.listener_registry().get("record").unwrap().ready()).await;
        let client = shop
            .number("SELECT client FROM corriere_queues.queue_consumers")
            .await;
        wiretap.loses_next_commit.store(true, Ordering::Relaxed);
        shop.order(1).await.unwrap();
        wait_until("it has failed", || {
            shop.app
                .listener_registry()
                .get("record")
                .unwrap()
                .status()
                .failed
                > 0
        })
        .await;
        shop.order(2).await.unwrap();
        wait_for(&shop, "SELECT COUNT(*) FROM effects WHERE id = 2", 1).await;
        // A dead letter would be a row too, and its retry would find no key.
        wait_for(&shop, MESSAGES, 0).await;
        assert_eq!(
            (shop.number(EFFECTS).await, calls.load(Ordering::Relaxed)),
            (2, 2),
            "{case}"
        );
        // A new connection would repeat the other jobs that are running.
        let is_open =
            format!("SELECT COUNT(*) FROM corriere_queues.queue_clients WHERE id = {client}");
        assert_eq!(shop.number(&is_open).await, 1, "{case}");
        shop.stop().await;
    }
}

async fn end_transaction(
    statement: String,
    mut inbox: Inbox,
    template: Bean<JmsTemplate>,
) -> anyhow::Result<()> {
    add_effect(&mut inbox, 1).await?;
    let (statement, sends) = statement
        .strip_suffix(" and send")
        .map_or((&*statement, false), |rest| (rest, true));
    inbox.execute(sqlx::AssertSqlSafe(statement)).await?;
    if sends {
        template.convert_and_send_to("never", &0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn handler_may_commit_but_not_roll_back() {
    let url = &Database::shared_postgres().create_unique();
    let listener = ListenerDef::new("end", end_transaction).queue("orders");
    let shop = Shop::start(
        with_database_url(url).add_listener(listener.set("redelivery.maximum_redeliveries", "0")),
    )
    .await;
    let statements = [
        "ROLLBACK",
        "ROLLBACK and send",
        "ROLLBACK; BEGIN; INSERT INTO effects VALUES (2)",
        "COMMIT",
    ];
    shop.template
        .to("orders")
        .convert_and_send_batch(&statements)
        .await
        .unwrap();
    wait_for(
        &shop,
        &format!("{MESSAGES} WHERE queue <> 'queue://DLQ.orders'"),
        0,
    )
    .await;
    let causes = shop.app.service().dead("end").causes().await.unwrap();
    assert_eq!((causes.messages, causes.groups.len()), (3, 1), "{causes:?}");
    assert!(
        causes.groups[0]
            .cause
            .contains("rolled back the inbox transaction"),
        "{causes:?}"
    );
    assert_eq!(shop.number(EFFECTS).await, 1);
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn whatever_can_arrive_twice_has_a_key() {
    let url = &Database::shared_postgres().create_unique();
    let is_down = Arc::new(AtomicBool::new(true));
    let seen = Arc::clone(&is_down);
    let handler = async move |id: i64, mut inbox: Inbox| {
        if seen.load(Ordering::Relaxed) {
            return Err(ListenerError::dead_letter("down"));
        }
        Ok(add_effect(&mut inbox, id).await?)
    };
    let subscriber = ListenerDef::new("subscriber", async |id: i64, mut inbox: Inbox| {
        add_effect(&mut inbox, id).await
    });
    let listeners = [
        ListenerDef::new("record", handler).queue("orders"),
        subscriber.topic("news"),
    ];
    let shop = Shop::start(with_database_url(url).listeners(listeners)).await;
    let expect = async |effects, keys| {
        wait_for(&shop, MESSAGES, 0).await;
        assert_eq!(
            (shop.number(EFFECTS).await, shop.number(KEYS).await),
            (effects, keys)
        );
    };

    shop.order(1).await.unwrap();
    wait_for(
        &shop,
        &format!("{MESSAGES} WHERE queue = 'queue://DLQ.orders'"),
        1,
    )
    .await;
    // The copy stands for a letter that is still there after a crash in its retry.
    let copy = "INSERT INTO corriere_queues.queue_messages (queue, state, priority, headers, body) \
                SELECT queue, state, priority, headers, body FROM corriere_queues.queue_messages";
    shop.pool.execute(copy).await.unwrap();
    is_down.store(false, Ordering::Relaxed);
    shop.app.service().dead("record").retry().await.unwrap();
    expect(1, 1).await;

    // A forwarder that is repeated passes the same key on, as does a sender with its own.
    for _ in 0..2 {
        shop.template
            .to("orders")
            .property(MESSAGE_KEY, "order 2")
            .convert_and_send(&2)
            .await
            .unwrap();
    }
    expect(2, 2).await;
    shop.template
        .to("topic://news")
        .convert_and_send(&3)
        .await
        .unwrap();
    expect(3, 3).await;
    let failover = format!(
        "failover:({})",
        url.replace(&format!("corriere:{PASSWORD}@"), "")
    );
    let failover = format!("{failover}?jms.userName=corriere&jms.password={PASSWORD}");
    let resending = JmsTemplate::builder(ConnectionFactory::from_url(&failover).unwrap());
    resending
        .build()
        .unwrap()
        .convert_and_send_to("orders", &4)
        .await
        .unwrap();
    expect(4, 4).await;

    shop.order(5).await.unwrap();
    shop.template
        .convert_and_send_to("orders", &6)
        .await
        .unwrap();
    shop.pool
        .execute("SELECT corriere_queues.send('orders', '7')")
        .await
        .unwrap();
    expect(7, 4).await;
    shop.app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn serializable_handler_keeps_its_keys() {
    let database = Database::shared_postgres();
    let url = database.create("strict");
    database.execute(
        "postgres",
        "ALTER DATABASE strict SET default_transaction_isolation = serializable",
    );
    let (listener, calls) = recording();
    let shop = Shop::start(
        with_database_url(&url).add_listener(listener.set("redelivery.maximum_redeliveries", "0")),
    )
    .await;
    shop.template
        .to("orders")
        .convert_and_send_batch(&[1, 2])
        .await
        .unwrap();
    wait_for(&shop, MESSAGES, 0).await;
    assert_eq!(
        (
            shop.number(EFFECTS).await,
            shop.number(KEYS).await,
            calls.load(Ordering::Relaxed)
        ),
        (2, 2, 2)
    );
    shop.stop().await;
}
