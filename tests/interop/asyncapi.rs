//! Tests the generated AsyncAPI document, and validates it with the official parser.

use std::process::Command;

use corriere::listener::{Batch, ListenerDef};
use corriere::prelude::*;
use schemars::JsonSchema;
use serde_json::{Value, json};

/// A recursive payload type: an order can contain other orders.
#[derive(Deserialize, JsonSchema)]
struct Order {
    id: u64,
    parts: Vec<Order>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Invoice {
    /// The way in which the customer pays.
    payment: Payment,
}

#[derive(Serialize, Deserialize, JsonSchema)]
enum Payment {
    Cash,
    Card { number: Option<String> },
}

#[derive(Deserialize)]
struct WithoutSchema;

#[jms_listener(queue = "orders", selector = "region = 'eu'", send_to = "invoices/new")]
async fn bill(_delivery: Delivery, _order: Order) -> anyhow::Result<Option<Reply<Invoice>>> {
    Ok(None)
}

#[jms_listener(queue = "invoices/new")]
async fn archive(_invoices: Batch<Invoice>) {}

#[jms_listener(queue = "quotes")]
async fn quote(Payload(order): Payload<Order>) -> (u64, usize) {
    (order.id, order.parts.len())
}

#[jms_listener(topic = "orders", subscription = "audit", client_id = "shop")]
async fn audit(_event: WithoutSchema) {}

fn document() -> Value {
    let raw = ListenerDef::new("raw", async |_: Message| {}).queue("raw");
    let builder = Application::without_config()
        .listeners([bill::DEF, archive::DEF, quote::DEF, audit::DEF, raw])
        .set("listeners.quote.queue", "configured.quotes")
        .set("listeners.quote.message_converter", "msgpack");
    corriere::asyncapi::document("Shop", "1.0.0", &builder.check().unwrap().listeners)
}

#[test]
fn asyncapi_document_describes_each_listeners_destination_payload_and_reply() {
    let document = document();
    let resolve = |value: &Value| {
        document
            .pointer(&value["$ref"].as_str().unwrap()[1..])
            .unwrap()
    };
    let [bill, archive, quote, audit] =
        ["bill", "archive", "quote", "audit"].map(|id| &document["operations"][id]);

    let order = resolve(&bill["messages"][0]);
    assert_eq!(order["contentType"], "application/json");
    assert_eq!(
        resolve(&order["payload"])["required"],
        json!(["id", "parts"])
    );
    assert_eq!(bill["x-selector"], "region = 'eu'");
    assert_eq!(
        resolve(&bill["reply"]["channel"])["address"],
        "invoices/new"
    );
    assert_eq!(bill["reply"]["messages"], archive["messages"]);
    assert_eq!(
        resolve(&archive["messages"][0])["payload"]["$ref"],
        "#/components/schemas/Invoice"
    );

    assert_eq!(resolve(&quote["channel"])["address"], "configured.quotes");
    assert_eq!(
        quote["reply"]["address"]["location"],
        "$message.header#/JMSReplyTo"
    );
    let pair = resolve(&quote["reply"]["messages"][0]);
    assert_eq!(pair["contentType"], "application/vnd.msgpack");
    assert!(
        pair["payload"]["items"].is_array(),
        "a tuple must use the syntax of draft 7: {pair}"
    );

    assert_eq!(resolve(&audit["channel"])["x-destination-type"], "topic");
    assert_eq!(
        (
            resolve(&audit["messages"][0]).get("payload"),
            audit.get("reply")
        ),
        (None, None)
    );
}

#[test]
#[ignore = "requires Node.js and @asyncapi/parser; run `cargo xtask interop`"]
fn official_asyncapi_parser_accepts_the_generated_document() {
    let validate = |document: &Value| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, document.to_string()).unwrap();
        let script = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/interop/node/validate-asyncapi.js"
        );
        Command::new("node")
            .arg(script)
            .arg(file.path())
            .output()
            .unwrap()
    };
    let mut document = document();
    let output = validate(&document);
    assert_eq!(
        output.stdout, b"archive audit bill quote raw\n",
        "{output:?}\n{document:#}"
    );

    document["operations"]["bill"]["action"] = json!("consume");
    assert!(
        !validate(&document).status.success(),
        "the parser must reject an invalid document"
    );
}
