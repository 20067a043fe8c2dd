//! How the converter finds a schema: through references, and in the registry's contexts.

use corriere::prelude::*;
use serde_json::{Value, json};

use super::formats::record;
use super::stand_in::StandIn;
use super::{builder, framed, send, take_value};

/// Registers `schema`, and returns its id. A reference is the name of a type, a subject and an id.
fn add(registry: &StandIn, subject: &str, schema: &Value, references: &[(&str, &str, i32)]) -> i32 {
    let references = Vec::from_iter(references.iter().map(
        |(name, subject, version)| json!({ "name": name, "subject": subject, "version": version }),
    ));
    let registration =
        json!({ "subject": subject, "schema": schema.to_string(), "references": references });
    registry.state().add(subject, registration)
}

#[tokio::test]
async fn first_reference_of_a_name_decides_its_version() {
    let registry = StandIn::start();
    let old = registry.add("money", &record("Money", &[("cents", json!("int"))]));
    let fields = [("cents", json!("int")), ("is_net", json!("boolean"))];
    let new = registry.add("money", &record("Money", &fields));
    let line = record("Line", &[("price", json!("Money"))]);
    let line = add(&registry, "line", &line, &[("Money", "money", old)]);
    let fields = [("line", json!("Line")), ("total", json!("Money"))];
    let references = [("Line", "line", line), ("Money", "money", new)];
    let id = add(&registry, "orders", &record("Order", &fields), &references);
    let app = builder(&registry.url, "").start().await.unwrap();

    send(&app, "orders", &framed(id, &[2, 4])).await;
    assert_eq!(
        take_value::<Value>(&app, "orders").await,
        json!({ "line": { "price": { "cents": 1 } }, "total": { "cents": 2 } })
    );
}

#[tokio::test]
async fn reference_uses_a_type_that_is_nested_in_an_earlier_reference() {
    let registry = StandIn::start();
    let country = json!({ "type": "enum", "name": "Country", "symbols": ["IT", "FR"] });
    let address = registry.add("address", &record("Address", &[("country", country)]));
    let tax = record("Tax", &[("country", json!("Country"))]);
    let tax = add(&registry, "tax", &tax, &[("Address", "address", address)]);
    let order = record("Order", &[("tax", json!("Tax"))]);
    let app = builder(&registry.url, "").start().await.unwrap();

    // Each id is parsed anew, so a parser that takes the references in random order fails.
    for _ in 0..20 {
        let id = add(&registry, "orders", &order, &[("Tax", "tax", tax)]);
        send(&app, "orders", &framed(id, &[2])).await;
        assert_eq!(
            take_value::<Value>(&app, "orders").await,
            json!({ "tax": { "country": "FR" } })
        );
    }
}

#[tokio::test]
async fn queue_selects_the_context_of_a_schema_and_of_its_references() {
    let registry = StandIn::start();
    let id = registry.add("notes-value", &json!("string"));
    let money = registry.add(":.eu:money", &record("Money", &[("cents", json!("int"))]));
    let order = record("Order", &[("total", json!("Money"))]);
    add(
        &registry,
        ":.eu:orders-value",
        &order,
        &[("Money", "money", money)],
    );
    // Each context counts its own ids.
    registry.state().schemas[2].1["id"] = id.into();
    let refuse = ListenerDef::new("refuse", async |_: Value| {
        Err::<(), _>(ListenerError::dead_letter("sold out"))
    });
    let app = builder(&registry.url, "").start().await.unwrap();

    let total = json!({ "total": { "cents": 0 } });
    for (queue, expected) in [
        ("notes", &json!("")),
        ("orders", &total),
        ("other", &json!("")),
    ] {
        send(&app, queue, &framed(id, &[0])).await;
        assert_eq!(take_value::<Value>(&app, queue).await, *expected, "{queue}");
    }

    let builder = builder(&registry.url, "").listeners([refuse.queue("orders")]);
    let app = builder.start().await.unwrap();
    send(&app, "orders", &framed(id, &[0])).await;
    assert_eq!(take_value::<Value>(&app, "DLQ.orders").await, total);
}

#[tokio::test]
async fn schema_is_found_although_the_registry_refuses_the_subject_of_the_queue() {
    for answer in [(404, 40_403), (403, 40_301)] {
        let registry = StandIn::start();
        let id = registry.add("shop.Count", &json!("int"));
        registry.state().answer_to_subject = Some(answer);
        let app = builder(&registry.url, "").start().await.unwrap();

        send(&app, "counts", &framed(id, &[14])).await;
        assert_eq!(take_value::<u8>(&app, "counts").await, 7);
    }
}
