//! The scheduled messages and the longest wait on the included broker.

use std::sync::atomic::{AtomicUsize, Ordering};

use corriere::prelude::*;
use corriere_core::{Clock, Timestamp};
use corriere_tests::admin_client::AdminClient;
use corriere_tests::client_helpers::wait_until;
use serde_json::{Value, json};

use super::{act_on, encoded, start, start_on_server};

const SCHEDULED: &str = "messages/scheduled?listener=remind";

fn reminders() -> corriere::ApplicationBuilder {
    let remind = ListenerDef::new("remind", async |_: String| {}).queue("reminders");
    Application::without_config().listeners([remind])
}

async fn schedule(app: &Application, text: &str) -> Value {
    let template = app.template().unwrap();
    let reminder = template.to("reminders").delay(secs(3_600));
    json!(reminder.convert_and_send(text).await.unwrap().to_string())
}

async fn scheduled_message_is_shown_as_it_was_sent(app: &Application, client: &AdminClient) {
    let id = schedule(app, "call back").await;
    let row = client.get(SCHEDULED)["messages"][0].clone();
    assert_eq!([&row["id"], &row["message_id"]], [&id, &id]);
    assert!(row["due_at"].as_u64() > row["enqueued_at"].as_u64());

    let path = "messages/scheduled/message?listener=remind";
    let message = client.get(&format!("{path}&id={}", encoded(&id)))["message"].clone();
    assert_eq!(
        json!([message["id"], message["destination"], message["persistent"]]),
        json!([id, "queue://reminders", true])
    );
    assert_eq!(message["properties"]["dlqOriginalDestination"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_message_has_its_own_headers_on_the_embedded_broker() {
    let (app, client) = start(reminders()).await;
    scheduled_message_is_shown_as_it_was_sent(&app, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_message_has_its_own_headers_on_a_server() {
    let (_server, app, client) = start_on_server("scheduled-headers", reminders()).await;
    scheduled_message_is_shown_as_it_was_sent(&app, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_messages_are_counted_and_run_now() {
    let (app, client) = start(reminders()).await;
    let first = schedule(&app, "first").await;
    for text in ["second", "third"] {
        schedule(&app, text).await;
    }
    let scheduled = || client.get("messages")[0]["scheduled"].clone();
    assert_eq!(scheduled()["amount"]["count"], 3);
    assert_eq!(scheduled()["can_run_now"], true);

    let listener = app.listener_registry().get("remind").unwrap();
    for (request, succeeded, left) in [
        (json!({ "listener": "remind", "ids": [first] }), 1, 2),
        (json!({ "listener": "remind", "all": true }), 2, 0),
    ] {
        let action = act_on(&client, "scheduled", "run-now", &request).await;
        assert_eq!(action["succeeded"], succeeded);
        wait_until("they are handled", || {
            listener.status().handled == 3 - left && scheduled()["amount"]["count"] == left
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn longest_wait_leaves_out_running_messages_and_delays() {
    static RUNNING: AtomicUsize = AtomicUsize::new(0);
    let clock = Clock::manual(Timestamp(1_800_000_000_000));
    let work = async |text: String| {
        if text == "endless" {
            RUNNING.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        }
        Err::<(), _>(ListenerError::retry_after(secs(3_600), "down"))
    };
    let work = ListenerDef::new("work", work).queue("work");
    let work = work.set("concurrency", "2-2").set("prefetch", "0");
    let builder = Application::without_config().clock(clock.clone());
    let (app, client) = start(builder.listeners([work])).await;
    let template = app.template().unwrap();
    let queue = || client.get("messages")[0].clone();
    let waits = || ["waiting", "retrying"].map(|state| queue()[state]["due_seconds"].clone());

    template.convert_and_send_to("work", "fails").await.unwrap();
    wait_until("it waits for its retry", || {
        queue()["retrying"]["amount"]["count"] == 1
    })
    .await;
    let endless = template.to("work").convert_and_send_batch(&["endless"; 2]);
    endless.await.unwrap();
    wait_until("both workers are busy", || {
        RUNNING.load(Ordering::Relaxed) == 2
    })
    .await;
    clock.advance(secs(600));
    assert_eq!(waits(), [Value::Null, Value::Null]);

    template.convert_and_send_to("work", "waits").await.unwrap();
    clock.advance(secs(3_030));
    wait_until("both have waited", || waits() == [3_030, 30]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flow_counts_the_messages_that_have_no_listener() {
    let (app, client) = start(reminders()).await;
    let template = app.template().unwrap();
    let sent = template.to("exports").convert_and_send_batch(&["row"; 44]);
    sent.await.unwrap();
    wait_until("they are counted", || {
        client.get("flow")["unconsumed"]["count"] == 44
    })
    .await;
}
