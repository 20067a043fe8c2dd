//! The waiting messages over HTTP, and redaction. `interop::incidents` has the actions that need PostgreSQL.

use corriere::console::Redactor;
use corriere_tests::client_helpers::wait_until;
use serde_json::{Value, json};

use super::{encoded, payments, start};

const WAITING: &str = "messages/waiting?queue=queue://payments";

fn previews(rows: &Value) -> Vec<&str> {
    rows.as_array().unwrap().iter().map(|row| row["preview"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_message_is_found_and_deleted() {
    let (app, client) = start(payments().set("listener_containers.default.auto_start", false)).await;
    app.template().unwrap().to("payments").convert_and_send_batch(&[4710, 4711, 4712]).await.unwrap();
    wait_until("they are counted", || client.get("messages")[0]["waiting"]["amount"]["count"] == 3).await;
    let found = client.get(&format!("{WAITING}&search=4711"));
    assert_eq!(previews(&found["messages"]), ["4711"]);
    assert_eq!(found["examined"], 3);

    let one = json!({ "queue": "queue://payments", "id": found["messages"][0]["id"] }).to_string();
    assert_eq!(client.call("POST messages/waiting/run-now", &one).0, 409);
    assert_eq!(client.call("POST messages/lost/delete", &one).0, 404);
    client.ok("POST messages/waiting/delete", &one);
    assert_eq!(previews(&client.get(WAITING)["messages"]), ["4710", "4712"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn redacted_field_can_be_neither_read_nor_guessed_nor_overwritten() {
    let (app, client) = start(payments().bean(Redactor::fields(["password"]))).await;
    let template = app.template().unwrap();
    let payment = json!({ "id": 4711, "users": [{ "Password": "hunter2" }] });
    template.to("payments").property("password", "hunter2").convert_and_send(&payment).await.unwrap();
    wait_until("it has failed", || client.get("dead-letters/charge/causes")["count"] == 1).await;
    client.ok("POST listeners/charge/pause", "");
    template.to("payments").convert_and_send_batch(&[&payment, &payment]).await.unwrap();

    let letter = client.get("dead-letters/charge/letters")["letters"][0]["id"].clone();
    let waiting = client.get(WAITING)["messages"][0]["id"].clone();
    for path in [
        "dead-letters/charge/letters".to_owned(),
        "dead-letters/charge/search?search=4711".to_owned(),
        format!("dead-letters/charge/letter?id={}", encoded(&letter)),
        format!("dead-letters/charge/file?id={}", encoded(&letter)),
        format!("{WAITING}&search=4711"),
        format!("messages/waiting/message?queue=queue://payments&id={}", encoded(&waiting)),
    ] {
        let shown = client.get(&path).to_string();
        assert!(shown.contains("[redacted]") && !shown.contains("hunter2"), "{path}: {shown}");
    }
    for path in ["dead-letters/charge/search?".to_owned(), format!("{WAITING}&limit=1&")] {
        assert_eq!(client.get(&format!("{path}search=hunter2")), client.get(&format!("{path}search=wrong")));
    }
    let edit = json!({ "id": letter, "body": { "text": "{}" } }).to_string();
    let (status, refusal) = client.call("POST dead-letters/charge/retry-edited", &edit);
    assert!(status == 409 && refusal.contains("redacted"), "{refusal}");
    assert_eq!(app.dead_letters().search("charge", "hunter2", None).await.unwrap().letters.len(), 1);
    assert!(app.dead_letters().search("charge", "wrong", None).await.unwrap().letters.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn avro_that_cannot_be_decoded_does_not_slip_past_a_redactor() {
    let (app, client) = start(payments().bean(Redactor::new(|_| {}))).await;
    let avro = corriere_core::Message::from_bytes(b"\0\0\0\0\x01\x0ehunter2".to_vec());
    app.template().unwrap().to("payments").send(&avro).await.unwrap();
    wait_until("it has failed", || client.get("dead-letters/charge/causes")["count"] == 1).await;
    assert_eq!(previews(&client.get("dead-letters/charge/letters")["letters"]), ["[redacted]"]);
}
