//! Tests of the `noLocal` consumer option.

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::{ConsumerOptions, Destination};

use crate::support::{TestBroker, queue, send_text, try_receive_text};

const NO_LOCAL: ConsumerOptions = ConsumerOptions {
    prefetch: None,
    no_local: true,
    selector: None,
    redelivery: None,
    adaptive_prefetch: false,
};

#[tokio::test]
async fn no_local_skips_messages_from_own_connection() {
    let broker = TestBroker::start();
    let prices = Destination::topic("prices").unwrap();
    let connection = broker.connect().await;
    let session = connection.create_session(Auto).await.unwrap();
    let sibling = connection.create_session(Auto).await.unwrap();
    let other = broker.session(Auto).await;
    let consumer = session.create_consumer_with(&prices, &NO_LOCAL).await.unwrap();
    let plain = session.create_consumer(&prices).await.unwrap();
    for (session, text) in [(&session, "own"), (&sibling, "beside"), (&other, "other")] {
        send_text(session, &prices, text).await;
    }
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("other"));
    assert_eq!(try_receive_text(&consumer).await, None);
    for text in ["own", "beside", "other"] {
        assert_eq!(try_receive_text(&plain).await.as_deref(), Some(text));
    }
}

#[tokio::test]
async fn no_local_applies_to_transacted_sends() {
    let broker = TestBroker::start();
    let prices = Destination::topic("prices").unwrap();
    let connection = broker.connect().await;
    let consumer = connection.create_session(Auto).await.unwrap();
    let consumer = consumer.create_consumer_with(&prices, &NO_LOCAL).await.unwrap();
    let local = connection.create_session(Transacted).await.unwrap();
    let other = broker.session(Transacted).await;
    for (session, text) in [(&local, "own"), (&other, "other")] {
        send_text(session, &prices, text).await;
        session.commit().await.unwrap();
    }
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("other"));
    assert_eq!(try_receive_text(&consumer).await, None);
}

#[tokio::test]
async fn no_local_is_ignored_for_queues() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let options = ConsumerOptions { prefetch: Some(0), ..NO_LOCAL };
    let consumer = session.create_consumer_with(&q, &options).await.unwrap();
    send_text(&session, &q, "own").await;
    assert!(!consumer.has_buffered(), "a pull consumer must not prefetch");
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("own"));
}
