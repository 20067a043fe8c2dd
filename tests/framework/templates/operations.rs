//! Tests of typed destinations, browsing, producer callbacks and configured templates.

use corriere::prelude::*;
use corriere_core::{Destination, Priority, SendOptions};
use corriere_templates::{MessageConverter, XmlConverter};
use corriere_tests::application_helpers::start_application;
use corriere_tests::client_helpers::text;

use crate::templates::support::*;

#[tokio::test]
async fn typed_queue_is_rejected_if_its_name_refers_to_a_topic() {
    const NUMBERS: Queue<u8> = Queue::new("numbers");
    let fixture = Fixture::start();
    let template = fixture.template();
    template
        .convert_and_send_to(Topic::<u8>::new("numbers"), &1)
        .await
        .unwrap();
    template.convert_and_send_to(NUMBERS, &2).await.unwrap();
    assert_eq!(
        template.receive_and_convert_from(NUMBERS).await.unwrap(),
        Some(2)
    );

    let error = template
        .convert_and_send_to(Queue::<u8>::new("topic://numbers"), &3)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("declared as a `Queue`, but refers to topic://numbers"),
        "{error}"
    );
}

#[tokio::test]
async fn browser_returns_matching_messages_without_consuming_them() {
    let fixture = Fixture::start();
    let template = fixture.template();
    for size in [1, 2] {
        template
            .to("orders")
            .property("size", size)
            .convert_and_send(&size)
            .await
            .unwrap();
    }
    let mut browser = template
        .from("orders")
        .selector("size > 1")
        .browse()
        .await
        .unwrap();
    assert_eq!(text(&browser.next().await.unwrap().unwrap()), "2");
    assert_eq!(browser.next().await.unwrap(), None);
    assert_eq!(fixture.stats("orders").pending, 2);
}

#[tokio::test]
async fn execute_with_producer_uses_the_send_options_of_the_template() {
    let fixture = Fixture::start();
    let options = SendOptions::default().with_priority(Priority::new(8).ok());
    let template = fixture
        .builder()
        .transacted(true)
        .send_options(options)
        .build()
        .unwrap();
    let sent = template.execute_with_producer("orders", |_, producer| async move {
        Ok(producer.send(&Message::from_text("a")).await?)
    });
    sent.await.unwrap();
    assert_eq!(
        template
            .receive()
            .await
            .unwrap()
            .unwrap()
            .headers()
            .priority
            .level(),
        8
    );
}

#[tokio::test]
async fn template_with_no_local_set_does_not_receive_its_own_topic_messages() {
    const NEWS: Topic<u8> = Topic::new("news");
    let fixture = Fixture::start();
    let template = fixture
        .builder()
        .no_local(true)
        .receive_timeout(ReceiveTimeout::Indefinite)
        .build()
        .unwrap();
    let (received, ()) = tokio::join!(or_timeout(template.receive_and_convert_from(NEWS)), async {
        let topic = Destination::topic("news").unwrap();
        wait_until("the subscription exists", || {
            fixture.broker.destinations().contains(&topic)
        })
        .await;
        template.convert_and_send_to(NEWS, &1).await.unwrap();
        fixture
            .template()
            .convert_and_send_to(NEWS, &2)
            .await
            .unwrap();
    });
    assert_eq!(received.unwrap(), Some(2));
}

#[tokio::test]
async fn configured_composite_converter_delegates_to_named_converters() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        id: u8,
    }
    let config = r#"
        broker.name = "configured-composite"
        templates.orders.message_converter = "mixed"
        [message_converters]
        mixed = { type = "composite", converters = ["binary", "xml"] }
        binary = { type = "msgpack", type_id_property = "kind", type_id_mappings = { Order = "acme.Order" } }
    "#;
    let app = start_application(config).await;
    let template: JmsTemplate = app.bean("orders").unwrap();
    let (converter, order) = (template.message_converter(), Order { id: 1 });
    let message = converter.encode(&order).unwrap();
    assert_eq!(**message.as_bytes().unwrap().as_bytes(), *b"\x81\xa2id\x01");
    assert_eq!(
        message.property::<String>("kind").unwrap().unwrap(),
        "acme.Order"
    );
    assert_eq!(
        converter
            .decode::<Order>(&XmlConverter.to_message(&order).unwrap())
            .unwrap(),
        order
    );
    app.stop().await;
}
