//! Tests request/reply with Spring and Jackson. Spring calls a transacted Rust listener, which in
//! turn calls a Spring listener, so requests and replies with type ids travel in both directions.

use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::java::ActiveMq;

use crate::java::run;
use crate::test_broker::TestBroker;

const CONFIG: &str = r#"
    [message_converters.jackson]
    type = "json"
    type_id_property = "payloadType"
    type_id_mappings = { Order = "order", Invoice = "JacksonApp$Invoice" }
    allowed_type_ids = []

    [listener_containers.default]
    message_converter = "jackson"

    [templates.spring]
    message_converter = "jackson"
"#;

const SPRING_ORDERS: Queue<Order, Invoice> = Queue::new("spring.orders");

#[derive(Serialize, Deserialize)]
struct Order {
    item: String,
    quantity: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Invoice {
    total_cents: u32,
}

#[jms_listener(queue = "rust.orders", ack = "transacted")]
async fn add_shipping(order: Order, template: Bean<JmsTemplate>) -> Invoice {
    let invoice = template
        .to(SPRING_ORDERS)
        .convert_send_and_receive(&order)
        .await
        .unwrap();
    Invoice {
        total_cents: invoice.total_cents + 99,
    }
}

async fn exchange_requests(url: &str) {
    for reply_queue in ["", "reply_destination = \"replies\""] {
        let text = format!("{CONFIG}{reply_queue}\n[connection_factories.main]\nurl = \"{url}\"");
        let app = application_builder(&text)
            .listeners([add_shipping::DEF])
            .start()
            .await
            .unwrap();
        assert_eq!(
            run("JacksonApp", &[url]).await.expect_success(),
            "total 849\n",
            "{reply_queue}"
        );
        app.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn spring_and_rust_exchange_json_requests_through_a_corriere_broker() {
    let broker = TestBroker::start("jackson", "").await;
    exchange_requests(broker.url()).await;
    assert_eq!(broker.stats("replies").enqueued, 1);
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn spring_and_rust_applications_exchange_requests_through_activemq() {
    let broker = ActiveMq::start();
    exchange_requests(broker.url()).await;
}
