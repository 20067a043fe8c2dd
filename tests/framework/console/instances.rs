//! Two web processes behind a load balancer, beside a worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::prelude::*;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::http_client;
use corriere_tests::log_capture::LogCapture;
use tokio::sync::Notify;
use tracing::Level;

use super::start;

#[tokio::test(flavor = "multi_thread")]
async fn any_instance_shows_the_workers_latency_and_stops_an_action() {
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite:{}/shop.db", directory.path().display());
    let broker = Application::without_config()
        .listeners([])
        .set("broker.name", "balanced")
        .start()
        .await
        .unwrap();
    let is_repaired = Arc::new(AtomicBool::new(false));
    let shop = || {
        let is_repaired = Arc::clone(&is_repaired);
        let slow = ListenerDef::new("slow", move |_: u32| {
            let is_repaired = is_repaired.load(Ordering::SeqCst);
            async move {
                if !is_repaired {
                    return Err(ListenerError::dead_letter("broken"));
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
                Ok(())
            }
        });
        let builder = Application::without_config().listeners([slow.queue("slow")]);
        builder
            .set("connection_factories.default.url", "vm://balanced")
            .set("data_sources.db.url", database.as_str())
    };
    let worker = shop().start().await.unwrap();
    let (web, first) = start(shop().send_only()).await;
    let (other_web, second) = start(shop().send_only()).await;
    web.template()
        .unwrap()
        .to("slow")
        .convert_and_send_batch(&Vec::from_iter(0..200_u32))
        .await
        .unwrap();
    wait_until("all have failed", || {
        first.get("causes/slow")["count"] == 200
    })
    .await;

    is_repaired.store(true, Ordering::SeqCst);
    let id = first.ok(
        "POST messages/dead/retry",
        r#"{"listener": "slow", "all": true}"#,
    )["id"]
        .clone();
    let is_slow = || {
        second.get("listeners/slow")["p50_ms"]
            .as_f64()
            .is_some_and(|millis| millis >= 500.0)
    };
    wait_until("the second process has the worker's latency", is_slow).await;
    second.ok(&format!("POST actions/{id}/stop"), "");
    wait_until("it has stopped", || {
        second.get(&format!("actions/{id}"))["is_running"] == false
    })
    .await;
    assert!(first.get("causes/slow")["count"].as_u64().unwrap() > 0);

    // The web role has its own Prometheus job, and `NoInstanceReceives` must stay silent in it.
    let metrics = http_client::get(
        web.management_url().unwrap().trim_start_matches("http://"),
        "/metrics",
    )
    .1;
    assert!(
        metrics.contains(r#"corriere_listener_instances{listener="slow"} 1"#),
        "{metrics}"
    );
    for app in [web, other_web, worker, broker] {
        app.stop().await;
    }
}

#[derive(Default)]
struct Repair {
    is_done: AtomicBool,
    has_started: Notify,
    may_end: Notify,
}

async fn wait_if_repaired(repair: Bean<Repair>) -> Result<(), ListenerError> {
    if !repair.is_done.load(Ordering::SeqCst) {
        return Err(ListenerError::dead_letter("broken"));
    }

    repair.has_started.notify_one();
    repair.may_end.notified().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_counts_the_last_letter_of_a_retry_that_fails_in_another_instance() {
    let log = LogCapture::global(Level::INFO);
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite:{}/shop.db", directory.path().display());
    let shop = || {
        let listener = ListenerDef::new("audited", wait_if_repaired).queue("audited");
        Application::without_config()
            .listeners([listener.set("concurrency", "1")])
            .bean(Repair::default())
            .set("connection_factories.default.url", "vm://audited")
            .set("data_sources.db.url", database.as_str())
    };
    let broker = Application::without_config()
        .listeners([])
        .set("broker.name", "audited")
        .start()
        .await
        .unwrap();
    let worker = shop().start().await.unwrap();
    let (web, console) = start(shop().send_only()).await;

    web.template()
        .unwrap()
        .to("audited")
        .convert_and_send_batch(&[1, 2])
        .await
        .unwrap();
    wait_until("both have failed", || {
        console.get("causes/audited")["count"] == 2
    })
    .await;
    wait_until("the web process knows the worker", || {
        console.get("listeners/audited")["state"] == "running"
    })
    .await;

    let repair: Bean<Repair> = worker.bean_by_type().unwrap();
    repair.is_done.store(true, Ordering::SeqCst);
    let action = console.ok(
        "POST messages/dead/retry",
        r#"{"listener": "audited", "all": true}"#,
    );
    or_timeout(repair.has_started.notified()).await;

    // The retry gets time to notice the pause. It then fails as soon as its handler returns, so no
    // periodic report of its progress includes that letter.
    let listener = worker.service().listener("audited").unwrap();
    or_timeout(listener.pause()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    repair.may_end.notify_one();

    let failure = format!("action {} has failed", action["id"]);
    wait_until("the failure is audited", || log.lines_with(&failure) > 0).await;
    let line = log.lines_containing(&[&failure]).remove(0);
    assert!(line.contains(": 1 succeeded, 0 failed again"), "{line}");

    for app in [web, worker, broker] {
        app.stop().await;
    }
}
