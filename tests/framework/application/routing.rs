//! Tests of listeners with shared subscriptions, wildcards and retained messages.

use corriere::prelude::*;

#[jms_listener(
    id = "one",
    topic = "t.*",
    subscription = "s",
    shared,
    concurrency = "2-2",
    send_to = "out"
)]
#[jms_listener(
    id = "two",
    topic = "t.*",
    subscription = "s",
    shared,
    concurrency = "2-2",
    send_to = "out"
)]
#[jms_listener(
    id = "live",
    topic = "t.*",
    subscription = "s",
    shared,
    durable = false,
    concurrency = "2-4",
    send_to = "live"
)]
async fn share(number: u32) -> u32 {
    number
}

#[corriere::test]
async fn workers_of_a_shared_subscription_handle_each_message_once(app: TestApp) {
    let app = app.listeners(share::DEFS).start().await;
    let (template, registry) = (
        app.application().template().unwrap(),
        app.application().listener_registry(),
    );
    for number in 0..4 {
        template
            .convert_and_send_to("topic://t.a", &number)
            .await
            .unwrap();
        assert_eq!(
            [
                app.take_one::<u32>("out").await,
                app.take_one::<u32>("live").await
            ],
            [number; 2]
        );
    }

    for listener in share::DEFS {
        registry.stop(listener.id).await.unwrap();
    }
    template
        .convert_and_send_to("topic://t.b", &9)
        .await
        .unwrap();
    registry.start("two").await.unwrap();
    registry.start("live").await.unwrap();
    assert_eq!(app.take_one::<u32>("out").await, 9);
    app.settled(share::LIVE).await;
    app.assert_empty("out");
    app.assert_empty("live");
}

#[jms_listener(
    id = "late",
    topic = "t.>?consumer.retroactive=true",
    auto_start = false,
    send_to = "q.a,q.b"
)]
#[jms_listener(id = "merge", queue = "q.*", send_to = "merged")]
async fn relay(number: u32) -> u32 {
    number
}

#[corriere::test]
async fn listeners_work_with_retained_messages_composite_queues_and_wildcards(app: TestApp) {
    let config = "[broker.policies.t]\ntopic = 't.>'\nretained_messages = 1";
    let app = app.config(config).listeners(relay::DEFS).start().await;
    for number in [1, 2] {
        app.application()
            .template()
            .unwrap()
            .convert_and_send_to("topic://t.a", &number)
            .await
            .unwrap();
    }
    app.application()
        .listener_registry()
        .start("late")
        .await
        .unwrap();
    app.settled(relay::LATE).await.acked().times(1);
    app.settled(relay::MERGE).await.acked().times(2);
}

#[jms_listener(id = "tap", queue = "Sub.tap.mirror.large", send_to = "tapped")]
async fn tap(number: u32) -> u32 {
    number
}

#[corriere::test]
async fn routing_tables_configure_the_broker(app: TestApp) {
    let config = r#"
        [broker]
        auto_create = false
        destinations = ["tapped", "Sub.tap.mirror.large"]
        [broker.forwards]
        split = { queue = "orders", to = ["large"], selector = "size > 1" }
        mirror = { queue = "large", to = ["topic://mirror.{name}"], forward_only = false }
        [broker.virtual_topics]
        mirrors = { topic = "mirror.>", prefix = "Sub.*." }
    "#;
    let app = app.config(config).listeners([tap::DEF]).start().await;
    let template = app.application().template().unwrap();
    for size in [1, 2] {
        template
            .to("orders")
            .property("size", size)
            .convert_and_send(&size)
            .await
            .unwrap();
    }

    assert_eq!(app.take_one::<u32>("tapped").await, 2);
    assert_eq!(
        [
            app.take_one::<u32>("orders").await,
            app.take_one::<u32>("large").await
        ],
        [1, 2]
    );
    assert!(
        template
            .convert_and_send_to("undeclared", &3)
            .await
            .is_err()
    );
}
