//! Tests that health is `UP` if work can flow, and only then.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Config;
use corriere::observability::HealthStatus;
use corriere::prelude::{Application, ListenerDef, ListenerError};

use crate::server::Nats;
use crate::support::{native, or_timeout, start, wait_for_health, wait_until};

/// Starts `listener` on another team's consumer, whose stream has the numbers below `messages`.
async fn start_with_limit(
    nats: &Nats,
    listener: ListenerDef,
    max_ack_pending: i64,
    messages: u32,
) -> Application {
    let jetstream = native(nats).await;
    let stream = Config {
        name: "TEAM".to_owned(),
        subjects: vec!["jobs".to_owned()],
        ..Config::default()
    };
    let stream = jetstream.create_stream(stream).await.unwrap();
    let consumer = pull::Config {
        durable_name: Some("workers".to_owned()),
        max_ack_pending,
        ..pull::Config::default()
    };
    stream.create_consumer(consumer).await.unwrap();
    for number in 0..messages {
        jetstream
            .publish("jobs", number.to_string().into())
            .await
            .unwrap()
            .await
            .unwrap();
    }

    let listener = listener.queue("jobs").set("consumer_group", "TEAM.workers");
    start(&nats.url(), [listener.set("concurrency", "4-4")]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn postponed_messages_that_fill_a_consumer_degrade_health() {
    async fn postpone(_: u32) -> Result<(), ListenerError> {
        Err(ListenerError::postpone(
            Duration::from_secs(3_600),
            "not yet",
        ))
    }

    let nats = Nats::start(1, "");
    let app = start_with_limit(&nats, ListenerDef::new("jobs", postpone), 1_000, 1_001).await;

    let health = wait_for_health(&app, "jobs", HealthStatus::Degraded).await;
    assert!(health.contains("`max_ack_pending` of 1000"), "{health}");
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn postponed_messages_that_keep_returning_degrade_health_until_they_succeed() {
    static IS_READY: AtomicBool = AtomicBool::new(false);
    async fn poll(_: u32) -> Result<(), ListenerError> {
        if IS_READY.load(Ordering::SeqCst) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        Err(ListenerError::postpone(
            Duration::from_millis(100),
            "not yet",
        ))
    }

    let nats = Nats::start(1, "");
    let app = start_with_limit(&nats, ListenerDef::new("jobs", poll), 20, 30).await;
    let health = wait_for_health(&app, "jobs", HealthStatus::Degraded).await;
    assert!(health.contains("`max_ack_pending` of 20"), "{health}");

    IS_READY.store(true, Ordering::SeqCst);
    wait_for_health(&app, "jobs", HealthStatus::Up).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn full_consumer_that_still_acknowledges_is_healthy() {
    static FINISHED: AtomicUsize = AtomicUsize::new(0);
    async fn work(number: u32) -> Result<(), ListenerError> {
        match number {
            0 => {
                return Err(ListenerError::retry_after(
                    Duration::from_secs(3_600),
                    "down",
                ));
            }
            1 => {
                return Err(ListenerError::postpone(
                    Duration::from_secs(3_600),
                    "not yet",
                ));
            }
            // This job outlasts two checks of the consumer.
            2 => tokio::time::sleep(Duration::from_secs(7)).await,
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
        FINISHED.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    let nats = Nats::start(1, "");
    let app = start_with_limit(&nats, ListenerDef::new("jobs", work), 3, 100).await;

    wait_until(async || {
        let report = app.health().readiness().await;
        assert_ne!(report.status, HealthStatus::Degraded, "{report:?}");
        FINISHED.load(Ordering::SeqCst) > 30
    })
    .await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn process_that_has_not_sent_is_ready_while_any_address_answers() {
    let mut nats = Nats::start(1, "");
    // So many silent addresses would use up even a generous timeout, if they were tried in turn.
    let silent = [(); 12].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let mut addresses = vec![nats.url()];
    addresses.extend(
        silent
            .iter()
            .map(|socket| socket.local_addr().unwrap().to_string()),
    );
    let builder = Application::without_config()
        .url(addresses.join(","))
        .listeners([]);
    let app = builder
        .set("management.health_timeout", "20s")
        .start()
        .await
        .unwrap();

    for _ in 0..4 {
        let report = app.health().readiness().await;
        assert_eq!(report.status, HealthStatus::Up, "{report:?}");
    }

    drop(silent);
    nats.kill(0);
    assert!(app.health().readiness().await.is_down());
    or_timeout(app.stop()).await;
}
