//! The waiting messages over HTTP, and redaction. `interop::incidents` has the actions that need
//! PostgreSQL.

use corriere::console::Redactor;
use corriere::listener::ListenerDef;
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::client_helpers::wait_until;
use corriere_tests::log_capture::LogCapture;
use serde_json::{Value, json};
use tracing::Level;

use super::{encoded, payments, start};

const WAITING: &str = "messages/waiting?queue=queue://payments";

fn previews(rows: &Value) -> Vec<&str> {
    rows.as_array()
        .unwrap()
        .iter()
        .map(|row| row["preview"].as_str().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_message_is_found_and_deleted() {
    let log = LogCapture::global(Level::INFO);
    let (app, client) =
        start(payments().set("listener_containers.default.auto_start", false)).await;
    app.template()
        .unwrap()
        .to("payments")
        .convert_and_send_batch(&[4710, 4711, 4712])
        .await
        .unwrap();
    wait_until("they are counted", || {
        client.get("messages")[0]["waiting"]["amount"]["count"] == 3
    })
    .await;
    let found = client.get(&format!("{WAITING}&search=4711"));
    assert_eq!(previews(&found["messages"]), ["4711"]);
    assert_eq!(found["examined"], 3);

    let one = json!({
        "queue": "queue://payments",
        "ids": [found["messages"][0]["id"]],
        "counted_by": { "conditions": [{ "field": { "pointer": "", "json": "4711" } }] },
    })
    .to_string();
    assert_eq!(client.call("POST messages/waiting/run-now", &one).0, 409);
    assert_eq!(client.call("POST messages/lost/delete", &one).0, 404);
    client.ok("POST messages/waiting/delete", &one);
    assert_eq!(previews(&client.get(WAITING)["messages"]), ["4710", "4712"]);

    let message_id = found["messages"][0]["message_id"].as_str().unwrap();
    assert_eq!(
        log.lines_containing(&[
            "WARN",
            "delete the waiting messages",
            "says that it counted the messages whose field `` is `4711`",
            "message ids:",
            message_id
        ])
        .len(),
        1
    );
    assert!(
        !log.lines_containing(&[
            "list 1 of the waiting messages of `queue://payments` that contain `4711`"
        ])
        .is_empty()
    );
    assert!(
        !log.lines_containing(&["WARN", "is complete: 1 succeeded"])
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn payloads_that_begin_alike_can_be_told_apart() {
    let (app, client) =
        start(payments().set("listener_containers.default.auto_start", false)).await;
    let payloads = ["ada", "bob"].map(|name| json!({ "envelope": "x".repeat(500), "name": name }));
    app.template()
        .unwrap()
        .to("payments")
        .convert_and_send_batch(&payloads)
        .await
        .unwrap();
    let page = client.get(WAITING);
    let [first, second] = previews(&page["messages"])[..] else {
        panic!("{page}")
    };
    assert!(
        first.len() < 60 && first.contains("ada") && second.contains("bob"),
        "{page}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn preview_leaves_out_whole_fields() {
    let (app, client) =
        start(payments().set("listener_containers.default.auto_start", false)).await;
    let payloads = [1, 2].map(
        |order| json!({ "customer": "shop-420", "envelope": "x".repeat(500), "order": order }),
    );
    let template = app.template().unwrap();
    template
        .to("payments")
        .convert_and_send_batch(&payloads)
        .await
        .unwrap();
    assert_eq!(
        previews(&client.get(WAITING)["messages"])[0],
        r#"{"customer":"shop-420",…"order":1}"#
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn json_is_sent_only_to_a_destination_of_a_listener() {
    let log = LogCapture::global(Level::INFO);
    let audit = ListenerDef::new("audit", async |_: Value| {}).topic("ledger");
    let (app, client) = start(payments().add_listener(audit)).await;
    let offered = json!([
        { "destination": "queue://payments", "reaches_others": false },
        { "destination": "topic://ledger", "reaches_others": true },
    ]);
    assert_eq!(client.get("send"), offered);

    for destination in ["receipts", "payments,receipts", "*", "topic://payments"] {
        let request = json!({ "destination": destination, "payload": 1 }).to_string();
        assert_eq!(client.call("POST send", &request).0, 404, "{destination}");
    }
    for name in ["corriereReplaceKey", "AMQ_SCHEDULED_REPEAT", "JMSXUserID"] {
        let request =
            json!({ "destination": "payments", "payload": 1, "properties": { name: "1" } });
        assert_eq!(
            client.call("POST send", &request.to_string()).0,
            400,
            "{name}"
        );
    }

    let payload = r#"{"id":7,"amount":0.123456789012345678}"#;
    let request = format!(
        r#"{{"destination": "payments", "payload": {payload}, "group": "ada", "properties": {{"region": "eu"}}}}"#
    );
    let id = client.ok("POST send", &request)["message_id"].clone();
    wait_until("it has failed", || {
        client.get("causes/charge")["count"] == 1
    })
    .await;
    let letter = app
        .service()
        .dead("charge")
        .list()
        .await
        .unwrap()
        .messages
        .remove(0)
        .message;
    assert_eq!(
        (letter.text(), letter.group_id()),
        (Some(payload), Some("ada"))
    );
    assert_eq!(
        letter.property::<String>("region").unwrap().as_deref(),
        Some("eu")
    );
    assert_eq!(json!(letter.headers().jms_message_id()), id);
    let entry = "`queue://payments`, in the group `ada`, with the properties `region`";
    assert!(log.lines_with(entry) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn redacted_field_can_be_neither_read_nor_guessed_nor_overwritten() {
    let (app, client) = start(payments().bean(Redactor::fields(["password"]))).await;
    let template = app.template().unwrap();
    let payment = json!({ "id": 4711, "users": [{ "Password": "hunter2" }] });
    template
        .to("payments")
        .property("password", "hunter2")
        .convert_and_send(&payment)
        .await
        .unwrap();
    wait_until("it has failed", || {
        client.get("causes/charge")["count"] == 1
    })
    .await;
    client.ok("POST listeners/charge/pause", "");
    template
        .to("payments")
        .convert_and_send_batch(&[&payment, &payment])
        .await
        .unwrap();

    let letter = client.get("messages/dead?listener=charge")["messages"][0]["id"].clone();
    let waiting = client.get(WAITING)["messages"][0]["id"].clone();
    for path in [
        "messages/dead?listener=charge".to_owned(),
        "messages/dead?listener=charge&search=4711".to_owned(),
        format!(
            "messages/dead/message?listener=charge&id={}",
            encoded(&letter)
        ),
        format!("messages/dead/file?listener=charge&id={}", encoded(&letter)),
        format!("{WAITING}&search=4711"),
        format!(
            "messages/waiting/message?queue=queue://payments&id={}",
            encoded(&waiting)
        ),
    ] {
        let shown = client.get(&path).to_string();
        assert!(
            shown.contains("[redacted]") && !shown.contains("hunter2"),
            "{path}: {shown}"
        );
    }
    for path in [
        "messages/dead?listener=charge&".to_owned(),
        format!("{WAITING}&limit=1&"),
    ] {
        assert_eq!(
            client.get(&format!("{path}search=hunter2")),
            client.get(&format!("{path}search=wrong"))
        );
    }
    for (search, count) in [("hunter2", 0), ("4711", 2)] {
        assert_eq!(
            client.get(&format!(
                "messages/waiting/count?listener=charge&search={search}"
            ))["count"],
            count
        );
    }
    let guess = r#"{"listener": "charge", "search": "hunter2"}"#;
    assert_eq!(
        client.ok("POST messages/waiting/delete", guess)["succeeded"],
        0
    );
    let edit = json!({ "listener": "charge", "id": letter, "body": { "text": "{}" } }).to_string();
    let (status, refusal) = client.call("POST messages/dead/retry-edited", &edit);
    assert!(status == 409 && refusal.contains("redacted"), "{refusal}");
    assert_eq!(
        app.service()
            .dead("charge")
            .search("hunter2")
            .list()
            .await
            .unwrap()
            .messages
            .len(),
        1
    );
    assert!(
        app.service()
            .dead("charge")
            .search("wrong")
            .list()
            .await
            .unwrap()
            .messages
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn avro_that_cannot_be_decoded_does_not_slip_past_a_redactor() {
    let (app, client) = start(payments().bean(Redactor::new(|_| {}))).await;
    let avro = corriere_core::Message::from_bytes(b"\0\0\0\0\x01\x0ehunter2".to_vec());
    app.template()
        .unwrap()
        .to("payments")
        .send(&avro)
        .await
        .unwrap();
    wait_until("it has failed", || {
        client.get("causes/charge")["count"] == 1
    })
    .await;
    assert_eq!(
        previews(&client.get("messages/dead?listener=charge")["messages"]),
        ["[redacted]"]
    );
}
