//! Actions on messages that share a message id.

use corriere::prelude::*;
use corriere_core::{Clock, Timestamp};
use corriere_tests::admin_client::AdminClient;
use corriere_tests::client_helpers::wait_until;
use serde_json::{Value, json};

use super::{act_on, encoded, start, start_on_server};

fn failing(id: &str) -> ListenerDef {
    let refuse = async |_: String| Err::<(), _>(ListenerError::dead_letter("invalid"));
    ListenerDef::new(id, refuse).set("dead_letter_queue", "failed")
}

/// Returns two subscribers that fail, and a stopped listener of their dead-letter queue.
fn subscribers() -> corriere::ApplicationBuilder {
    let subscriber = |id| {
        let listener = failing(id).topic("orders").set("subscription", id);
        listener.set("durable", "true").set("shared", "true")
    };
    let triage = ListenerDef::new("triage", async |_: String| {}).queue("failed");
    Application::without_config().listeners([
        subscriber("billing"),
        subscriber("shipping"),
        triage.set("auto_start", "false"),
    ])
}

/// Sends one message to `destination`, and returns the two rows that `listing` then has.
async fn rows_with_one_id(
    app: &Application,
    client: &AdminClient,
    destination: &str,
    listing: &str,
) -> [Value; 2] {
    let template = app.template().unwrap();
    let sent = template.convert_and_send_to(destination, "order");
    sent.await.unwrap();
    let rows = || client.get(listing)["messages"].clone();
    wait_until("it has failed twice", || rows()[1].is_object()).await;

    let pair = [0, 1].map(|index| rows()[index].clone());
    assert_eq!(pair[0]["message_id"], pair[1]["message_id"]);
    pair
}

async fn assert_refused(client: &AdminClient, id: &Value) {
    let request = json!({ "listener": "triage", "ids": [id] });
    let (status, text) = client.call("POST messages/waiting/delete", &request.to_string());
    let reason = if status == 202 {
        let action: Value = serde_json::from_str(&text).unwrap();
        let action = format!("actions/{}", action["id"]);
        wait_until("it ends", || client.get(&action)["is_running"] == false).await;
        client.get(&action)["error"].to_string()
    } else {
        assert_eq!(status, 409, "{text}");
        text
    };
    assert!(
        reason.contains("billing") && reason.contains("shipping"),
        "{reason}"
    );
    assert!(client.get("messages/waiting?listener=triage")["messages"][1].is_object());
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriber_deletes_only_its_own_letter() {
    let (app, client) = start(subscribers()).await;
    let listing = "messages/waiting?listener=triage";
    rows_with_one_id(&app, &client, "topic://orders", listing).await;

    let id = client.get("messages/dead?listener=shipping")["messages"][0]["id"].clone();
    let request = json!({ "listener": "shipping", "ids": [id] });
    act_on(&client, "dead", "delete", &request).await;
    let count = |listener| client.get(&format!("causes/{listener}"))["count"].clone();
    assert_eq!(["billing", "shipping"].map(count), [1, 0]);
}

/// The clock stands still, so both letters also have the same time of failure.
#[tokio::test(flavor = "multi_thread")]
async fn letters_from_two_queues_of_one_listener_are_told_apart() {
    let builder = Application::without_config().clock(Clock::manual(Timestamp(1_800_000_000_000)));
    let (app, client) = start(builder.listeners([failing("regions").queue("orders.*")])).await;
    let listing = "messages/dead?listener=regions";
    let [first, second] = rows_with_one_id(&app, &client, "orders.eu,orders.us", listing).await;

    let id = encoded(&second["id"]);
    let shown = client.get(&format!("messages/dead/message?listener=regions&id={id}"));
    assert_eq!(shown["destination"], second["destination"]);
    let request = json!({ "listener": "regions", "ids": [second["id"]] });
    act_on(&client, "dead", "delete", &request).await;
    assert_eq!(client.get(listing)["messages"], json!([first]));
}

#[tokio::test(flavor = "multi_thread")]
async fn ambiguous_message_id_is_refused_on_the_embedded_broker() {
    let (app, client) = start(subscribers()).await;
    let listing = "messages/waiting?listener=triage";
    let [first, second] = rows_with_one_id(&app, &client, "topic://orders", listing).await;
    assert_refused(&client, &second["message_id"]).await;

    let request = json!({ "listener": "triage", "ids": [second["id"]] });
    act_on(&client, "waiting", "delete", &request).await;
    assert_eq!(client.get(listing)["messages"], json!([first]));
}

#[tokio::test(flavor = "multi_thread")]
async fn ambiguous_message_id_is_refused_on_a_server() {
    let (_server, app, client) = start_on_server("shared-ids", subscribers()).await;
    let listing = "messages/waiting?listener=triage";
    let [_, second] = rows_with_one_id(&app, &client, "topic://orders", listing).await;
    assert_refused(&client, &second["id"]).await;

    // With many messages, two letters with one id are far enough apart to fall into different steps
    // of an action.
    client.ok("POST listeners/shipping/pause", "");
    let template = app.template().unwrap();
    let orders = template.to("topic://orders");
    orders
        .convert_and_send_batch(&["order"; 150])
        .await
        .unwrap();
    let count = || client.get("messages/waiting/count?listener=triage")["count"].clone();
    wait_until("billing has failed", || count().as_u64() >= Some(152)).await;
    client.ok("POST listeners/shipping/resume", "");
    wait_until("shipping has failed", || count() == 302).await;

    let request = json!({ "listener": "triage", "all": true });
    let action = act_on(&client, "waiting", "delete", &request).await;
    assert_eq!(action["succeeded"], 302);
}
