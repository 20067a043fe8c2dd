//! Tests of the `TestApp` harness.

use corriere::prelude::*;
use corriere::templates::ConversionError;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Receipt {
    order: u64,
}

#[derive(Debug, thiserror::Error)]
#[error("the till is closed")]
struct Closed;

#[jms_listener(queue = "orders", ack = "transacted", send_to = "receipts")]
async fn on_order(order: Order) -> Receipt {
    Receipt { order: order.id }
}

#[jms_listener(queue = "hopeless")]
async fn always_fails(_order: Order) -> Result<(), Closed> {
    Err(Closed)
}

#[jms_listener(queue = "slow")]
async fn on_slow(_order: Order) -> Result<(), ListenerError> {
    Err(Closed).or_retry_after(secs(3_600))
}

#[jms_listener(topic = "prices")]
async fn on_price(_price: u64) {}

#[corriere::test]
async fn test_app_can_receive_the_reply_sent_by_a_listener(app: TestApp) {
    let app = app.listeners([on_order::DEF]).start().await;
    app.send("orders", &Order { id: 7 }).await;
    app.settled(on_order::DEF).await.acked().times(1);
    assert_eq!(
        app.take_one::<Receipt>("receipts").await,
        Receipt { order: 7 }
    );
    app.assert_empty("receipts").assert_empty("orders");
}

#[corriere::test]
async fn message_is_not_redelivered_until_the_manual_clock_advances(app: TestApp) {
    let app = app
        .set("broker.redelivery.maximum_redeliveries", 1)
        .listeners([always_fails::DEF])
        .start()
        .await;
    app.send("hopeless", &Order { id: 1 }).await;
    let settled = app.settled(always_fails::DEF).await;
    settled
        .failed()
        .times(1)
        .delayed()
        .times(1)
        .dead_lettered()
        .times(0);
    assert!(settled.failures()[0].contains("the till is closed"));

    app.advance(secs(1));
    app.settled(always_fails::DEF)
        .await
        .failed()
        .times(2)
        .delayed()
        .times(0)
        .dead_lettered()
        .times(1);
    let letters = app.dead_letters("hopeless").await;
    assert_eq!(letters.len(), 1);
    assert_eq!(
        letters[0]
            .property::<String>("dlqOriginalDestination")
            .unwrap()
            .as_deref(),
        Some("queue://hopeless")
    );
    assert!(app.dead_letters("hopeless").await.is_empty());
}

#[corriere::test]
async fn advancing_the_manual_clock_fast_forwards_through_long_redelivery_delays(app: TestApp) {
    let app = app.listeners([on_slow::DEF]).start().await;
    app.send("slow", &Order { id: 1 }).await;
    for failed in 1..=7 {
        app.settled(on_slow::DEF).await.failed().times(failed);
        app.advance(secs(3_600));
    }
    app.settled(on_slow::DEF)
        .await
        .dead_lettered()
        .times(1)
        .acked()
        .times(0);
}

#[corriere::test]
async fn unconvertible_message_is_dead_lettered_immediately(app: TestApp) {
    let app = app.listeners([on_order::DEF]).start().await;
    app.send("orders", "not an order").await;
    app.settled(on_order::DEF)
        .await
        .failed()
        .times(1)
        .dead_lettered()
        .times(1);
    assert_eq!(app.dead_letters("orders").await.len(), 1);
}

#[corriere::test]
async fn listener_is_considered_idle_while_its_queue_is_blocked_by_a_redelivery_delay(
    app: TestApp,
) {
    let app = app.listeners([on_slow::DEF]).start().await;
    for id in 1..=3 {
        app.send("slow", &Order { id }).await;
    }
    app.settled(on_slow::DEF)
        .await
        .failed()
        .times(1)
        .delayed()
        .times(1);
}

#[corriere::test]
async fn topic_listener_receives_all_messages_sent_after_start(app: TestApp) {
    let app = app.listeners([on_price::DEF]).start().await;
    for price in 1..=5_u64 {
        app.send("topic://prices", &price).await;
    }
    app.settled(on_price::DEF).await.acked().times(5);
}

#[corriere::test]
async fn test_function_may_return_result(app: TestApp) -> Result<(), ConversionError> {
    let app = app.start().await;
    app.send("orders", &Order { id: 3 }).await;
    let message = app.take_message("orders").await;
    let order: Order = app.template().message_converter().decode(&message)?;
    assert_eq!(order.id, 3);
    Ok(())
}

#[corriere::test]
#[should_panic(
    expected = "listener `on_order`: expected 2 acknowledged, got 1 acknowledged, 0 failed"
)]
async fn count_assertion_panics_if_the_actual_count_differs(app: TestApp) {
    let app = app.listeners([on_order::DEF]).start().await;
    app.send("orders", &Order { id: 7 }).await;
    app.settled(on_order::DEF).await.acked().times(2);
}

#[corriere::test]
#[should_panic(expected = "listener `on_slow` was not started")]
async fn waiting_for_a_listener_that_was_not_started_panics(app: TestApp) {
    app.start().await.settled(on_slow::DEF).await;
}

#[corriere::test]
#[should_panic(expected = "unknown key `broker.nam` (did you mean `name`?)")]
async fn starting_a_test_app_with_an_invalid_configuration_panics(app: TestApp) {
    app.set("broker.nam", "x").start().await;
}

#[corriere::test]
async fn dead_letter_lookup_uses_the_dlq_from_the_destination_policy(app: TestApp) {
    let policy = "[broker.policies.orders]\nqueue = 'orders'\ndead_letter_strategy = 'shared'";
    let app = app.config(policy).listeners([on_order::DEF]).start().await;
    app.send("orders", "not an order").await;
    app.settled(on_order::DEF).await.dead_lettered().times(1);
    assert_eq!(app.dead_letters("orders").await.len(), 1);
    app.assert_empty("ActiveMQ.DLQ");
}

#[corriere::test]
async fn broker_and_clock_continue_while_the_application_is_stopped(app: TestApp) {
    for app in [app, TestApp::new().over_tcp()] {
        let app = app.listeners([on_order::DEF]).start().await.stop().await;
        app.template()
            .to("orders")
            .time_to_live(secs(5))
            .convert_and_send(&Order { id: 1 })
            .await
            .unwrap();
        app.send("orders", &Order { id: 2 }).await;
        app.advance(secs(10));
        app.assert_empty("receipts");

        let app = app.start().await;
        app.settled(on_order::DEF).await.acked().times(1);
        assert_eq!(
            app.take_one::<Receipt>("receipts").await,
            Receipt { order: 2 }
        );
    }
}

#[corriere::test]
async fn application_recovers_from_faults_over_tcp(app: TestApp) {
    let app = app
        .over_tcp()
        .listeners([on_order::DEF])
        .start()
        .await
        .crash()
        .await;
    app.drop_connections();
    app.send("orders", &Order { id: 1 }).await;
    assert_eq!(
        app.take_one::<Receipt>("receipts").await,
        Receipt { order: 1 }
    );
}
