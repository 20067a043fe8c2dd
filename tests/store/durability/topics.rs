//! Tests for topics that have no durable subscriptions.

use std::time::Duration;

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::Destination;

use crate::durability::support::{
    Shutdown, TestEnv, first_deliveries, receive_summaries, send_text,
};

#[tokio::test]
async fn topic_without_durable_subscriptions_is_not_persisted() {
    let mut env = TestEnv::simulated();
    env.options.max_file_length = 16 * 1024;
    env.options.cleanup_interval = Duration::from_millis(20);
    let topic = Destination::topic("t").unwrap();
    let broker = env.start();
    let subscriber = broker.consumer(Auto, &topic).await;
    broker.send(&topic, 1..=5).await;
    assert_eq!(
        receive_summaries(&subscriber, 5).await,
        first_deliveries(1..=5)
    );

    let session = broker.session(Auto).await;
    for _ in 0..200 {
        send_text(&session, &topic, &"x".repeat(1_000)).await;
    }
    assert!(env.segments().len() < 4, "{:?}", env.segments());

    let broker = env.restart(broker, Shutdown::Kill);
    let subscriber = broker.consumer(Auto, &topic).await;
    assert_eq!(broker.counts(&topic).pending, 0);
    broker.send(&topic, 6..=6).await;
    assert_eq!(
        receive_summaries(&subscriber, 1).await,
        first_deliveries(6..=6)
    );
    broker.stop();
}
