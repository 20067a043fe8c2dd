//! Tests that an operation acts on the stored message that the operator has named, and on no other.

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_core::provider::Cause;
use corriere_core::{Destination, Release};
use corriere_tests::admin_client::{AdminClient, admin_application, page_texts};
use corriere_tests::broker_helpers::wait_for_stats;
use corriere_tests::client_helpers::{next, queue};
use serde_json::{Value, json};

use crate::admin::{session, start};

const DLQ: &str = "queues/DLQ.topic.orders";
const ORDER: &str = r#"{"order_id": 7}"#;

/// Lets one message fail in the subscriptions `billing` and `shipping`. Returns its two dead
/// letters in that order.
async fn fail_in_two_subscriptions(app: &Application, client: &AdminClient) -> [Value; 2] {
    let session = session(app, "jms.clientID=shop").await;
    let orders = Destination::topic("orders").unwrap();
    let mut consumers = Vec::new();
    for name in ["billing", "shipping"] {
        let consumer = session.create_durable_consumer(&orders, name).await;
        consumers.push(consumer.unwrap());
    }
    let request = json!({ "messages": [{ "body": { "text": ORDER } }] });
    client.ok("POST topics/orders/messages", &request.to_string());

    for (consumer, count) in consumers.iter().zip(1..) {
        let cause = Cause::failure("no stock");
        let delivery = next(consumer).await;
        delivery
            .release(Release::DeadLetter { cause })
            .await
            .unwrap();
        let (broker, letters) = (app.broker().unwrap(), queue("DLQ.topic.orders"));
        wait_for_stats(broker, &letters, |stats| stats.pending == count).await;
        consumer.close().await.unwrap();
    }
    letters(client).try_into().unwrap()
}

fn letters(client: &AdminClient) -> Vec<Value> {
    let page = client.get(&format!("{DLQ}/messages"));
    page["messages"].as_array().unwrap().clone()
}

fn post(client: &AdminClient, operation: &str, request: &Value) -> (u16, Value) {
    let (status, text) = client.call(&format!("POST {DLQ}/{operation}"), &request.to_string());
    (status, serde_json::from_str(&text).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn operation_on_an_entry_spares_the_dead_letter_that_shares_its_id() {
    for (operation, target, delivered) in [
        ("purge", "subscriptions/shop/shipping", None),
        ("move", "queues/review", Some(ORDER)),
        ("retry", "subscriptions/shop/shipping", Some(ORDER)),
        ("retry-edited", "subscriptions/shop/shipping", Some("{}")),
    ] {
        let (app, client) = start("").await;
        let [billing, shipping] = fail_in_two_subscriptions(&app, &client).await;
        let entry = &shipping["entry"];
        let request = match operation {
            "move" => json!({ "to": "review", "filter": { "entries": [entry] } }),
            "retry-edited" => json!({ "entry": entry, "body": { "text": "{}" } }),
            _ => json!({ "entries": [entry] }),
        };
        let (_, result) = post(&client, operation, &request);
        assert_eq!(result["done"], 1, "{operation}: {result}");
        if operation == "retry-edited" {
            assert_eq!(result["original"], shipping["message"]);
        }

        assert_eq!(letters(&client), [billing], "{operation}");
        let texts = |path: &str| page_texts(&client.get(&format!("{path}/messages")));
        assert_eq!(texts(target), Vec::from_iter(delivered), "{operation}");
        assert!(texts("subscriptions/shop/billing").is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ambiguous_id_is_refused_with_its_candidates() {
    let (app, client) = start("").await;
    let both = fail_in_two_subscriptions(&app, &client).await;
    let id = &both[0]["message"]["id"];
    for (operation, request) in [
        ("purge", json!({ "ids": [id] })),
        ("retry", json!({ "ids": [id] })),
        ("move", json!({ "to": "review", "filter": { "ids": [id] } })),
        (
            "retry-edited",
            json!({ "id": id, "body": { "text": "{}" } }),
        ),
    ] {
        let (status, refusal) = post(&client, operation, &request);
        assert_eq!(status, 409, "{operation}: {refusal}");
        let candidates = json!([
            { "entry": both[0]["entry"], "subscription": "billing", "client_id": "shop" },
            { "entry": both[1]["entry"], "subscription": "shipping", "client_id": "shop" },
        ]);
        assert_eq!(refusal["candidates"], candidates);
        assert_eq!(letters(&client), both);
    }
    let causes = client.get(&format!("{DLQ}/causes"));
    assert_eq!(
        causes["groups"][0]["subscriptions"],
        json!(["billing", "shipping"])
    );

    // A copy destroys nothing.
    let copy = json!({ "to": "review", "copy": true, "filter": { "ids": [id] } });
    assert_eq!(post(&client, "move", &copy).1["done"], 1);
    let narrowed = json!({ "ids": [id], "selector": "dlqSubscription = 'shipping'" });
    assert_eq!(post(&client, "purge", &narrowed).1["done"], 1);
    assert_eq!(letters(&client), both[..1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn id_that_is_listed_once_for_each_of_its_messages_selects_them_all() {
    let (app, client) = start("").await;
    let both = fail_in_two_subscriptions(&app, &client).await;
    let ids = both.map(|letter| letter["message"]["id"].clone());
    assert_eq!(post(&client, "purge", &json!({ "ids": ids })).1["done"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn candidates_reveal_no_property_to_a_user_who_may_not_read() {
    let (app, client) = start(
        "users.root = { password = 'secret', groups = ['admins'] }
         users.janitor = { password = 'secret', groups = ['janitors'] }
         permissions.letters = { queue = 'DLQ.>', admin = ['janitors'] }",
    )
    .await;
    let [root, janitor] = ["root", "janitor"].map(|name| client.as_user(name, "secret"));
    let [billing, _] = fail_in_two_subscriptions(&app, &root).await;
    let request = json!({ "ids": [billing["message"]["id"]] });
    let (status, refusal) = post(&janitor, "purge", &request);
    assert_eq!(status, 409);
    assert_eq!(refusal["candidates"][0]["entry"], billing["entry"]);
    assert!(!refusal.to_string().contains("billing"), "{refusal}");
    assert_eq!(janitor.call(&format!("GET {DLQ}/export"), "").0, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_edit_leaves_the_dead_letter_as_it_was() {
    let (app, client) = start("").await;
    let [billing, _] = fail_in_two_subscriptions(&app, &client).await;
    let id = &billing["message"]["id"];
    let shipping = json!({ "selector": "dlqSubscription = 'shipping'" });
    post(&client, "purge", &shipping);

    let slip = json!({ "id": id, "body": { "text": r#"{"order_id": oops"# } });
    let oversized = json!({ "id": id, "set_properties": { "note": "x".repeat(140_000) } });
    let no_brace = json!({ "id": id, "body": { "text": r#""order_id": 7}"# } });
    for (request, reason) in [
        (slip, "not valid JSON"),
        (no_brace, "not valid JSON"),
        (oversized, "131072"),
    ] {
        let (status, refusal) = post(&client, "retry-edited", &request);
        assert_eq!(status, 400, "{refusal}");
        assert!(refusal.to_string().contains(reason), "{refusal}");
    }

    client.ok("DELETE subscriptions/shop/billing", "");
    let edit = json!({ "id": id, "body": { "text": r#"{"order_id": 8}"# } });
    let (_, result) = post(&client, "retry-edited", &edit);
    assert_eq!(result["without_destination"], 1, "{result}");
    assert_eq!(letters(&client), [billing]);
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_message_is_listed_as_it_was_sent_and_cancelled_by_its_entry() {
    let (_app, client) = start("").await;
    let message = |text| {
        let properties = json!({ "AMQ_SCHEDULED_DELAY": 3_600_000 });
        json!({ "body": { "text": text }, "properties": properties })
    };
    let request = json!({ "messages": [message("a"), message("b")] });
    let sent = client.ok("POST queues/q/messages", &request.to_string());
    let listed = &client.get("scheduled/q/messages")["messages"][1];
    assert_eq!(listed["message"]["id"], sent["ids"][1]);
    assert_eq!(listed["message"]["destination"], "queue://q");
    assert_eq!(listed["message"]["persistent"], true);

    let filter = json!({ "entries": [listed["entry"]] });
    client.ok("POST scheduled/q/purge", &filter.to_string());
    assert_eq!(page_texts(&client.get("scheduled/q/messages")), ["a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_and_connection_from_before_a_restart_name_nothing() {
    let run = async || {
        let builder = admin_application("").set("broker.name", "restarted");
        let app = builder.start().await.unwrap();
        let client = AdminClient::new(&app);
        let session = session(&app, "jms.clientID=shop").await;
        client.send("queues/work", 1);
        (app, client, session)
    };
    let (app, client, first_session) = run().await;
    let entry = client.get("queues/work/messages")["messages"][0]["entry"].clone();
    let connection = client.get("connections")[0]["id"].clone();
    drop(first_session);
    app.stop().await;

    let (_app, client, _session) = run().await;
    let close = format!("DELETE connections/{connection}");
    assert_eq!(client.call(&close, "").0, 404);
    let filter = json!({ "entries": [entry] }).to_string();
    assert_eq!(client.ok("POST queues/work/purge", &filter)["matched"], 0);
    assert_eq!(client.texts("work"), ["m0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn selection_is_exported_as_one_file_that_an_import_accepts() {
    let (_app, client) = start("").await;
    client.send("queues/work", 4);
    let page = client.get("queues/work/messages");
    let entry = page["messages"][1]["entry"].as_str().unwrap_or("none");
    let (_target_app, target) = start("").await;
    for query in ["selector=n%3E1".to_owned(), format!("entry={entry}")] {
        let (status, file) = client.call(&format!("GET queues/work/export?{query}"), "");
        assert_eq!(status, 200, "{file}");
        target.ok("POST import", &file);
    }
    assert_eq!(target.texts("work"), ["m2", "m3", "m1"]);

    client.ok("POST queues/work/purge", "{}");
    let line = format!("GET queues/work/export?entry={entry}");
    assert_eq!(client.call(&line, "").0, 404);
}
