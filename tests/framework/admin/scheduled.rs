//! Tests for listing, cancelling and backing up scheduled messages.

use corriere::broker::BrokerAccess;
use corriere_tests::admin_client::page_texts;
use corriere_tests::broker_helpers::wait_for_stats;
use corriere_tests::client_helpers::queue;
use serde_json::json;

use crate::admin::start;

#[tokio::test(flavor = "multi_thread")]
async fn export_and_import_preserve_the_state_of_scheduled_messages() {
    let (app, client) = start("").await;
    let message = |text| {
        let properties =
            json!({ "name": text, "AMQ_SCHEDULED_PERIOD": 3_600_000, "AMQ_SCHEDULED_REPEAT": 1 });
        json!({ "body": { "text": text }, "properties": properties })
    };
    client.ok(
        "POST queues/q/messages",
        &json!({ "messages": [message("a"), message("b")], "time_to_live_ms": 900_000 })
            .to_string(),
    );
    wait_for_stats(app.broker().unwrap(), &queue("q"), |stats| {
        stats.pending == 2
    })
    .await;
    assert_eq!(
        client.get("scheduled"),
        json!([{ "destination": "queue://q", "messages": 2 }])
    );
    assert!(
        client
            .call("GET /metrics", "")
            .1
            .contains("corriere_broker_scheduled_messages 2\n")
    );
    assert_eq!(
        client.ok(
            "POST scheduled/q/purge",
            r#"{"selector": "name = 'a' AND scheduledDeliveries = 1"}"#
        )["done"],
        1
    );
    let page = client.get("scheduled/queue%3A%2F%2Fq/messages");
    assert_eq!(page_texts(&page), ["b"]);

    let (_restored_app, restored) = start("").await;
    restored.ok("POST import", &client.call("GET export", "").1);
    let mut restored_page = restored.get("scheduled/q/messages");
    // An entry belongs to one broker.
    restored_page["messages"][0]["entry"] = page["messages"][0]["entry"].clone();
    assert_eq!(restored_page, page);
    assert_eq!(restored.get("overview")["scheduled"], 1);
}
