//! Tests handler signatures: header arguments, validated payloads, replies that specify a
//! destination, and typed destinations.

use corriere::core::{DeliveryMode, Destination};
use corriere::prelude::*;
use garde::Validate;

#[derive(Debug, PartialEq, Serialize, Deserialize, Validate)]
struct Order {
    #[garde(range(min = 1))]
    quantity: u32,
}

#[jms_listener(queue = "in", send_to = "out")]
async fn reads_jms_headers(
    #[header("jms_correlationId")] correlation: String,
    #[header("JMSType")] kind: Option<String>,
    #[header("JMSXDeliveryCount")] count: u32,
    #[header] size: u8,
) -> String {
    format!("{correlation} {kind:?} {count} {size}")
}

#[corriere::test]
async fn handler_arguments_are_extracted_from_headers_and_range_checked_properties(app: TestApp) {
    let app = app.listeners([reads_jms_headers::DEF]).start().await;
    for size in [255, 256] {
        let mut message = Message::from_text("");
        message.headers_mut().correlation_id = Some("A".into());
        message.set_property("size", size).unwrap();
        app.send_message("in", &message).await;
    }
    assert_eq!(
        app.settled(reads_jms_headers::DEF).await.failures(),
        ["property `size` is out of range for `u8`"]
    );
    assert_eq!(app.take_one::<String>("out").await, "A None 1 255");
}

const ORDERS: Queue<Order> = Queue::new("orders");
const QUANTITIES: Topic<u32> = Topic::new("quantities");
const OUT: &str = "out";

#[jms_listener(queue = ORDERS, send_to = QUANTITIES)]
async fn on_valid_order(order: Valid<Order>, _headers: Headers) -> anyhow::Result<Option<u32>> {
    Ok(Some(order.quantity))
}

#[jms_listener(topic = QUANTITIES, send_to = OUT)]
async fn on_quantity(quantity: u32) -> Message {
    Message::from_text(format!("{quantity} items"))
}

#[corriere::test]
async fn template_and_listeners_exchange_messages_through_typed_destination_constants(
    app: TestApp,
) {
    let app = app
        .listeners([on_valid_order::DEF, on_quantity::DEF])
        .start()
        .await;
    app.template()
        .convert_and_send_to(ORDERS, &Order { quantity: 3 })
        .await
        .unwrap();
    assert_eq!(app.take_one::<String>(OUT).await, "3 items");
}

#[corriere::test]
async fn invalid_payload_is_dead_lettered_with_its_validation_errors(app: TestApp) {
    let app = app.listeners([on_valid_order::DEF]).start().await;
    app.send("orders", &Order { quantity: 0 }).await;
    let stats = app.settled(on_valid_order::DEF).await;
    assert_eq!(
        stats.dead_lettered().times(1).failures(),
        ["invalid payload: quantity: lower than 1"]
    );
}

#[jms_listener(queue = "in", reply(priority = 2, delivery_mode = "non_persistent"))]
async fn routes(destination: String) -> Reply<u8> {
    Reply::new(1)
        .to(destination)
        .priority(8)
        .time_to_live(secs(60))
}

#[corriere::test]
async fn handler_can_override_the_destination_and_qos_of_its_reply(app: TestApp) {
    let config = "[destinations]\nin = { queue = 'in' }\nexpress = { queue = 'shop.express' }";
    let app = app.config(config).listeners([routes::DEF]).start().await;
    for destination in ["express", "unknown"] {
        let mut request = Message::from_text(destination);
        request.headers_mut().reply_to = Some(Destination::queue("ignored").unwrap());
        app.send_message("in", &request).await;
    }
    let stats = app.settled(routes::DEF).await;
    assert!(
        stats.dead_lettered().times(1).failures()[0].contains("no key `unknown`"),
        "{stats:?}"
    );
    let reply = app.take_message("queue://shop.express").await;
    let headers = reply.headers();
    assert_eq!(
        (headers.priority.level(), headers.delivery_mode),
        (8, DeliveryMode::NonPersistent)
    );
    assert_eq!(headers.expiration.unwrap().0 - headers.timestamp.0, 60_000);
}
