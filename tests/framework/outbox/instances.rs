//! Tests what the instances of a service share through their data source.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use corriere::broker::Broker;
use corriere::listener_container::{ContainerState, HoldReason};
use corriere::prelude::*;
use corriere::service::Edit;
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::broker_helpers::wait_for_stats;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::log_capture::LogCapture;
use serde_json::json;
use sqlx::{AnyPool, AssertSqlSafe, Executor};

use super::brokers::with_database_url;
use super::support::{broker, builder};

#[derive(Default)]
struct Calls {
    running: AtomicU64,
    most_at_once: AtomicU64,
    finished: AtomicU64,
    payloads: Mutex<Vec<u64>>,
}

impl Calls {
    async fn handle(self: Arc<Self>, millis: u64) {
        self.payloads.lock().unwrap().push(millis);
        self.most_at_once.fetch_max(
            self.running.fetch_add(1, Ordering::SeqCst) + 1,
            Ordering::SeqCst,
        );
        tokio::time::sleep(Duration::from_millis(millis)).await;
        self.running.fetch_sub(1, Ordering::SeqCst);
        self.finished.fetch_add(1, Ordering::SeqCst);
    }
}

struct Deployment {
    broker: Broker,
    url: String,
    calls: Arc<Calls>,
}

impl Deployment {
    fn new(url: String) -> Self {
        Self {
            broker: broker(),
            url,
            calls: Arc::default(),
        }
    }

    async fn start(&self, settings: &[(&'static str, &'static str)]) -> Application {
        let calls = Arc::clone(&self.calls);
        let listener =
            ListenerDef::new("work", move |millis: u64| Arc::clone(&calls).handle(millis))
                .queue("work");
        let listener = settings
            .iter()
            .fold(listener.set("concurrency", "3-3"), |it, (key, value)| {
                it.set(key, *value)
            });
        builder(&self.broker, &self.url)
            .add_listener(listener)
            .start()
            .await
            .unwrap()
    }

    async fn start_web_role(&self) -> Application {
        let listener = ListenerDef::new("work", async |_: u64, _: Bean<Calls>| {}).queue("work");
        builder(&self.broker, &self.url)
            .add_listener(listener)
            .send_only()
            .start()
            .await
            .unwrap()
    }

    async fn run(&self, app: &Application, count: u64, millis: u64) {
        for _ in 0..count {
            send(app, millis).await;
        }
        self.wait_for(count).await;
    }

    async fn wait_for(&self, count: u64) {
        wait_until("the messages are handled", || {
            self.calls.finished.load(Ordering::SeqCst) == count
        })
        .await;
    }
}

async fn send(app: &Application, millis: u64) {
    app.template()
        .unwrap()
        .convert_and_send_to("work", &millis)
        .await
        .unwrap();
}

fn state(app: &Application) -> ContainerState {
    app.listener_registry().get("work").unwrap().status().state
}

fn waits_for_its_rate(app: &Application) -> bool {
    let status = app.listener_registry().get("work").unwrap().status();
    status.busy == 0
        && status
            .hold
            .is_some_and(|hold| hold.reason == HoldReason::RateLimitReached)
}

async fn pause_reaches_all_instances_and_survives_them(url: &str) {
    let service = Deployment::new(url.to_owned());
    let (web, worker) = (service.start_web_role().await, service.start(&[]).await);
    web.service()
        .listener("work")
        .unwrap()
        .pause()
        .await
        .unwrap();
    wait_until("the worker is paused", || {
        state(&worker) == ContainerState::Paused
    })
    .await;
    worker.stop().await;
    send(&web, 0).await;
    let successor = service.start(&[]).await;
    assert_eq!(
        (state(&successor), state(&web)),
        (ContainerState::Paused, ContainerState::Stopped)
    );
    assert!(
        successor
            .service()
            .listener("work")
            .unwrap()
            .is_paused()
            .await
            .unwrap()
    );
    assert_eq!(service.calls.most_at_once.load(Ordering::SeqCst), 0);

    web.service()
        .listener("work")
        .unwrap()
        .resume()
        .await
        .unwrap();
    service.wait_for(1).await;
}

async fn instances_share_their_permits(url: &str) {
    let service = Deployment::new(url.to_owned());
    let settings = [("shared_concurrency", "2")];
    let apps = [
        service.start(&settings).await,
        service.start(&settings).await,
    ];
    service.run(&apps[0], 24, 50).await;
    assert!(service.calls.most_at_once.load(Ordering::SeqCst) <= 2);
}

async fn slow_limit_keeps_the_order_of_the_queue(url: &str) {
    let service = Deployment::new(url.to_owned());
    let app = service.start(&[("shared_concurrency", "1")]).await;
    for millis in 400..414 {
        send(&app, millis).await;
    }
    service.wait_for(14).await;
    // Until the limit has proved slow, each of the three workers has its own prefetched messages.
    let payloads = service.calls.payloads.lock().unwrap().clone();
    assert!(payloads[4..].is_sorted(), "{payloads:?}");
}

async fn instances_share_their_rate(url: &str) {
    let service = Deployment::new(url.to_owned());
    let settings = [("rate_limit.messages", "10"), ("rate_limit.shared", "true")];
    let apps = [
        service.start(&settings).await,
        service.start(&settings).await,
    ];
    let start = Instant::now();
    service.run(&apps[0], 22, 0).await;
    assert!(
        start.elapsed() >= secs(2),
        "a busy machine can only make it slower"
    );
}

async fn web_process_cancels_a_handler_and_has_its_letter_retried(url: &str) {
    let service = Deployment::new(url.to_owned());
    let (web, worker) = (service.start_web_role().await, service.start(&[]).await);
    send(&web, 3_600_000).await;
    let id = or_timeout(async {
        loop {
            let instances = web.service().instances().await.unwrap();
            if let Some(running) = instances
                .iter()
                .find_map(|it| it.listeners[0].running.first())
            {
                break running.id.clone().unwrap();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert!(
        web.service()
            .listener("work")
            .unwrap()
            .cancel("ID:other")
            .await
            .unwrap_err()
            .to_string()
            .contains("not running")
    );
    web.service()
        .listener("work")
        .unwrap()
        .cancel(&id)
        .await
        .unwrap();
    wait_for_stats(&service.broker, &queue("DLQ.work"), |stats| {
        stats.pending == 1
    })
    .await;
    let letter = web
        .service()
        .dead("work")
        .limit(1)
        .list()
        .await
        .unwrap()
        .messages
        .remove(0);
    assert!(
        letter
            .last_error
            .as_ref()
            .unwrap()
            .contains("an operator cancelled"),
        "{letter:?}"
    );

    // A worker that has crashed stays listed, and this one sorts first.
    let pool: AnyPool = web.bean("db").unwrap();
    let mut crashed = worker
        .service()
        .instances()
        .await
        .unwrap()
        .into_iter()
        .find(|it| it.is_current)
        .unwrap();
    (crashed.id, crashed.name) = ("crashed".to_owned(), String::new());
    let table = if service.url.starts_with("postgres") {
        "corriere_queues.corriere_service"
    } else {
        "corriere_service"
    };
    let summary = serde_json::to_string(&crashed).unwrap();
    let expiry = (UNIX_EPOCH.elapsed().unwrap() + secs(2)).as_millis();
    let insert =
        format!("INSERT INTO {table} VALUES ('instance', 'crashed', 1, '{summary}', {expiry})");
    pool.execute(AssertSqlSafe(insert)).await.unwrap();

    let body = Message::from_text("0").body().clone();
    let retry = web
        .service()
        .dead("work")
        .ids([&letter.id])
        .retry_edited(Edit::default().body(body));
    assert_eq!(or_timeout(retry.into_future()).await.unwrap().succeeded, 1);
}

on_each_database! {
    postgres_options = "";
    pause_reaches_all_instances_and_survives_them,
    instances_share_their_permits,
    slow_limit_keeps_the_order_of_the_queue,
    instances_share_their_rate,
    web_process_cancels_a_handler_and_has_its_letter_retried,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn only_limited_listeners_wait_for_a_database_that_is_away() {
    let mut database = Database::postgres();
    let [free, permits, rate] =
        ["db_free", "db_permits", "db_rate"].map(|name| Deployment::new(database.create(name)));
    let apps = [
        permits.start(&[("shared_concurrency", "2")]).await,
        rate.start(&[("rate_limit.messages", "10"), ("rate_limit.shared", "true")])
            .await,
    ];
    let unlimited = free.start(&[]).await;
    database.stop();
    for (app, limit) in apps
        .iter()
        .zip([HoldReason::SharedConcurrency, HoldReason::RateLimitReached])
    {
        send(app, 0).await;
        wait_until("a worker waits for its limit", || {
            let status = app.listener_registry().get("work").unwrap().status();
            status.hold.is_some_and(|hold| hold.reason == limit)
        })
        .await;
    }

    free.run(&unlimited, 1, 500).await;
    for service in [&permits, &rate] {
        assert_eq!(service.calls.most_at_once.load(Ordering::SeqCst), 0);
    }
    database.start();
    permits.wait_for(1).await;
    rate.wait_for(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_that_waits_for_a_limit_survives_a_pause_and_a_stop_without_an_attempt() {
    let directory = tempfile::tempdir().unwrap();
    let service = Deployment::new(format!("sqlite:{}/service.db", directory.path().display()));
    let one_attempt = ("redelivery.maximum_redeliveries", "0");
    let limit = [
        ("rate_limit.messages", "1"),
        ("rate_limit.per", "1h"),
        ("rate_limit.shared", "true"),
        one_attempt,
    ];
    let app = service.start(&limit).await;
    service.run(&app, 1, 0).await;
    send(&app, 0).await;
    wait_until("the message waits", || waits_for_its_rate(&app)).await;
    app.service()
        .listener("work")
        .unwrap()
        .pause()
        .await
        .unwrap();
    app.service()
        .listener("work")
        .unwrap()
        .resume()
        .await
        .unwrap();
    wait_until("the message waits again", || waits_for_its_rate(&app)).await;
    assert!(app.stop().await.is_clean());
    assert_eq!(service.calls.finished.load(Ordering::SeqCst), 1);
    let _successor = service.start(&[one_attempt]).await;
    service.wait_for(2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask release-check slow`"]
async fn instances_at_different_distances_take_turns_at_a_slow_rate() {
    const CALLS: usize = 15;
    const INTERVAL: Duration = Duration::from_millis(800);
    let database = Database::postgres();
    let address = format!("127.0.0.1:{}", database.port());
    let callers = Arc::new(Mutex::new(Vec::new()));
    let mut instances = Vec::new();
    for latency in [0, 5, 15] {
        let proxy = FaultProxy::start(&format!("tcp://{address}")).await;
        proxy.set_latency(Duration::from_millis(latency));
        let url = database
            .url()
            .replace(&address, proxy.url().trim_start_matches("tcp://"));
        let callers = Arc::clone(&callers);
        let handler = move || {
            callers.lock().unwrap().push((latency, Instant::now()));
            std::future::ready(())
        };
        let listener = ListenerDef::new("work", handler)
            .queue("work")
            .set("concurrency", "4-4")
            .set("rate_limit.messages", "1")
            .set("rate_limit.per", "800ms")
            .set("rate_limit.shared", "true");
        instances.push((
            with_database_url(&url)
                .add_listener(listener)
                .start()
                .await
                .unwrap(),
            proxy,
        ));
    }
    database.execute(
        "corriere",
        "SELECT corriere_queues.send('work', n) FROM generate_series(1, 500) n",
    );
    let calls = || callers.lock().unwrap().clone();
    let share =
        |calls: &[(u64, Instant)], latency| calls.iter().filter(|call| call.0 == latency).count();
    wait_until("the instances have had their calls", || {
        calls().len() >= CALLS
    })
    .await;
    for latency in [0, 5, 15] {
        assert!(share(&calls(), latency) >= CALLS / 5, "{:?}", calls());
    }

    // For the database, the nearest instance dies while it stands in line.
    instances[0].1.go_offline();
    let before = calls().len();
    wait_until("the others continue", || calls().len() >= before + 6).await;
    let calls = calls();
    assert!(
        share(&calls[before..], 5) > 0 && share(&calls[before..], 15) > 0,
        "{calls:?}"
    );
    // A call can begin after its slot, but five that are too close are a burst.
    assert!(
        calls
            .windows(5)
            .all(|five| five[4].1 - five[0].1 >= 2 * INTERVAL),
        "{calls:?}"
    );
    assert!(
        calls[calls.len() - 1].1 - calls[0].1 >= INTERVAL * (calls.len() as u32 - 3),
        "{calls:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_expire_while_their_listener_waits_and_a_changed_rate_applies_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let service = Deployment::new(format!("sqlite:{}/service.db", directory.path().display()));
    let rate = |messages, per| {
        [
            ("rate_limit.messages", messages),
            ("rate_limit.per", per),
            ("rate_limit.shared", "true"),
        ]
    };
    let slow = service.start(&rate("1", "1h")).await;
    service.run(&slow, 1, 0).await;
    let template = slow.template().unwrap();
    for _ in 0..3 {
        template
            .to("work")
            .time_to_live(secs(2))
            .convert_and_send(&0)
            .await
            .unwrap();
    }
    wait_until("the listener waits", || waits_for_its_rate(&slow)).await;
    wait_for_stats(&service.broker, &queue("work"), |stats| stats.pending == 0).await;
    assert_eq!(
        service.calls.finished.load(Ordering::SeqCst),
        1,
        "an expired message has run"
    );
    slow.stop().await;

    // The last reservation of the fast release would last for an hour at the rate of its successor.
    for (limit, total) in [(rate("100000", "1s"), 2), (rate("1", "1s"), 3)] {
        let app = service.start(&limit).await;
        send(&app, 0).await;
        service.wait_for(total).await;
        app.stop().await;
    }
}

#[tokio::test]
async fn pause_belongs_to_what_a_listener_consumes() {
    let (logs, _guard) = LogCapture::capture();
    let directory = tempfile::tempdir().unwrap();
    let service = Deployment::new(format!("sqlite:{}/service.db", directory.path().display()));
    let subscriber = |id, subscription: &'static str| {
        ListenerDef::new(id, async || {})
            .topic("orders")
            .set("subscription", subscription)
            .set("shared", "true")
    };
    let start = async |listeners: Vec<ListenerDef>| {
        builder(&service.broker, &service.url)
            .listeners(listeners)
            .start()
            .await
            .unwrap()
    };
    let billing = start(vec![subscriber("on_order", "billing")]).await;
    billing
        .service()
        .listener("on_order")
        .unwrap()
        .pause()
        .await
        .unwrap();

    let renamed = start(vec![
        subscriber("charge", "billing").set("selector", "total > 0"),
    ])
    .await;
    assert!(
        renamed
            .service()
            .listener("charge")
            .unwrap()
            .is_paused()
            .await
            .unwrap()
    );
    assert_eq!(renamed.service().instances().await.unwrap().len(), 2);
    assert_eq!(logs.lines_with("a stored pause matches no listener"), 0);

    let shipping = start(vec![subscriber("on_order", "shipping")]).await;
    assert!(
        !shipping
            .service()
            .listener("on_order")
            .unwrap()
            .is_paused()
            .await
            .unwrap()
    );
    assert_eq!(shipping.service().instances().await.unwrap().len(), 1);
    assert_eq!(logs.lines_with("a stored pause matches no listener"), 1);

    let reader = |id| ListenerDef::new(id, async || {}).queue("work");
    let readers = start(vec![reader("first"), reader("second")]).await;
    readers
        .service()
        .listener("first")
        .unwrap()
        .pause()
        .await
        .unwrap();
    assert!(
        !readers
            .service()
            .listener("second")
            .unwrap()
            .is_paused()
            .await
            .unwrap()
    );
}

/// Returns a listener that seems to be declared in the crate `service`.
fn listener_of(service: &'static str, id: &'static str) -> ListenerDef {
    let mut listener = ListenerDef::new(id, async || {});
    listener.module = service;
    listener
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn resume_spares_the_pause_of_another_subscriber_on_postgres() {
    let url = Database::shared_postgres().create_unique();
    let start = async |service| {
        let listener = listener_of(service, "work").topic("orders");
        with_database_url(&url)
            .add_listener(listener)
            .start()
            .await
            .unwrap()
    };

    let billing = start("billing").await;
    let paused = billing.service().listener("work").unwrap();
    paused.pause().await.unwrap();

    let shipping = start("shipping").await;
    let resumed = shipping.service().listener("work").unwrap();
    resumed.resume().await.unwrap();

    assert_eq!(state(&start("billing").await), ContainerState::Paused);
}

/// A listener's key changes when a second listener is added to its queue.
#[tokio::test]
async fn resume_ends_a_pause_under_a_former_key_only_for_its_own_service() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/service.db", directory.path().display());
    let broker = broker();
    let start = async |service, ids: &[&'static str]| {
        let listeners = ids.iter().map(|id| listener_of(service, id).queue("work"));
        builder(&broker, &url)
            .listeners(listeners)
            .start()
            .await
            .unwrap()
    };

    let billing = start("billing", &["work"]).await;
    let paused = billing.service().listener("work").unwrap();
    paused.pause().await.unwrap();
    billing.stop().await;

    for (service, stays_paused) in [("shipping", true), ("billing", false)] {
        let app = start(service, &["work", "second"]).await;
        let resumed = app.service().listener("work").unwrap();
        resumed.resume().await.unwrap();
        app.stop().await;

        let billing = start("billing", &["work"]).await;
        let is_paused = state(&billing) == ContainerState::Paused;
        assert_eq!(is_paused, stays_paused, "resumed by {service}");
        billing.stop().await;
    }
}

#[tokio::test]
async fn shared_limit_needs_a_data_source() {
    for (key, value) in [("shared_concurrency", "2"), ("rate_limit.shared", "true")] {
        let listener = ListenerDef::new("work", async || {})
            .queue("work")
            .set("rate_limit.messages", "1")
            .set(key, value);
        let error = Application::without_config()
            .listeners([listener])
            .start()
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("[data_sources.NAME]"), "{error}");
    }
}

#[tokio::test]
async fn instance_refuses_a_condition_of_a_newer_release() {
    let directory = tempfile::tempdir().unwrap();
    let service = Deployment::new(format!("sqlite:{}/service.db", directory.path().display()));
    let worker = service.start(&[]).await;
    let recipient = worker.service().instances().await.unwrap().remove(0).id;
    let pool: AnyPool = worker.bean("db").unwrap();

    for (condition, expected) in [("group", "result"), ("pattern", "refused")] {
        let query = json!({ "conditions": [{ condition: "shop-42" }], "after": 0, "limit": 1, "is_count": true });
        let command = json!({ "select_retries": { "listener": "work", "query": query } });
        let order = json!({ "id": condition, "recipient": recipient, "command": command });
        let insert = sqlx::query("INSERT INTO corriere_service VALUES ('order', ?, 1, ?, ?)");
        insert
            .bind(condition)
            .bind(order.to_string())
            .bind(i64::MAX)
            .execute(&pool)
            .await
            .unwrap();

        let select = "SELECT 1 FROM corriere_service WHERE kind = 'reply' AND name = ? AND instr(content, ?)";
        let reply = || {
            sqlx::query(select)
                .bind(condition)
                .bind(expected)
                .fetch_optional(&pool)
        };
        or_timeout(async {
            while reply().await.unwrap().is_none() {
                tokio::time::sleep(secs(1) / 20).await;
            }
        })
        .await;
    }
}

/// Returns the ids of the listeners that are paused.
fn paused_ids(app: &Application) -> Vec<&'static str> {
    let mut all = app.listener_registry().all();
    all.retain(|it| it.status().state == ContainerState::Paused);
    let mut ids = Vec::from_iter(all.iter().map(|it| it.listener().id));
    ids.sort_unstable();
    ids
}

#[tokio::test]
async fn pause_stays_when_a_queue_gains_or_loses_a_listener() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/service.db", directory.path().display());
    let broker = broker();
    let start = async |ids: &[&'static str]| {
        let listeners = ids.iter().map(|id| ListenerDef::new(id, async || {}));
        let builder = builder(&broker, &url).listeners(listeners.map(|it| it.queue("work")));
        builder.start().await.unwrap()
    };
    let listener = |app: &Application, id| app.service().listener(id).unwrap();

    let app = start(&["a"]).await;
    listener(&app, "a").pause_as("ada").await.unwrap();
    // Earlier releases have stored their pauses under this name.
    let select = "SELECT name FROM corriere_service WHERE kind = 'pause'";
    let pool = app.bean_by_type::<AnyPool>().unwrap();
    let name: String = sqlx::query_scalar(select).fetch_one(&pool).await.unwrap();
    assert!(name.ends_with(" queue://work"), "{name}");
    app.stop().await;

    let app = start(&["a", "b", "c"]).await;
    assert_eq!(paused_ids(&app), ["a", "b", "c"]);
    listener(&app, "b").resume().await.unwrap();
    assert_eq!(paused_ids(&app), ["a", "c"]);
    let hold = app.listener_registry().get("a").unwrap().status().hold;
    assert!(hold.unwrap().description.contains("ada"));
    app.stop().await;

    let app = start(&["b"]).await;
    assert!(paused_ids(&app).is_empty());
    app.stop().await;

    let app = start(&["a"]).await;
    assert_eq!(paused_ids(&app), ["a"]);
    listener(&app, "a").resume().await.unwrap();
    assert!(paused_ids(&app).is_empty());
    app.stop().await;

    let app = start(&["a", "b", "c"]).await;
    assert_eq!(paused_ids(&app), ["c"]);
    app.stop().await;
}

#[tokio::test]
async fn resume_is_refused_if_there_is_no_pause_to_end_and_no_instance_runs_the_listener() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/service.db", directory.path().display());
    let broker = broker();
    let work = |auto_start: &'static str| {
        let listener = ListenerDef::new("work", async || {}).queue("work");
        [listener.set("auto_start", auto_start)]
    };

    let alone = Application::without_config().listeners(work("false"));
    let web = builder(&broker, &url).listeners(work("false"));
    let (alone, web) = (alone.start().await.unwrap(), web.start().await.unwrap());
    for app in [&alone, &web] {
        let listener = app.service().listener("work").unwrap();
        let refusal = listener.resume().await.unwrap_err().to_string();
        assert!(refusal.contains("`auto_start = false`"), "{refusal}");

        listener.pause().await.unwrap();
        listener.resume().await.unwrap();
        assert!(!listener.is_paused().await.unwrap());
    }

    let worker = builder(&broker, &url).listeners(work("true"));
    let worker = worker.start().await.unwrap();
    or_timeout(async {
        while web.service().instances().await.unwrap().len() < 2 {
            tokio::time::sleep(secs(1) / 20).await;
        }
    })
    .await;
    let listener = web.service().listener("work").unwrap();
    listener.resume().await.unwrap();
    for app in [alone, web, worker] {
        app.stop().await;
    }
}

#[tokio::test]
async fn closures_of_two_services_have_their_own_pauses() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/service.db", directory.path().display());
    let broker = broker();
    let start = async |closure_type, ids: &[&'static str]| {
        let listeners = ids.iter().map(|id| {
            let mut listener = listener_of("src/main.rs", id).topic("orders");
            listener.closure_type = closure_type;
            listener
        });
        let builder = builder(&broker, &url).listeners(listeners);
        builder.start().await.unwrap()
    };
    let (billing, shipping) = ("billing::main::{{closure}}", "shipping::main::{{closure}}");
    let listener = |app: &Application| app.service().listener("a").unwrap();

    for ids in [&["a"][..], &["a", "b"]] {
        let app = start(billing, ids).await;
        listener(&app).pause().await.unwrap();
        app.stop().await;

        let app = start(shipping, ids).await;
        assert!(paused_ids(&app).is_empty());
        listener(&app).resume().await.unwrap();
        app.stop().await;

        // Earlier releases have named the closure's file instead of its crate.
        let app = start(billing, ids).await;
        assert_eq!(paused_ids(&app), ["a"]);
        let rename = "UPDATE corriere_service SET name = replace(name, 'billing', 'src/main.rs'), \
                      content = CAST(replace(content, 'billing', 'src/main.rs') AS BLOB) \
                      WHERE kind = 'pause' RETURNING name";
        let pool = app.bean_by_type::<AnyPool>().unwrap();
        let names: Vec<String> = sqlx::query_scalar(rename).fetch_all(&pool).await.unwrap();
        assert!(names[0].contains(" topic://orders service=src/main.rs"));
        app.stop().await;

        let app = start(billing, ids).await;
        assert_eq!(paused_ids(&app), ["a"]);
        listener(&app).resume().await.unwrap();
        assert!(paused_ids(&app).is_empty());
        app.stop().await;
    }
}
