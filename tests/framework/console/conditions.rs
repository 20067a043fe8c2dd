//! Exact conditions over HTTP, with and without a redactor.

use corriere::console::Redactor;
use corriere::core::Body;
use corriere::prelude::*;
use corriere_tests::admin_client::AdminClient;
use corriere_tests::client_helpers::wait_until;
use corriere_tests::log_capture::LogCapture;
use serde_json::{Value, json};
use tracing::Level;

use super::{encoded, payments, start};

/// Starts a stopped listener, for which `payloads` wait in the group `ada` of the tenant `shop`.
async fn waiting(redactor: Option<Redactor>, payloads: &[&str]) -> (Application, AdminClient) {
    let mut builder = payments().set("listener_containers.default.auto_start", false);
    if let Some(redactor) = redactor {
        builder = builder.bean(redactor);
    }
    let (app, client) = start(builder).await;
    for payload in payloads {
        let mut message = Message::from_text(*payload);
        message
            .set_property("JMSXGroupID", "ada")
            .unwrap()
            .set_property("tenant", "shop")
            .unwrap();
        app.template()
            .unwrap()
            .to("payments")
            .send(&message)
            .await
            .unwrap();
    }
    (app, client)
}

fn field(pointer: &str, json: &str) -> Value {
    json!({ "field": { "pointer": pointer, "json": json } })
}

fn tenant(text: &str) -> Value {
    json!({ "property": { "name": "tenant", "text": text } })
}

fn query(conditions: &Value) -> String {
    format!(
        "listener=charge&conditions={}",
        encoded(&json!(conditions.to_string()))
    )
}

fn count(client: &AdminClient, conditions: &Value) -> Value {
    client.get(&format!("messages/waiting/count?{}", query(conditions)))["count"].clone()
}

fn show_first(client: &AdminClient) -> Value {
    let id = encoded(&client.get("messages/waiting?listener=charge")["messages"][0]["id"]);
    client.get(&format!("messages/waiting/message?listener=charge&id={id}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn conditions_add_up_and_the_limit_applies_last() {
    let log = LogCapture::global(Level::INFO);
    for redactor in [None, Some(Redactor::fields(["password"]))] {
        let (_app, client) =
            waiting(redactor, &[r#"{"shop":420}"#, r#"{"shop":42}"#].repeat(3)).await;
        let conditions = json!([{ "group": "ada" }, tenant("shop"), field("/shop", "42")]);
        assert_eq!(count(&client, &conditions), 3);
        assert_eq!(
            client.get(&format!(
                "messages/waiting/count?search=420&{}",
                query(&conditions)
            ))["count"],
            0
        );

        let path = format!("messages/waiting?limit=2&{}", query(&conditions));
        let first = client.get(&path);
        let second = client.get(&format!("{path}&cursor={}", encoded(&first["next"])));
        assert_eq!(
            [first, second].map(|page| page["messages"].as_array().unwrap().len()),
            [2, 1]
        );

        let request = json!({ "listener": "charge", "conditions": conditions, "limit": 2 });
        assert_eq!(
            client.ok("POST messages/waiting/delete", &request.to_string())["succeeded"],
            2
        );
        assert_eq!(count(&client, &conditions), 1);
        assert_eq!(count(&client, &json!([])), 4);

        for invalid in [
            json!([]),
            json!([field("shop", "42")]),
            json!(vec![tenant("shop"); 17]),
        ] {
            let request = json!({ "listener": "charge", "conditions": invalid }).to_string();
            assert_eq!(
                client.call("POST messages/waiting/delete", &request).0,
                400,
                "{invalid}"
            );
        }
    }
    assert_eq!(
        log.lines_containing(&["delete up to 2", "group is `ada`", "`/shop` is `42`"])
            .len(),
        2
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn condition_on_views_spares_a_reminder_that_is_due() {
    let (app, client) = waiting(Some(Redactor::fields(["password"])), &["7"]).await;
    let delay = std::time::Duration::from_millis(50);
    app.template()
        .unwrap()
        .to("payments")
        .delay(delay)
        .convert_and_send(&7)
        .await
        .unwrap();
    let conditions = json!([field("", "7")]);
    let list = format!("messages/waiting?{}", query(&conditions));
    wait_until("the reminder is due", || {
        client.get(&list)["messages"][1].is_object()
    })
    .await;

    assert_eq!(count(&client, &conditions), 1);
    let request = json!({ "listener": "charge", "conditions": conditions }).to_string();
    assert_eq!(
        client.ok("POST messages/waiting/delete", &request)["succeeded"],
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn redactor_changes_nothing_but_the_listed_fields() {
    let template =
        r#"{"z/~": [36893488147419103233], "a": {"p\u0069n" : SECRET}, "a": "pin", "PIN":SECRET}"#;
    let first = template.replace("SECRET", r#"{"pin": ["\"}", 1]}"#);
    let second = template.replace("SECRET", "1234").replace("233", "234");
    let (_app, client) = waiting(Some(Redactor::fields(["pin"])), &[&first, &second]).await;

    let shown = show_first(&client);
    assert_eq!(
        shown["message"]["body"]["text"],
        template.replace("SECRET", r#""[redacted]""#)
    );
    let large = field("/z~1~0/0", "36893488147419103233");
    assert!(
        shown["conditions"].as_array().unwrap().contains(&large),
        "{shown}"
    );
    assert_eq!(count(&client, &json!([large])), 1);
    for masked in [
        field("/PIN", "1234"),
        field("/PIN", r#""[redacted]""#),
        json!({ "search": "[redacted]" }),
    ] {
        assert_eq!(count(&client, &json!([masked])), 0, "{masked}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn value_that_a_custom_redactor_masks_is_neither_offered_nor_matched() {
    let redactor = Redactor::new(|message| {
        *message.body_mut().unwrap() = Body::text(message.text().unwrap().replace("9876", "****"));
        message
            .set_property("JMSXGroupID", "a**")
            .unwrap()
            .set_property("tenant", "s***")
            .unwrap();
    });
    let (_app, client) = waiting(Some(redactor), &[r#"{"card":"98761234","id":1}"#; 3]).await;
    assert_eq!(
        show_first(&client)["conditions"],
        json!([field("/id", "1")])
    );

    let answers = |condition: &Value| {
        let query = query(&json!([condition]));
        ["", "/count"].map(|path| client.get(&format!("messages/waiting{path}?limit=1&{query}")))
    };
    let to_wrong_guess = answers(&tenant("wrong"));
    for guess in [
        field("/card", r#""98761234""#),
        field("/card", r#""****1234""#),
        tenant("shop"),
        tenant("s***"),
        json!({ "group": "ada" }),
        json!({ "group": "a**" }),
        json!({ "search": "ada" }),
        json!({ "search": "9876" }),
    ] {
        assert_eq!(answers(&guess), to_wrong_guess, "{guess}");
    }
}
