//! Tests of the `noLocal` consumer option.

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::ConsumerOptions;
use corriere_core::internal::ConsumerInternals;

use crate::support::{TestBroker, queue, send_text, try_receive_text};

#[tokio::test]
async fn no_local_is_ignored_for_queues() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let options = ConsumerOptions::default()
        .with_prefetch(0)
        .with_no_local(true);
    let consumer = session.create_consumer_with(&q, &options).await.unwrap();
    send_text(&session, &q, "own").await;
    assert!(
        !consumer.has_buffered(),
        "a pull consumer must not prefetch"
    );
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("own"));
}
