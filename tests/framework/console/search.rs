//! What a search for free text finds.

use corriere::prelude::*;
use corriere_tests::databases::Database;
use serde_json::{Value, json};

use super::{act_on, encoded, payments, start};

/// The texts of a search, each with the numbers of the messages that it finds.
const SEARCHES: [(&str, &[usize]); 13] = [
    ("Müller", &[0, 1]),
    ("MÜLLER", &[0, 1]),
    (r"M\u00fcller", &[0]),
    ("a/b 😀", &[0]),
    ("иванов", &[2]),
    (" Shop-42\t", &[1, 2]),
    ("shop-420", &[2]),
    ("cart-7", &[3]),
    ("eu", &[3]),
    ("payment-0815", &[3]),
    ("payment-08", &[]),
    ("%", &[]),
    ("Miller", &[]),
];

async fn free_text_is_found_however_it_is_written(builder: corriere::ApplicationBuilder) {
    let (app, client) = start(builder.set("listener_containers.default.auto_start", false)).await;
    let template = app.template().unwrap();
    let payloads = [
        r#"{"name":"M\u00fcller","note":"a\/b \ud83d\ude00"}"#,
        r#"{"name":"müller","shop":"\u0073hop-42"}"#,
        r#"{"name":"Иванов","shop":"SHOP-420"}"#,
    ];
    let mut sent = Vec::new();
    for payload in payloads {
        let message = Message::from_text(payload);
        sent.push(template.to("payments").send(&message).await.unwrap());
    }
    let keyed = template.to("payments").group("EU").correlation_id("Cart-7");
    let keyed = keyed.property("corriereMessageKey", "Payment-0815");
    sent.push(keyed.convert_and_send("{}").await.unwrap());

    let find = |query: String| {
        let page = client.get(&format!("messages/waiting?listener=charge&{query}"));
        assert_eq!(page["next"], Value::Null);
        let number = |row: &Value| {
            sent.iter()
                .position(|id| row["message_id"] == id.to_string())
        };
        let rows = page["messages"].as_array().unwrap();
        Vec::from_iter(rows.iter().map(|row| number(row).unwrap()))
    };
    for (text, expected) in SEARCHES {
        let found = find(format!("search={}", encoded(&json!(text))));
        assert_eq!(found, expected, "{text}");
    }
    for (condition, expected) in [
        (json!({ "group": "eu" }), &[][..]),
        (json!({ "search": "shop-42 " }), &[]),
        (
            json!({ "field": { "pointer": "/name", "json": "\"Müller\"" } }),
            &[0],
        ),
    ] {
        let conditions = encoded(&json!(json!([condition]).to_string()));
        assert_eq!(find(format!("conditions={conditions}")), expected);
    }

    let blank = json!({ "listener": "charge", "search": " " }).to_string();
    assert_eq!(client.call("POST messages/waiting/delete", &blank).0, 400);
    let counted = client.get("messages/waiting/count?listener=charge&search=%20M%C3%9Cller");
    let late = template.convert_and_send_to("payments", "Müller");
    late.await.unwrap();
    let request = json!({ "listener": "charge", "ids": counted["ids"] });
    let action = act_on(&client, "waiting", "delete", &request).await;
    assert_eq!(action["succeeded"], 2);
    let left = client.get("messages/waiting/count?listener=charge");
    assert_eq!(left["count"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn free_text_on_the_embedded_broker() {
    free_text_is_found_however_it_is_written(payments()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn free_text_on_postgres() {
    let url = Database::shared_postgres().create_unique();
    free_text_is_found_however_it_is_written(payments().url(url)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn search_on_postgres_reaches_the_end_of_a_long_queue() {
    let url = Database::shared_postgres().create_unique();
    let builder = payments().url(url);
    let (app, client) = start(builder.set("listener_containers.default.auto_start", false)).await;
    let payloads = (1..=2_500).map(|number| if number % 500 == 0 { "Needle" } else { "hay" });
    let (template, payloads) = (app.template().unwrap(), Vec::from_iter(payloads));
    let sent = template.to("payments").convert_and_send_batch(&payloads);
    sent.await.unwrap();

    let page = client.get("messages/waiting?listener=charge&search=needle");
    assert_eq!(page["messages"].as_array().unwrap().len(), 5);
    assert_eq!(
        json!([page["examined"], page["next"]]),
        json!([2_500, null])
    );
}
