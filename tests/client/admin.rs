//! Tests the errors of the embedded broker's admin operations.

use corriere_broker::all;
use corriere_core::AcknowledgeMode::Auto;
use corriere_core::{Message, SendOptions};

use crate::support::{TestBroker, or_timeout, queue};

#[tokio::test]
async fn admin_operations_fail_for_an_unknown_queue_or_a_stopped_broker() {
    let broker = TestBroker::start();
    broker.send_numbered(&queue("orders.europe"), 1).await;
    let error = broker
        .broker
        .queue("orders.eurpoe")
        .unwrap_err()
        .to_string();
    let expected = "has no queue `orders.eurpoe`; did you mean `orders.europe`?";
    assert!(error.ends_with(expected), "{error}");

    let orders = broker.broker.queue("orders.europe").unwrap();
    let session = broker.session(Auto).await;
    broker.broker.stop();
    assert!(
        session
            .send(
                &queue("q"),
                &Message::from_text("late"),
                &SendOptions::default()
            )
            .await
            .is_err()
    );
    let error = or_timeout(orders.purge(all)).await.unwrap_err().to_string();
    assert!(error.contains("stopped"), "{error}");
}
