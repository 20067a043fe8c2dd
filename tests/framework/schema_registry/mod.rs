//! Tests the converter for the Schema Registry.

mod buffered;
mod formats;
mod outages;
mod payloads;
mod peers;
mod references;
mod stand_in;

use std::collections::BTreeMap;

use corriere::ApplicationBuilder;
use corriere::core::Body;
use corriere::prelude::*;
use corriere_tests::admin_client::{AdminClient, with_console};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{or_timeout, wait_until};

use self::stand_in::StandIn;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/framework/schema_registry");

/// The type for `order.avsc`, without its field `channel`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: OrderId,
    customer: String,
    status: Status,
    note: Option<String>,
    total: String,
    placed_at: i64,
    token: String,
    signature: Vec<u8>,
    labels: BTreeMap<String, bool>,
    lines: Vec<Line>,
    gift: Option<Line>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct OrderId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Status {
    Open,
    Paid,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Line {
    quantity: u16,
    weight: f64,
}

/// Returns the order of `confluent.py`.
fn order() -> Order {
    Order {
        id: OrderId(5_000_000_000),
        customer: "Zoë".to_owned(),
        status: Status::Paid,
        note: None,
        total: "-1234.50".to_owned(),
        placed_at: 1_700_000_000_000,
        token: "67e55044-10b1-426f-9247-bb680e5fe0c8".to_owned(),
        signature: vec![0, 255],
        labels: BTreeMap::from([("urgent".to_owned(), true)]),
        lines: vec![Line {
            quantity: 3,
            weight: 0.25,
        }],
        gift: Some(Line {
            quantity: 1,
            weight: 2.0,
        }),
    }
}

/// Returns a configuration whose listeners and template use the registry. `keys` are added to the
/// converter's table.
fn config(url: &str, keys: &str) -> String {
    format!(
        "listener_containers.default.message_converter = 'avro'
         templates.jms_template.message_converter = 'avro'
         [message_converters.avro]
         type = 'schema_registry'
         url = '{url}'
         {keys}"
    )
}

fn builder(url: &str, keys: &str) -> ApplicationBuilder {
    application_builder(&config(url, keys))
}

fn write_orders(subject: &str) -> String {
    format!("write.Order = {{ subject = '{subject}', schema = '{DIRECTORY}/order.avsc' }}")
}

fn framed(id: i32, payload: &[u8]) -> Message {
    Message::from_bytes([&[0][..], &id.to_be_bytes(), payload].concat())
}

fn bytes_of(message: &Message) -> Vec<u8> {
    let Body::Bytes(body) = message.body() else {
        panic!("expected bytes: {message:?}")
    };
    body.as_bytes().to_vec()
}

async fn send(app: &Application, queue: &str, message: &Message) {
    or_timeout(app.template().unwrap().to(queue).send(message))
        .await
        .unwrap();
}

fn waiting_template(app: &Application) -> JmsTemplate {
    app.template()
        .unwrap()
        .with_receive_timeout(ReceiveTimeout::Indefinite)
}

async fn take(app: &Application, queue: &str) -> Message {
    or_timeout(waiting_template(app).from(queue).receive())
        .await
        .unwrap()
        .unwrap()
}

async fn take_value<T: serde::de::DeserializeOwned>(app: &Application, queue: &str) -> T {
    or_timeout(waiting_template(app).from(queue).receive_and_convert())
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test]
async fn orders_pass_through_templates_replies_and_batches_with_one_lookup_for_each_queue() {
    let registry = StandIn::start();
    let pay = ListenerDef::new("pay", async |order: Order| Order {
        status: Status::Paid,
        ..order
    });
    let copy = async |orders: Batch<Order>, template: Bean<JmsTemplate>| {
        template
            .to("copies")
            .convert_and_send_batch(&orders[..])
            .await
            .map(drop)
    };
    let listeners = [
        pay.queue("open").set("send_to", "paid"),
        ListenerDef::new("copy", copy).queue("paid"),
    ];
    let app = builder(&registry.url, &write_orders("orders-value"))
        .listeners(listeners)
        .start()
        .await
        .unwrap();
    let (template, open) = (
        app.template().unwrap(),
        Order {
            status: Status::Open,
            ..order()
        },
    );
    let at_startup = registry.state().requests;

    template
        .to("open")
        .convert_and_send_batch(&vec![open.clone(); 20])
        .await
        .unwrap();
    for _ in 0..20 {
        assert_eq!(take_value::<Order>(&app, "copies").await, order());
    }
    let reply: Order = or_timeout(template.to("open").convert_send_and_receive(&open))
        .await
        .unwrap();
    assert_eq!(reply, order());
    // The fourth queue is the temporary one for the reply.
    assert_eq!(registry.state().requests, at_startup + 4);
    assert_eq!(registry.state().schemas[0].0, "orders-value");
}

#[tokio::test]
async fn outbox_stores_the_framed_message() {
    let (registry, directory) = (StandIn::start(), tempfile::tempdir().unwrap());
    let database = format!("sqlite:{}/shop.db", directory.path().display());
    let builder = builder(&registry.url, &write_orders("orders-value"))
        .set("data_sources.shop.url", database);
    let app = builder
        .set("broker.name", "schema-registry")
        .data_directory(directory.path().join("broker"))
        .start()
        .await
        .unwrap();
    let (template, pool) = (
        app.template().unwrap(),
        app.bean_by_type::<sqlx::AnyPool>().unwrap(),
    );
    let mut transaction = pool.begin().await.unwrap();
    template
        .to("orders")
        .convert_and_send_in(&mut transaction, &order())
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(take_value::<Order>(&app, "orders").await, order());
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn console_shows_and_searches_an_avro_letter_as_json() {
    let registry = StandIn::start();
    let refuse = ListenerDef::new("refuse", async |_: Order| {
        Err::<(), _>(ListenerError::dead_letter("sold out"))
    });
    let builder =
        builder(&registry.url, &write_orders("orders-value")).listeners([refuse.queue("orders")]);
    let app = with_console(builder).start().await.unwrap();
    let client = AdminClient::console(&app);
    app.template()
        .unwrap()
        .convert_and_send_to("orders", &order())
        .await
        .unwrap();
    send(&app, "orders", &framed(1, &[0xff])).await;
    wait_until("both have failed", || {
        client.get("causes/refuse")["count"] == 2
    })
    .await;

    let found = client.get("messages/dead?listener=refuse&search=5000000000");
    assert_eq!(found["examined"], 2);
    let id = found["messages"][0]["id"].as_str().unwrap();
    let letter = client.get(&format!("messages/dead/message?listener=refuse&id={id}"));
    let shown = letter["message"]["body"]["text"].as_str().unwrap();
    assert_eq!(serde_json::from_str::<Order>(shown).unwrap(), order());
}

/// Starts a console, and a stopped listener for which `message` waits.
async fn console_with(url: &str, message: &Message) -> (Application, AdminClient) {
    let listener = ListenerDef::new("idle", async |_: Order| {}).queue("orders");
    let builder = builder(url, "")
        .listeners([listener])
        .set("listener_containers.default.auto_start", false);
    let app = with_console(builder).start().await.unwrap();
    send(&app, "orders", message).await;
    let client = AdminClient::console(&app);
    (app, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn console_says_that_a_search_without_the_registry_is_incomplete() {
    let (_app, client) = console_with("http://127.0.0.1:1", &framed(1, &[2])).await;
    for path in ["messages/waiting", "messages/waiting/count"] {
        assert_eq!(
            client.get(&format!("{path}?listener=idle&search=Paid"))["is_complete"],
            false,
            "{path}"
        );
    }
    let delete = |request| client.call("POST messages/waiting/delete", request).0;
    assert_eq!(delete(r#"{"listener": "idle", "search": "Paid"}"#), 409);
    assert_eq!(
        delete(r#"{"listener": "idle", "conditions": [{"group": "ada"}]}"#),
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn console_keeps_the_digits_of_framed_json() {
    let registry = StandIn::start();
    let id = registry.state().add(
        "orders-value",
        serde_json::json!({ "schemaType": "JSON", "schema": "{}" }),
    );
    let payload = r#"{"id":36893488147419103233}"#;
    let (_app, client) = console_with(&registry.url, &framed(id, payload.as_bytes())).await;
    assert_eq!(
        client.get("messages/waiting?listener=idle")["messages"][0]["preview"],
        payload
    );
}

#[corriere::test]
async fn test_kit_needs_no_registry_and_still_checks_what_is_sent(app: TestApp) {
    let registry = StandIn::start();
    let listener = ListenerDef::new("echo", async |order: Order| order)
        .queue("in")
        .set("send_to", "out");
    let app = app
        .config(&config(&registry.url, &write_orders("orders-value")))
        .listeners(listener)
        .start()
        .await;
    app.send("in", &order()).await;
    assert_eq!(app.take_one::<Order>("out").await, order());

    app.send(
        "in",
        &Order {
            total: "0.125".to_owned(),
            ..order()
        },
    )
    .await;
    let cause = app
        .take_message("DLQ.in")
        .await
        .property::<String>("dlqDeliveryFailureCause")
        .unwrap()
        .unwrap();
    assert!(
        cause.contains("`total` does not fit the Avro schema"),
        "{cause}"
    );
    assert_eq!(registry.state().requests, 0);
}

#[tokio::test]
async fn startup_explains_what_the_registry_or_the_table_lacks() {
    let registry = StandIn::start();
    registry.state().add(
        "json",
        serde_json::json!({ "schema": "{}", "schemaType": "JSON" }),
    );
    for (keys, expected) in [
        (
            format!("register = false\n{}", write_orders("orders-value")),
            "register the schema first",
        ),
        (
            write_orders("incompatible"),
            "incompatible with an earlier schema",
        ),
        (
            "write.Order.subject = 'missing'".to_owned(),
            "`write.Order` has no schema id for subject `missing`",
        ),
        (
            "write.Order.subject = 'json'".to_owned(),
            "only Avro can be sent",
        ),
        (
            "write.Order = { subject = 'a', schema = 'missing.avsc' }".to_owned(),
            "invalid `write.Order.schema`",
        ),
        ("pasword = 'hunter2'".to_owned(), "`password`"),
        ("password = 'hunter2'".to_owned(), "it needs a `user`"),
    ] {
        let error = builder(&registry.url, &keys)
            .start()
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(expected) && !error.contains("hunter2"),
            "{error}"
        );
    }
    let error = builder("https://shop:hunter2@registry", "")
        .start()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("invalid `url`") && !error.contains("hunter2"),
        "{error}"
    );
    assert_eq!(registry.state().schemas.len(), 1);

    // Once someone else has registered the schema, the permission to read is enough.
    builder(&registry.url, &write_orders("orders-value"))
        .start()
        .await
        .unwrap();
    for keys in [
        write_orders("orders-value"),
        "write.Order.subject = 'orders-value'".to_owned(),
    ] {
        let app = builder(&registry.url, &format!("register = false\n{keys}"))
            .start()
            .await
            .unwrap();
        app.template()
            .unwrap()
            .convert_and_send_to("orders", &order())
            .await
            .unwrap();
        assert!(bytes_of(&take(&app, "orders").await).starts_with(&[0, 0, 0, 0, 2]));
    }
    assert_eq!(registry.state().schemas.len(), 2);
}

#[tokio::test]
async fn client_logs_in_over_tls() {
    let (certificates, directory) = (
        corriere_tests::certificates::Certificates::generate(),
        tempfile::tempdir().unwrap(),
    );
    let (registry, token_file) = (
        StandIn::start_with_tls(&certificates.path("valid")),
        directory.path().join("token"),
    );
    std::fs::write(&token_file, "\u{feff}from-file\n").unwrap();
    let common = format!(
        "tls.ca = '{}'\n{}",
        certificates.path("ca"),
        write_orders("orders-value")
    );
    for (keys, login) in [
        (
            "user = 'shop'\npassword = 'hunter2'".to_owned(),
            "Basic c2hvcDpodW50ZXIy",
        ),
        ("token = 'hunter2'".to_owned(), "Bearer hunter2"),
        (
            format!("token_file = '{}'", token_file.display()),
            "Bearer from-file",
        ),
    ] {
        let keys = format!("{common}\n{keys}");
        registry.state().required_login = Some("another");
        let error = builder(&registry.url, &keys)
            .start()
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("401") && !error.contains("hunter2"),
            "{error}"
        );
        registry.state().required_login = Some(login);
        let app = builder(&registry.url, &keys).start().await.unwrap();
        app.template()
            .unwrap()
            .convert_and_send_to("orders", &order())
            .await
            .unwrap();
    }

    let app = builder(&registry.url, &write_orders("orders-value"))
        .start()
        .await
        .unwrap();
    let error = app
        .template()
        .unwrap()
        .convert_and_send_to("orders", &order())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("certificate"), "{error}");
}
