//! Tests for listeners that run inside an `Application`.

use std::sync::Mutex;

use corriere::prelude::*;

use crate::application;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Email {
    subject: String,
}

#[derive(Debug, Default)]
struct Outbox(Mutex<Vec<String>>);

#[jms_listener(
    queue = "orders",
    ack = "transacted",
    concurrency = "2-8",
    send_to = "emails"
)]
async fn on_order(order: Order) -> Result<Email, ListenerError> {
    Ok(Email {
        subject: format!("Order {}", order.id),
    })
}

#[jms_listener(queue = "emails", ack = "client")]
async fn on_email(
    email: Email,
    outbox: Bean<Outbox>,
    delivery: Delivery,
) -> Result<(), ListenerError> {
    outbox.0.lock().unwrap().push(email.subject);
    delivery.acknowledge().await?;
    Ok(())
}

#[corriere::test]
async fn replies_from_one_listener_are_consumed_by_a_second_listener(app: TestApp) {
    let app = app
        .config("[destinations]\norders = { queue = \"shop.orders\" }\nemails = { queue = \"shop.emails\" }")
        .listeners([on_order::DEF, on_email::DEF])
        .bean(Outbox::default())
        .start()
        .await;
    for id in 1..=3 {
        app.send("orders", &Order { id }).await;
    }

    app.settled(on_order::DEF)
        .await
        .acked()
        .times(3)
        .failed()
        .times(0);
    app.settled(on_email::DEF).await.acked().times(3);
    let outbox = app.application().beans().get::<Outbox>().unwrap();
    let mut subjects = outbox.0.lock().unwrap().clone();
    subjects.sort();
    assert_eq!(subjects, ["Order 1", "Order 2", "Order 3"]);
    app.assert_empty("orders").assert_empty("emails");
}

#[corriere::test]
async fn disabled_listener_leaves_messages_queued(app: TestApp) {
    let app = app
        .config("[listeners.on_email]\nenabled = false\n[application]\nrequired_listeners = [\"on_email\"]")
        .listeners([on_order::DEF, on_email::DEF])
        .start()
        .await;
    app.send("orders", &Order { id: 1 }).await;
    app.settled(on_order::DEF).await.acked().times(1);
    assert!(
        app.application()
            .listener_registry()
            .get("on_email")
            .is_err(),
        "disabled listener should have no container"
    );
    assert_eq!(app.take_one::<Email>("emails").await.subject, "Order 1");
}

type Done = Result<(), ListenerError>;

#[jms_listener(queue = "aliased")]
async fn returns_result_alias(_order: Order) -> Done {
    Err(ListenerError::dead_letter("no"))
}

/// The handler's return type is an alias of `Result`. The framework must treat an `Err` as a
/// failure instead of sending it as a reply.
#[corriere::test]
async fn handler_error_is_detected_even_if_the_return_type_is_an_alias_of_result(app: TestApp) {
    let app = app.listeners([returns_result_alias::DEF]).start().await;
    app.send("aliased", &Order { id: 1 }).await;
    app.settled(returns_result_alias::DEF)
        .await
        .acked()
        .times(0)
        .failed()
        .times(1)
        .dead_lettered()
        .times(1);
}

#[tokio::test]
async fn broker_honours_configured_prefetch() {
    for (table, prefetch) in [("", 5), ("prefetch = 2\n", 2)] {
        let text = format!(
            "[broker]\nname = \"ahead{prefetch}\"\n[listeners.never_returns]\nqueue = \"held?consumer.prefetchSize=5\"\n{table}"
        );
        let app = application(&text)
            .listeners([never_returns::DEF])
            .start()
            .await
            .unwrap();
        assert_eq!(app.listeners()[0].settings.prefetch, Some(prefetch));
        let factory = app.listeners()[0].settings.factory.clone();
        let template = JmsTemplate::builder(factory).build().unwrap();
        for number in 0..9 {
            template.convert_and_send_to("held", &number).await.unwrap();
        }
        let destination = corriere::core::Destination::queue("held").unwrap();
        let in_flight = || {
            app.broker()
                .unwrap()
                .counts(&destination)
                .unwrap_or_default()
                .in_flight
        };
        let window_filled = async {
            while in_flight() < u64::from(prefetch) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(secs(120), window_filled)
            .await
            .unwrap();
        assert_eq!(in_flight(), u64::from(prefetch));
    }
}

/// A handler that never returns, so that prefetched messages stay in flight.
#[jms_listener(queue = "held")]
async fn never_returns(_number: u32) {
    std::future::pending::<()>().await;
}

#[tokio::test]
async fn listener_container_can_be_looked_up_by_listener_id() {
    let app =
        application("[broker]\nname = \"containers\"\n[listeners.on_order]\nconcurrency = \"1-2\"")
            .listeners([on_order::DEF])
            .start()
            .await
            .unwrap();
    assert_eq!(
        app.listener_registry()
            .get("on_order")
            .unwrap()
            .listener()
            .id,
        "on_order"
    );
    assert!(app.listener_registry().get("on_email").is_err());
    assert_eq!(app.listeners()[0].settings.concurrency.to_string(), "1-2");

    let rendered = app.listeners()[0].to_string();
    assert_eq!(
        rendered,
        "listener `on_order` in `application::listeners`: queue://orders, ack transacted, concurrency 1-2, prefetch adaptive, \
         replies to queue://emails, container `default`, connection factory `default`"
    );
    assert!(app.stop().await.is_clean());
}
