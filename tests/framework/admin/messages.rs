//! Tests sending, receiving, browsing and removing messages through the admin API.

use corriere::broker::BrokerAccess;
use corriere_core::provider::Cause;
use corriere_core::{Destination, Release};
use corriere_tests::admin_client::page_texts;
use corriere_tests::broker_helpers::wait_for_stats;
use corriere_tests::client_helpers::{next, queue};
use serde_json::json;

use crate::admin::{session, start};

#[tokio::test(flavor = "multi_thread")]
async fn sent_message_keeps_its_headers_and_property_types() {
    let (app, client) = start("").await;
    let request = r#"{"time_to_live_ms": 3600000, "messages": [
        {"priority": 7, "persistent": false, "correlation_id": "c", "properties": {"big": 9007199254740993}}]}"#;
    let response = client.ok("POST queues/a%2Fb/messages", request);
    let consumer = session(&app, "")
        .await
        .create_consumer(&queue("a/b"))
        .await
        .unwrap();
    let message = next(&consumer).await.into_message();
    let headers = message.headers();
    assert_eq!(
        response["ids"][0],
        headers.message_id.as_ref().unwrap().to_string()
    );
    assert_eq!(
        (headers.priority.level(), headers.is_persistent()),
        (7, false)
    );
    assert_eq!(headers.correlation_id.as_deref(), Some("c"));
    assert_eq!(
        headers
            .expiration
            .unwrap()
            .since(headers.timestamp)
            .as_secs(),
        3600
    );
    assert_eq!(
        message.property::<i64>("big").unwrap(),
        Some(9_007_199_254_740_993)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leased_messages_are_redelivered_if_the_lease_expires_or_is_released() {
    let (_app, client) = start("").await;
    client.send("queues/work", 3);
    let receive = |lease_ms: u64, expected_count: u32| {
        let request =
            json!({ "selector": "n > 0", "limit": 5, "timeout_ms": 60_000, "lease_ms": lease_ms });
        let response = client.ok("POST queues/work/receive", &request.to_string());
        assert_eq!(response["messages"][0]["body"]["text"], "m1");
        assert_eq!(response["messages"][1]["delivery_count"], expected_count);
        response["lease"].as_str().unwrap().to_owned()
    };
    let expired = receive(1, 1);
    let released = receive(600_000, 2);
    assert_eq!(
        client.call(&format!("POST leases/{expired}/ack"), "").0,
        404
    );

    client.ok(&format!("DELETE leases/{released}"), "");
    client.ok(&format!("POST leases/{}/ack", receive(600_000, 3)), "");
    assert_eq!(client.texts("work"), ["m0"]);
    assert_eq!(
        client.ok("POST queues/work/receive", r#"{"selector": "n > 0"}"#)["lease"],
        json!(null)
    );
    assert_eq!(client.get("connections"), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_behind_a_lease_stay_untouched() {
    let (_app, client) = start("").await;
    client.send("queues/work", 6);
    for first in ["m0", "m2", "m4"] {
        let response = client.ok("POST queues/work/receive", r#"{"limit": 2}"#);
        let messages = response["messages"].as_array().unwrap();
        assert_eq!(
            (messages.len(), &messages[0]["body"]["text"]),
            (2, &json!(first))
        );
        assert!(messages.iter().all(|it| it["delivery_count"] == 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn browse_cursor_is_unaffected_by_removals_and_new_messages() {
    let (_app, client) = start("").await;
    client.send("queues/work", 6);
    let path = "queues/work/messages?limit=2&selector=n%3E1";
    let first = client.get(path);
    assert_eq!(page_texts(&first), ["m2", "m3"]);
    assert_eq!(
        client.ok("POST queues/work/purge", r#"{"limit": 4}"#)["done"],
        4
    );
    client.send("queues/work", 6);
    let second = client.get(&format!(
        "{path}&cursor={}",
        first["next"].as_str().unwrap()
    ));
    assert_eq!(page_texts(&second), ["m4", "m5"]);
    assert!(second["next"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn move_copy_and_purge_affect_only_the_selected_messages() {
    let (_app, client) = start("").await;
    client.send("queues/work", 4);
    client.ok(
        "POST queues/work/move",
        r#"{"to": "other", "filter": {"selector": "n = 3"}}"#,
    );
    client.ok(
        "POST queues/work/move",
        r#"{"to": "other", "copy": true, "filter": {"limit": 1}}"#,
    );
    let id = &client.get("queues/work/messages")["messages"][1]["message"]["id"];
    client.ok(
        "POST queues/work/purge",
        &json!({ "ids": [id] }).to_string(),
    );
    client.ok("POST queues/work/purge", r#"{"ids": []}"#);
    assert_eq!(client.texts("work"), ["m0", "m2"]);
    assert_eq!(client.texts("other"), ["m3", "m0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_grouped_and_retried_by_cause() {
    let (app, client) = start("redelivery.maximum_redeliveries = 0").await;
    client.send("queues/work", 3);
    let consumer = session(&app, "")
        .await
        .create_consumer(&queue("work"))
        .await
        .unwrap();
    for cause in ["order 17 not found", "bad address", "order 18 not found"] {
        let release = Release::Redeliver {
            delay: None,
            cause: Cause::failure(cause),
        };
        next(&consumer).await.release(release).await.unwrap();
    }

    wait_for_stats(app.broker().unwrap(), &queue("DLQ.work"), |stats| {
        stats.pending == 3
    })
    .await;
    assert_eq!(client.get("queues/DLQ.work")["stalls"], json!([]));

    let group = &client.get("queues/DLQ.work/causes")["groups"][0];
    assert_eq!(
        (&group["count"], &group["origins"]),
        (&json!(2), &json!(["queue://work"]))
    );

    client.ok(
        "POST queues/DLQ.work/retry",
        &json!({ "cause": group["cause"] }).to_string(),
    );
    assert_eq!(client.texts("work"), ["m0", "m2"]);
    assert_eq!(client.texts("DLQ.work"), ["m1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_and_topic_are_deleted_only_when_unused() {
    let (app, client) = start("").await;
    let session = session(&app, "jms.clientID=shop").await;
    let consumer = session
        .create_durable_consumer(&Destination::topic("news").unwrap(), "all")
        .await
        .unwrap();
    assert_eq!(client.call("DELETE subscriptions/shop/all", "").0, 409);
    assert_eq!(client.call("DELETE topics/news", "").0, 409);
    consumer.close().await.unwrap();
    client.send("topics/news", 2);
    client.ok("POST subscriptions/shop/all/purge", r#"{"limit": 1}"#);
    assert_eq!(
        page_texts(&client.get("subscriptions/shop/all/messages")),
        ["m1"]
    );
    client.ok("DELETE subscriptions/shop/all", "");
    assert_eq!(client.get("subscriptions"), json!([]));
    client.ok("DELETE topics/news", "");
    assert_eq!(client.get("topics"), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn suppressed_duplicates_are_not_reported_as_dead_letters_and_their_purge_is_counted() {
    let (app, client) = start("").await;
    client.ok("POST queues/q/messages", r#"{"messages": [{}]}"#);
    let session = session(&app, "").await;
    let consumer = session.create_consumer(&queue("q")).await.unwrap();
    let cause = Cause::failure("java.lang.Throwable: Suppressing duplicate delivery on connection");
    next(&consumer)
        .await
        .release(Release::DeadLetter { cause })
        .await
        .unwrap();
    let duplicates = queue("DLQ.q.suppressed-duplicates");
    wait_for_stats(app.broker().unwrap(), &duplicates, |stats| {
        stats.pending == 1
    })
    .await;
    let (overview, metrics) = (client.get("overview"), client.call("GET /metrics", "").1);
    assert_eq!(overview["dead_letters"], 0);
    assert!(
        !metrics.contains("dead_letters{") && !metrics.contains("stalled{"),
        "{metrics}"
    );
    assert!(
        metrics.contains(r#"corriere_discarded_messages_total{reason="purged"} "#),
        "{metrics}"
    );

    client.ok("POST queues/DLQ.q.suppressed-duplicates/purge", "{}");
    // The counters are shared with the other tests of this process.
    assert!(
        client.get("overview")["discarded"]["purged"].as_u64()
            > overview["discarded"]["purged"].as_u64()
    );
}
