//! Two web processes behind a load balancer, beside a worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::prelude::*;
use corriere_tests::client_helpers::wait_until;
use corriere_tests::http_client;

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
