//! The dead letters over HTTP.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere::console::Redactor;
use corriere::prelude::*;
use corriere_tests::admin_client::AdminClient;
use corriere_tests::client_helpers::{queue, wait_until};
use corriere_tests::databases::Database;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::{Outage, act_on, charge, encoded, payments, start, start_on_server};

const REFUSED: &str = "the gateway refused payment #";
const NO_CARD: &str = "payment # has no card";

/// Starts `charge` with 30 letters whose cause is the gateway, and 3 without a card.
async fn start_with_letters() -> (Application, AdminClient) {
    let (app, client) = start(payments()).await;
    let template = app.template().unwrap();
    for id in 0..33 {
        let payment = json!({ "id": id, "card": (id < 30).then_some("visa") });
        template
            .to("payments")
            .property("region", "eu")
            .convert_and_send(&payment)
            .await
            .unwrap();
    }
    wait_until("all have failed", || {
        client.get("causes/charge")["count"] == 33
    })
    .await;
    (app, client)
}

/// Runs an action on the letters of `charge` to its end, and returns its summary.
async fn act(client: &AdminClient, operation: &str, body: &Value) -> Value {
    let mut body = body.clone();
    body["listener"] = json!("charge");
    act_on(client, "dead", operation, &body).await
}

fn groups(summary: &Value) -> Value {
    summary["groups"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| json!([it["cause"], it["count"]]))
        .collect()
}

fn first_letter(client: &AdminClient, cause: &str) -> Value {
    client.get(&format!(
        "messages/dead?listener=charge&cause={}",
        encoded(&json!(cause))
    ))["messages"][0]
        .clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn letters_are_grouped_paged_retried_edited_and_deleted() {
    let (app, client) = start_with_letters().await;
    wait_until("the pages have the count", || {
        client.get("overview")["dead_letters"]["count"] == 33
    })
    .await;
    assert_eq!(
        groups(&client.get("causes")[0]),
        json!([[REFUSED, 30], [NO_CARD, 3]])
    );
    let page = client.get("messages/dead?listener=charge");
    let rest = client.get(&format!(
        "messages/dead?listener=charge&cursor={}",
        encoded(&page["next"])
    ));
    assert_eq!(
        [&page, &rest].map(|it| it["messages"].as_array().unwrap().len()),
        [25, 8]
    );

    app.bean_by_type::<Bean<Outage>>()
        .unwrap()
        .0
        .store(false, Ordering::SeqCst);
    let action = act(&client, "retry", &json!({ "cause": REFUSED, "limit": 10 })).await;
    assert_eq!(
        json!([action["is_complete"], action["total"], action["succeeded"]]),
        json!([true, 10, 10])
    );
    assert_eq!(
        act(&client, "retry", &json!({ "cause": REFUSED })).await["succeeded"],
        20
    );

    let id = first_letter(&client, NO_CARD)["id"].clone();
    assert_eq!(
        act(&client, "retry", &json!({ "ids": [id] })).await["failed"],
        1
    );
    let id = first_letter(&client, NO_CARD)["id"].clone();
    let edit = json!({ "id": id, "body": { "text": r#"{"id": 31, "card": "amex"}"# } });
    assert_eq!(act(&client, "retry-edited", &edit).await["succeeded"], 1);
    let receipts = || {
        app.broker()
            .unwrap()
            .counts(&queue("receipts"))
            .unwrap_or_default()
            .pending
    };
    wait_until("each has one receipt", || receipts() == 31).await;

    wait_until("two are left", || client.get("causes/charge")["count"] == 2).await;
    assert_eq!(
        act(&client, "delete", &json!({ "all": true })).await["succeeded"],
        2
    );
    wait_until("none is left", || {
        client.get("overview")["dead_letters"]["count"] == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unclear_request_changes_nothing_and_says_why() {
    let (_app, client) = start_with_letters().await;
    for (line, body, expected, reason) in [
        (
            "POST messages/dead/delete",
            r#"{"listener": "charge"}"#,
            400,
            "either `\"all\": true`",
        ),
        (
            "POST messages/dead/delete",
            r#"{"all": true, "cause": "x"}"#,
            400,
            "either `\"all\": true`",
        ),
        (
            "POST messages/dead/delete",
            r#"{"all": true}"#,
            400,
            "either `listener` or `queue`",
        ),
        (
            "POST messages/dead/delete",
            r#"{"listener": "charge", "search": ""}"#,
            400,
            "a search must have",
        ),
        (
            "POST messages/dead/delete",
            r#"{"all": true, "limt": 1}"#,
            422,
            "unknown field `limt`",
        ),
        (
            "POST messages/dead/delete?limit=1",
            r#"{"all": true}"#,
            400,
            "JSON body",
        ),
        ("POST messages/dead/delete", "", 400, "ends too early"),
        (
            "POST messages/dead/retry-edited",
            r#"{"listener": "charge", "id": "x", "body": {"bytes": "!"}}"#,
            400,
            "Base64",
        ),
        (
            "GET messages/dead/message?listener=charge&id=none",
            "",
            404,
            "none",
        ),
        (
            "GET messages/dead?listener=charge&cursor=%00",
            "",
            400,
            "cursor",
        ),
        (
            "GET messages/dead?listener=charge&limit=many",
            "",
            400,
            "`limit` must be a whole number",
        ),
        ("GET causes/other", "", 404, "other"),
        ("GET actions/99", "", 404, "99"),
        ("GET nothing", "", 404, "no such path"),
    ] {
        let (status, text) = client.call(line, body);
        let error: Value = serde_json::from_str(&text).unwrap();
        assert!(
            status == expected && error["error"].as_str().unwrap().contains(reason),
            "{line}: {status} {text}"
        );
    }
    assert_eq!(client.get("causes/charge")["count"], 33);
}

#[tokio::test(flavor = "multi_thread")]
async fn long_retry_outlasts_its_request_shows_progress_and_can_be_stopped() {
    let (is_repaired, permits) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(Semaphore::new(2)),
    );
    let (repaired, gate) = (Arc::clone(&is_repaired), Arc::clone(&permits));
    let slow = ListenerDef::new("slow", move |_: u32| {
        let (repaired, gate) = (Arc::clone(&repaired), Arc::clone(&gate));
        async move {
            if !repaired.load(Ordering::SeqCst) {
                return Err(ListenerError::dead_letter("broken"));
            }
            gate.acquire().await.unwrap().forget();
            Ok(())
        }
    });
    let (app, client) = start(Application::without_config().listeners([slow.queue("slow")])).await;
    app.template()
        .unwrap()
        .to("slow")
        .convert_and_send_batch(&Vec::from_iter(0..200_u32))
        .await
        .unwrap();
    wait_until("all have failed", || {
        client.get("causes")[0]["count"] == 200
    })
    .await;

    is_repaired.store(true, Ordering::SeqCst);
    assert_eq!(
        client
            .call(
                "POST messages/dead/retry",
                r#"{"listener": "slow", "all": true, "limit": 200}"#
            )
            .0,
        202
    );
    wait_until("two are handled", || {
        client.get("overview")["actions"][0]["succeeded"] == 2
    })
    .await;
    let action = format!("actions/{}", client.get("overview")["actions"][0]["id"]);
    assert_eq!(client.get(&action)["total"], 200);
    let status = || app.listener_registry().get("slow").unwrap().status();
    wait_until("the third handler runs", || status().busy == 1).await;
    assert_eq!(client.call(&format!("POST {action}/stop"), "").0, 202);
    permits.add_permits(200);
    wait_until("the action stops", || {
        client.get(&action)["is_running"] == false
    })
    .await;
    assert_eq!(client.get(&action)["is_stopped"], true);
    let handled = client.get(&action)["succeeded"].as_u64().unwrap();
    assert!((3..200).contains(&handled), "{handled}");
    assert_eq!(client.get("causes/slow")["count"], 200 - handled);
    wait_until("the listener has counted as many", || {
        status().handled == handled
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn downloaded_letter_fails_again_in_a_test_until_the_handler_is_repaired() {
    let (_app, client) = start_with_letters().await;
    let id = encoded(&first_letter(&client, REFUSED)["id"]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &file,
        client
            .call(
                &format!("GET messages/dead/file?listener=charge&id={id}"),
                "",
            )
            .1,
    )
    .unwrap();

    let test = TestApp::new()
        .listeners([charge::DEF])
        .bean(Outage(AtomicBool::new(true)))
        .start()
        .await;
    test.replay(&file).await;
    let letter = test.take_message("DLQ.payments").await;
    assert_eq!(
        letter.property::<String>("region").unwrap().as_deref(),
        Some("eu")
    );
    test.bean_by_type::<Bean<Outage>>()
        .0
        .store(false, Ordering::SeqCst);
    test.replay(&file).await;
    assert_eq!(
        test.take_one::<Value>("receipts").await,
        json!({ "id": 0, "card": "visa" })
    );
}

/// Makes a dead letter of `charge` for each of `payments`.
async fn fail(app: &Application, client: &AdminClient, payments: &[Value]) {
    let count = || client.get("causes/charge")["count"].as_u64().unwrap();
    let expected = count() + payments.len() as u64;
    let template = app.template().unwrap();
    let sent = template.to("payments").convert_and_send_batch(payments);
    sent.await.unwrap();
    wait_until("they have failed", || count() == expected).await;
}

async fn failed_edits_leave_the_letter_as_it_was(app: &Application, client: &AdminClient) {
    fail(app, client, &[json!({ "id": 1 })]).await;
    let id = first_letter(client, NO_CARD)["id"].clone();
    let path = format!("messages/dead/message?listener=charge&id={}", encoded(&id));
    let original = client.get(&path);

    // By default, a broker gives up on a message after seven deliveries.
    for attempt in 0..8 {
        let edit = json!({
            "id": id,
            "body": { "text": r#"{"id": 2, "card": "visa"}"# },
            "set_properties": { "attempt": attempt },
        });
        assert_eq!(act(client, "retry-edited", &edit).await["failed"], 1);
        let letter = client.get(&path);
        for part in ["last_error", "failed_at", "attempts"] {
            assert_eq!(letter[part], original[part]);
        }
        for part in ["id", "body", "properties"] {
            assert_eq!(letter["message"][part], original["message"][part]);
        }
    }
    assert_eq!(client.get("causes/charge")["count"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_edit_keeps_the_original_on_the_embedded_broker() {
    let (app, client) = start(payments()).await;
    failed_edits_leave_the_letter_as_it_was(&app, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_edit_keeps_the_original_on_a_server() {
    let (_server, app, client) = start_on_server("failed-edit", payments()).await;
    failed_edits_leave_the_letter_as_it_was(&app, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn failed_edit_keeps_the_original_on_postgres() {
    let url = Database::shared_postgres().create_unique();
    let (app, client) = start(payments().url(url)).await;
    failed_edits_leave_the_letter_as_it_was(&app, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_json_and_oversized_properties_are_bad_requests() {
    let (app, client) = start(payments()).await;
    fail(&app, &client, &[json!({ "id": 1 })]).await;
    let id = first_letter(&client, NO_CARD)["id"].clone();
    let large = json!({ "note": "x".repeat(140_000) });

    for (path, request, reason) in [
        (
            "messages/dead/retry-edited",
            json!({ "listener": "charge", "id": id, "body": { "text": r#"{"id": oops"# } }),
            "not valid JSON",
        ),
        (
            "messages/dead/retry-edited",
            json!({ "listener": "charge", "id": id, "set_properties": large }),
            "131072",
        ),
        (
            "send",
            json!({ "destination": "payments", "payload": 1, "properties": large }),
            "131072",
        ),
    ] {
        let (status, text) = client.call(&format!("POST {path}"), &request.to_string());
        assert!(
            status == 400 && text.contains(reason),
            "{path}: {status} {text}"
        );
    }
    assert_eq!(first_letter(&client, NO_CARD)["id"], id);
}

/// The description of the failure makes the first letter larger than the broker lets a client send.
async fn retry_passes_an_oversized_letter(app: &Application, client: &AdminClient) {
    let template = app.template().unwrap();
    let large = template
        .to("payments")
        .property("note", "x".repeat(130_600));
    large.convert_and_send(&json!({ "id": 0 })).await.unwrap();
    wait_until("it has failed", || {
        client.get("causes/charge")["count"] == 1
    })
    .await;
    let repairable = Vec::from_iter((1..=60).map(|id| json!({ "id": id, "card": "visa" })));
    fail(app, client, &repairable).await;

    let outage = app.bean_by_type::<Bean<Outage>>().unwrap();
    outage.0.store(false, Ordering::SeqCst);
    let action = act(client, "retry", &json!({ "all": true })).await;
    assert_eq!(
        json!([action["succeeded"], action["failed"], action["error"]]),
        json!([60, 1, null])
    );
    assert_eq!(groups(&client.get("causes/charge")), json!([[NO_CARD, 1]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_letter_does_not_stop_a_retry_on_the_embedded_broker() {
    let (app, client) = start(payments()).await;
    retry_passes_an_oversized_letter(&app, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_letter_does_not_stop_a_retry_on_a_server() {
    let (_server, app, client) = start_on_server("oversized-letter", payments()).await;
    retry_passes_an_oversized_letter(&app, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn selection_is_downloaded_as_one_redacted_file_that_a_test_replays() {
    let builder = payments().set("management.console_read_only", true);
    let (app, client) = start(builder.bean(Redactor::fields(["pin"]))).await;
    let refused = (0..1_100).map(|id| json!({ "id": id, "card": "visa", "pin": "hunter2" }));
    let letters = Vec::from_iter(refused.chain([json!({ "id": 1_100 })]));
    fail(&app, &client, &letters).await;

    let path = "messages/dead/files?listener=charge";
    let all = client.get(&format!("{path}&cause={}", encoded(&json!(REFUSED))));
    assert_eq!(all["letters"].as_array().unwrap().len(), 1_100);
    assert_eq!(all["is_complete"], true);
    assert!(!all.to_string().contains("hunter2"));
    let guessed = client.get(&format!("{path}&search=hunter2"));
    assert_eq!(guessed["letters"], json!([]));

    let file = tempfile::NamedTempFile::new().unwrap();
    let two = client.get(&format!("{path}&search=visa&limit=2"));
    std::fs::write(&file, two.to_string()).unwrap();
    let test = TestApp::new().listeners([charge::DEF]);
    let test = test.bean(Outage(AtomicBool::new(false))).start().await;
    test.replay(&file).await;
    test.idle().await;
    let receipts = test.broker().counts(&queue("receipts")).unwrap();
    assert_eq!(receipts.pending, 2);
}
