//! Tests `Proto<T>` as a payload. `prost` treats `u32` and `String` as Protobuf's wrapper messages.

#![allow(
    clippy::unused_async,
    reason = "a listener without `async` would run on the blocking thread pool"
)]

use corriere::prelude::*;
use corriere_tests::client_helpers::or_timeout;

#[derive(Clone, PartialEq, prost::Message)]
struct Order {
    #[prost(uint32, tag = "1")]
    quantity: u32,
}

impl prost::Name for Order {
    const NAME: &'static str = "Order";
    const PACKAGE: &'static str = "shop";
}

const QUOTES: Queue<Proto<Order>, Proto<u32>> = Queue::new("quotes");

#[jms_listener(queue = QUOTES, send_to = "out")]
async fn quote_protobuf(order: Proto<Order>) -> Proto<u32> {
    Proto(order.quantity * 250)
}

fn with_type_id(mut message: Message, id: &str) -> Message {
    message.set_property("_type", id).unwrap();
    message
}

fn property(message: &Message, name: &str) -> String {
    message
        .property::<String>(name)
        .unwrap()
        .unwrap_or_default()
}

#[corriere::test]
async fn typed_destination_carries_requests_and_replies_including_empty_ones(app: TestApp) {
    let app = app.over_tcp().listeners(quote_protobuf::DEF).start().await;
    for quantity in [3, 0] {
        let order = Proto(Order { quantity });
        let price: Proto<u32> =
            or_timeout(app.template().to(QUOTES).convert_send_and_receive(&order))
                .await
                .unwrap();
        assert_eq!(price, Proto(quantity * 250));
    }
}

#[corriere::test]
async fn unreadable_message_is_dead_lettered_unchanged_and_the_listener_continues(app: TestApp) {
    let app = app.listeners(quote_protobuf::DEF).start().await;
    for (message, cause) in [
        (
            Message::from_bytes(vec![0x08, 0x80]),
            "Order.quantity: invalid varint",
        ),
        // Each of these bytes opens a group inside the previous one.
        (
            Message::from_bytes(vec![0x13; 100_000]),
            "recursion limit reached",
        ),
        (
            Message::from_text(r#"{"quantity":3}"#),
            "has a text body; expected Protobuf in a bytes body",
        ),
        (
            with_type_id(Message::from_bytes(vec![0x08, 3]), "shop.Refund"),
            "has another type id; expected `shop.Order`",
        ),
    ] {
        app.send_message(QUOTES, &message).await;
        let letter = app.take_message("DLQ.quotes").await;
        assert_eq!(letter.body(), message.body());
        let found = property(&letter, "dlqDeliveryFailureCause");
        assert!(found.contains(cause), "{found}");
    }
    app.send_message(QUOTES, &Message::from_bytes(vec![0x08, 1]))
        .await;
    assert_eq!(app.take_one::<Proto<u32>>("out").await, Proto(250));
}

#[corriere::test]
async fn empty_message_of_another_type_is_not_an_absent_payload(app: TestApp) {
    let listener = ListenerDef::new("optional", async |_: Option<Proto<Order>>| {}).queue("in");
    let app = app.listeners(listener.clone()).start().await;
    app.send("in", &Proto(0_u32)).await;
    app.settled(listener).await.dead_lettered().times(1);
}

#[derive(Serialize, Deserialize)]
struct Refund(u32);

struct MixedFormats;

#[jms_listener(queue = "events", send_to = "out")]
impl MixedFormats {
    #[jms_handler]
    async fn order(order: Proto<Order>) -> String {
        format!("order {}", order.quantity)
    }

    #[jms_handler]
    async fn count(count: Proto<u32>) -> String {
        format!("count {}", count.0)
    }

    #[jms_handler]
    async fn refund(refund: Refund) -> String {
        format!("refund {}", refund.0)
    }
}

const TYPE_IDS: &str = "
    listener_containers.default.message_converter = 'typed'
    templates.events.message_converter = 'typed'

    [message_converters.typed]
    type = 'json'
    type_id_property = 'kind'
    type_id_mappings = { 'shop.Order' = 'com.acme.Order' }
    allowed_type_ids = ['Refund', 'google.protobuf.UInt32Value']
";

#[corriere::test]
async fn one_listener_dispatches_protobuf_and_json_by_type(app: TestApp) {
    let app = app
        .config(TYPE_IDS)
        .listeners(MixedFormats::DEF)
        .start()
        .await;
    let template: JmsTemplate = app.bean("events");
    template
        .convert_and_send_to("events", &Proto(1_u32))
        .await
        .unwrap();
    template
        .convert_and_send_to("events", &Proto(Order { quantity: 2 }))
        .await
        .unwrap();
    template
        .convert_and_send_to("events", &Refund(3))
        .await
        .unwrap();
    for expected in ["count 1", "order 2", "refund 3"] {
        assert_eq!(app.take_one::<String>("out").await, expected);
    }
}

#[corriere::test]
async fn type_id_settings_of_the_converter_apply(app: TestApp) {
    let app = app.config(TYPE_IDS).start().await;
    let template: JmsTemplate = app.bean("events");
    let converter = template.message_converter();
    assert_eq!(
        property(&converter.encode(&Proto(Order::default())).unwrap(), "kind"),
        "com.acme.Order"
    );

    let unlisted = converter.encode(&Proto(String::new())).unwrap();
    let error = converter
        .decode::<Proto<String>>(&unlisted)
        .unwrap_err()
        .to_string();
    assert!(error.contains("allowed_type_ids"), "{error}");
}

#[derive(Serialize, Deserialize)]
struct Reorder {
    first: Proto<Order>,
}

#[corriere::saga(key = quantity)]
impl Reorder {
    #[start(queue = "reorders")]
    async fn placed(order: Proto<Order>, saga: &mut Saga<Self>) -> Self {
        saga.timeout_with(Self::DUE, secs(60), &Proto(1));
        Self { first: order }
    }

    #[timeout]
    async fn due(&mut self, extra: Proto<u32>, saga: &mut Saga<Self>) {
        saga.send(
            "out",
            &Proto(Order {
                quantity: self.first.quantity + extra.0,
            }),
        );
    }
}

#[corriere::test]
async fn saga_keeps_protobuf_in_its_state_and_in_a_timeout(app: TestApp) {
    let app = app.listeners(Reorder::DEFS).start().await;
    app.send("reorders", &Proto(Order { quantity: 2 })).await;
    app.idle().await.advance(secs(60));
    assert_eq!(
        app.idle()
            .await
            .take_one::<Proto<Order>>("out")
            .await
            .quantity,
        3
    );
}
