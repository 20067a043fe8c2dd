//! Tests what an operator sees when the embedded broker's store or memory is full.

use corriere::core::{Clock, Timestamp};
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::service::State;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::log_capture::LogCapture;
use tracing::Level;

use super::{payments, start};

#[tokio::test(flavor = "multi_thread")]
async fn full_store_degrades_health_and_names_its_backlog_until_that_is_deleted() {
    let log = LogCapture::global(Level::INFO);
    let directory = tempfile::tempdir().unwrap();
    let reject = async |_: String| Err::<(), _>(ListenerError::dead_letter("unreadable"));
    let fail = async |_: String| Err::<(), _>(ListenerError::retry_after(secs(3_600), "down"));
    let builder = || {
        payments()
            .add_listener(ListenerDef::new("scans", reject).queue("scans"))
            .add_listener(
                ListenerDef::new("notes", fail)
                    .queue("notes")
                    .set("concurrency", "1-1"),
            )
            .set("broker.name", "full-store")
            .set("broker.persistent", true)
            .set("broker.data_directory", directory.path().to_str().unwrap())
            .set("broker.store.store_limit", "8MiB")
            .set("broker.send_timeout", "2s")
    };
    let (app, _) = start(builder()).await;
    let template = app.template().unwrap();

    // The longest queues do not take the space.
    for queue in ["notes", "memos", "drafts"] {
        template
            .to(queue)
            .convert_and_send_batch(&["note"; 300])
            .await
            .unwrap();
    }
    let scan = "x".repeat(50_000);
    let scans = app.listener_registry().get("scans").unwrap();
    for sent in 1..200 {
        if template.convert_and_send_to("scans", &scan).await.is_err() {
            break;
        }
        wait_until("the scan is rejected", || scans.status().failed >= sent).await;
    }
    template
        .convert_and_send_to("notes", &scan)
        .await
        .unwrap_err();

    let report = app.health().readiness().await;
    assert_eq!(report.status, HealthStatus::Degraded, "{report:?}");
    let detail = report.components["broker"].detail.as_ref().unwrap();
    for part in ["store_limit", "largest backlogs: queue://DLQ.scans ("] {
        assert!(detail.contains(part), "{detail}");
    }
    let warning = [
        "producer blocked",
        "queue://notes",
        "no consumer on queue://DLQ.scans",
    ];
    assert!(!log.lines_containing(&warning).is_empty());

    // After a restart, the broker does not know the sizes of its messages.
    app.stop().await;
    let (app, client) = start(builder()).await;
    let template = app.template().unwrap();
    let health = app.health();
    for _ in 0..200 {
        if template.convert_and_send_to("notes", &scan).await.is_err() {
            break;
        }
    }
    let report = health.readiness().await;
    let detail = report.components["broker"].detail.as_ref().unwrap();
    assert!(detail.contains("queue://DLQ.scans ("), "{detail}");
    let banners = client.get("overview")["problems"].to_string();
    assert!(banners.contains("queue://DLQ.scans ("), "{banners}");

    let retries = app
        .service()
        .listener("notes")
        .unwrap()
        .messages(State::Retrying);
    assert_eq!(retries.delete().await.unwrap().succeeded, 1);
    client.ok(
        "POST messages/dead/delete",
        r#"{"listener": "scans", "all": true}"#,
    );
    or_timeout(async {
        while health.readiness().await.status != HealthStatus::Up {
            tokio::time::sleep(secs(1) / 20).await;
        }
    })
    .await;
    template.convert_and_send_to("notes", &scan).await.unwrap();
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_memory_degrades_health_and_names_its_largest_queue_until_that_is_deleted() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let builder = payments()
        .clock(clock.clone())
        .set("broker.name", "full-memory")
        .set("broker.memory_limit", "1MiB");
    let (app, client) = start(builder).await;
    let template = app.template().unwrap();
    let scan = "x".repeat(50_000);
    let send = async |queue| {
        let send = template.to(queue).timeout(secs(0));
        send.convert_and_send(&scan).await
    };

    send("notes").await.unwrap();
    for _ in 0..30 {
        _ = send("scans").await;
    }
    assert_eq!(app.health().readiness().await.status, HealthStatus::Up);
    clock.advance(secs(10));
    send("scans").await.unwrap_err();

    let report = app.health().readiness().await;
    assert_eq!(report.status, HealthStatus::Degraded, "{report:?}");
    let banners = client.get("overview")["problems"].to_string();
    for part in ["broker.memory_limit", "largest backlog: queue://scans ("] {
        assert!(banners.contains(part), "{banners}");
    }

    let scans = app.service().queue("queue://scans");
    scans.messages(State::Waiting).delete().await.unwrap();
    assert_eq!(app.health().readiness().await.status, HealthStatus::Up);
    send("scans").await.unwrap();
    app.stop().await;
}
