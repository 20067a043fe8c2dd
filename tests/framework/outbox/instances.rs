//! Tests what the instances of a service share through their data source.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use corriere::broker::Broker;
use corriere::dead_letters::Edit;
use corriere::listener_container::{ContainerState, HoldReason};
use corriere::prelude::*;
use corriere_tests::broker_helpers::wait_for_stats;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use corriere_tests::databases::Database;
use sqlx::{AnyPool, AssertSqlSafe, Executor};

use super::support::{broker, builder};

#[derive(Default)]
struct Calls {
    running: AtomicU64,
    most_at_once: AtomicU64,
    finished: AtomicU64,
}

impl Calls {
    async fn handle(self: Arc<Self>, millis: u64) {
        self.most_at_once.fetch_max(self.running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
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
        Self { broker: broker(), url, calls: Arc::default() }
    }

    async fn start(&self, settings: &[(&'static str, &'static str)]) -> Application {
        let calls = Arc::clone(&self.calls);
        let listener =
            ListenerDef::new("work", move |millis: u64| Arc::clone(&calls).handle(millis)).queue("work");
        let listener =
            settings.iter().fold(listener.set("concurrency", "3-3"), |it, (key, value)| it.set(key, *value));
        builder(&self.broker, &self.url).add_listener(listener).start().await.unwrap()
    }

    async fn start_web_role(&self) -> Application {
        let listener = ListenerDef::new("work", async |_: u64, _: Bean<Calls>| {}).queue("work");
        builder(&self.broker, &self.url).add_listener(listener).send_only().start().await.unwrap()
    }

    async fn run(&self, app: &Application, count: u64, millis: u64) {
        for _ in 0..count {
            send(app, millis).await;
        }
        self.wait_for(count).await;
    }

    async fn wait_for(&self, count: u64) {
        wait_until("the messages are handled", || self.calls.finished.load(Ordering::SeqCst) == count).await;
    }
}

async fn send(app: &Application, millis: u64) {
    app.template().unwrap().convert_and_send_to("work", &millis).await.unwrap();
}

fn state(app: &Application) -> ContainerState {
    app.listener_registry().get("work").unwrap().status().state
}

async fn pause_reaches_all_instances_and_survives_them(service: Deployment) {
    let (web, worker) = (service.start_web_role().await, service.start(&[]).await);
    web.service().pause("work").await.unwrap();
    wait_until("the worker is paused", || state(&worker) == ContainerState::Paused).await;
    worker.stop().await;
    send(&web, 0).await;
    let successor = service.start(&[]).await;
    assert_eq!((state(&successor), state(&web)), (ContainerState::Paused, ContainerState::Stopped));
    assert!(successor.service().is_paused("work").await.unwrap());
    assert_eq!(service.calls.most_at_once.load(Ordering::SeqCst), 0);
    web.service().resume("work").await.unwrap();
    service.wait_for(1).await;
}

async fn instances_share_their_permits(service: Deployment) {
    let settings = [("shared_concurrency", "2")];
    let apps = [service.start(&settings).await, service.start(&settings).await];
    service.run(&apps[0], 24, 50).await;
    assert!(service.calls.most_at_once.load(Ordering::SeqCst) <= 2);
}

async fn instances_share_their_rate(service: Deployment) {
    let settings = [("rate_limit.messages", "10"), ("rate_limit.shared", "true")];
    let apps = [service.start(&settings).await, service.start(&settings).await];
    let start = Instant::now();
    service.run(&apps[0], 22, 0).await;
    assert!(start.elapsed() >= secs(2), "a busy machine can only make it slower");
}

async fn web_process_cancels_a_handler_and_has_its_letter_retried(service: Deployment) {
    let (web, worker) = (service.start_web_role().await, service.start(&[]).await);
    send(&web, 3_600_000).await;
    let id = or_timeout(async {
        loop {
            let instances = web.service().instances().await.unwrap();
            if let Some(running) = instances.iter().find_map(|it| it.listeners[0].running.first()) {
                break running.id.clone().unwrap();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert!(web.service().cancel("work", "ID:other").await.unwrap_err().to_string().contains("not running"));
    web.service().cancel("work", &id).await.unwrap();
    wait_for_stats(&service.broker, &queue("DLQ.work"), |stats| stats.pending == 1).await;
    let letter = web.dead_letters().list("work", None, None, 1).await.unwrap().letters.remove(0);
    assert!(letter.cause.contains("an operator cancelled"), "{letter:?}");

    // A worker that has crashed stays listed, and this one sorts first.
    let pool: AnyPool = web.bean("db").unwrap();
    let mut crashed =
        worker.service().instances().await.unwrap().into_iter().find(|it| it.is_current).unwrap();
    (crashed.id, crashed.name) = ("crashed".to_owned(), String::new());
    let table = if service.url.starts_with("postgres") {
        "corriere_queues.corriere_service"
    } else {
        "corriere_service"
    };
    let summary = serde_json::to_string(&crashed).unwrap();
    let expiry = (UNIX_EPOCH.elapsed().unwrap() + secs(2)).as_millis();
    let insert = format!("INSERT INTO {table} VALUES ('instance', 'crashed', 1, '{summary}', {expiry})");
    pool.execute(AssertSqlSafe(insert)).await.unwrap();

    let body = Message::from_text("0").body().clone();
    let retry = web.dead_letters().retry_edited("work", &letter.id, Edit::default().body(body));
    assert_eq!(or_timeout(retry.into_future()).await.unwrap().handled, 1);
}

async fn run_scenarios(create: impl Fn(&str) -> String) {
    let [pause, permits, rate, web] =
        ["db_pause", "db_permits", "db_rate", "db_web"].map(|name| Deployment::new(create(name)));
    tokio::join!(
        Box::pin(pause_reaches_all_instances_and_survives_them(pause)),
        Box::pin(instances_share_their_permits(permits)),
        Box::pin(instances_share_their_rate(rate)),
        Box::pin(web_process_cancels_a_handler_and_has_its_letter_retried(web)),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn controls_are_shared_on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    run_scenarios(|name| format!("sqlite:{}/{name}.db", directory.path().display())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and MariaDB; run `cargo xtask interop`"]
async fn controls_are_shared_on_database_servers() {
    for start in [Database::postgres, Database::mariadb] {
        let database = start();
        run_scenarios(|name| database.create(name)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn only_limited_listeners_wait_for_a_database_that_is_away() {
    let mut database = Database::postgres();
    let [free, permits, rate] =
        ["db_free", "db_permits", "db_rate"].map(|name| Deployment::new(database.create(name)));
    let apps = [
        permits.start(&[("shared_concurrency", "2")]).await,
        rate.start(&[("rate_limit.messages", "10"), ("rate_limit.shared", "true")]).await,
    ];
    let unlimited = free.start(&[]).await;
    database.stop();
    for (app, limit) in apps.iter().zip([HoldReason::SharedConcurrency, HoldReason::RateLimitReached]) {
        send(app, 0).await;
        wait_until("a worker has the message, and waits for its limit", || {
            let status = app.listener_registry().get("work").unwrap().status();
            status.busy == 1 && status.hold.is_some_and(|hold| hold.reason == limit)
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
    let limit =
        [("rate_limit.messages", "1"), ("rate_limit.per", "1h"), ("rate_limit.shared", "true"), one_attempt];
    let app = service.start(&limit).await;
    let busy = || app.listener_registry().get("work").unwrap().status().busy;
    service.run(&app, 1, 0).await;
    send(&app, 0).await;
    let hold = || app.listener_registry().get("work").unwrap().status().hold;
    wait_until("the message waits", || {
        busy() == 1 && hold().is_some_and(|it| it.reason == HoldReason::RateLimitReached)
    })
    .await;
    app.service().pause("work").await.unwrap();
    wait_until("the message is back in its queue", || busy() == 0).await;
    app.service().resume("work").await.unwrap();
    wait_until("the message waits again", || busy() == 1).await;
    assert!(app.stop().await.is_clean());
    assert_eq!(service.calls.finished.load(Ordering::SeqCst), 1);
    let _successor = service.start(&[one_attempt]).await;
    service.wait_for(2).await;
}

#[tokio::test]
async fn shared_limit_needs_a_data_source() {
    for (key, value) in [("shared_concurrency", "2"), ("rate_limit.shared", "true")] {
        let listener = ListenerDef::new("work", async || {})
            .queue("work")
            .set("rate_limit.messages", "1")
            .set(key, value);
        let error =
            Application::without_config().listeners([listener]).start().await.unwrap_err().to_string();
        assert!(error.contains("[data_sources.NAME]"), "{error}");
    }
}
