//! Stress test for a single transaction that contains many messages.

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::{Destination, Message, SendOptions};

use crate::endurance::support::{broker, connect, or_timeout};

#[tokio::test]
async fn transaction_of_5k_messages_is_atomic() {
    assert_transaction_is_atomic(5_000).await;
}

#[tokio::test]
#[ignore = "takes half a minute; run `cargo xtask release-check slow`"]
async fn transaction_of_100k_messages_is_atomic() {
    assert_transaction_is_atomic(100_000).await;
}

async fn assert_transaction_is_atomic(messages: u64) {
    let broker = broker(1 << 30);
    let (q, out) = (
        Destination::queue("q").unwrap(),
        Destination::queue("out").unwrap(),
    );
    let connection = connect(&broker).await;
    let session = connection.create_session(Transacted).await.unwrap();
    let options = SendOptions::default();
    for number in 0..messages {
        session
            .send(&q, &Message::from_text(number.to_string()), &options)
            .await
            .unwrap();
    }
    assert_eq!(broker.counts(&q).unwrap_or_default().enqueued, 0);
    or_timeout(session.commit()).await.unwrap();
    assert_eq!(broker.counts(&q).unwrap().pending, messages);

    let consumer = session.create_consumer(&q).await.unwrap();
    for commits in [false, true] {
        for number in 0..messages {
            let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
            assert_eq!(
                delivery.as_text().unwrap(),
                Some(number.to_string().as_str())
            );
            assert_eq!(delivery.delivery_count(), if commits { 2 } else { 1 });
        }
        session
            .send(&out, &Message::from_text("all of it"), &options)
            .await
            .unwrap();
        if commits {
            or_timeout(session.commit()).await.unwrap();
        } else {
            or_timeout(session.rollback()).await.unwrap();
        }
    }
    let stats = broker.counts(&q).unwrap();
    assert_eq!((stats.acknowledged, stats.pending), (messages, 0));
    let reader = connection.create_session(Auto).await.unwrap();
    let consumer = reader.create_consumer(&out).await.unwrap();
    assert!(
        or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .is_some()
    );
    assert!(
        or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .is_none(),
        "only the committed send should arrive"
    );
}
