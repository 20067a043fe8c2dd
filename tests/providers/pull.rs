//! Tests of pull consumers (prefetch 0).

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::internal::ConsumerInternals;

use crate::peer::{
    DeliverySummary, Peer, first_deliveries, next, nth, or_timeout, receive_summaries,
    run_other_tasks, send_text, text,
};

over_each_peer! {
    pull_consumer_gets_no_messages_unless_it_calls_receive,
    receive_no_wait_pulls_one_message,
    concurrent_receives_pull_one_message_each,
    pull_consumer_keeps_receiving_while_earlier_messages_are_unacked,
    cancelled_pull_loses_no_message,
    pull_consumer_receives_a_message_again_after_session_recovery,
}

async fn pull_consumer_gets_no_messages_unless_it_calls_receive(peer: &Peer) {
    let q = peer.queue("q");
    let (idle, busy) = (peer.session(Auto).await, peer.session(Auto).await);
    let idle = or_timeout(idle.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    let busy = or_timeout(busy.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    peer.send_numbered(&q, 3).await;
    if peer.is_embedded() {
        assert_eq!(peer.stats(&q).in_flight, 0);
    }
    assert_eq!(receive_summaries(&busy, 3).await, first_deliveries(1..=3));
    assert!(!idle.has_buffered());
}

async fn receive_no_wait_pulls_one_message(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 20).await;
    let (one, other) = (peer.session(Auto).await, peer.session(Auto).await);
    let one = or_timeout(one.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    let other = or_timeout(other.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    for number in 1..=20 {
        let consumer = if number % 2 == 0 { &one } else { &other };
        let delivery = or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(text(&delivery), format!("m{number}"));
        assert!(!consumer.has_buffered());
    }

    for consumer in [&one, &other] {
        assert!(
            or_timeout(consumer.receive_no_wait())
                .await
                .unwrap()
                .is_none()
        );
    }
}

async fn concurrent_receives_pull_one_message_each(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    let receives = async { tokio::join!(next(&consumer), next(&consumer), next(&consumer)) };
    let send = async {
        run_other_tasks().await;
        peer.send_numbered(&q, 5).await;
    };
    let (received, ()) = or_timeout(async { tokio::join!(receives, send) }).await;
    if peer.is_embedded() {
        assert_eq!(peer.stats(&q).in_flight, 3);
        assert!(!consumer.has_buffered());
    }
    let mut texts = [text(&received.0), text(&received.1), text(&received.2)];
    texts.sort_unstable();
    assert_eq!(texts, ["m1", "m2", "m3"]);
    assert_eq!(peer.drain(&q, 2).await, first_deliveries(4..=5));
}

async fn pull_consumer_keeps_receiving_while_earlier_messages_are_unacked(peer: &Peer) {
    for (mode, name) in [(Client, "client"), (Transacted, "transacted")] {
        let q = peer.queue(name);
        peer.send_numbered(&q, 50).await;
        let session = peer.session(mode).await;
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 0))
            .await
            .unwrap();
        assert_eq!(
            receive_summaries(&consumer, 50).await,
            first_deliveries(1..=50)
        );
    }
}

async fn cancelled_pull_loses_no_message(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    for number in 1..=20 {
        let mut receive = Box::pin(consumer.receive());
        let is_pending = poll_fn(|cx| Poll::Ready(receive.as_mut().poll(cx).is_pending())).await;
        assert!(is_pending);
        if number % 2 == 0 {
            drop(receive);
            peer.send_numbered(&q, 1).await;
        } else {
            peer.send_numbered(&q, 1).await;
            drop(receive);
        }
        let delivery = or_timeout(consumer.receive_timeout(Duration::from_secs(60)))
            .await
            .unwrap()
            .unwrap();
        peer.assert_requeued(
            vec![DeliverySummary::of(&delivery)],
            &first_deliveries(1..=1),
        );
    }

    assert!(
        or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .is_none()
    );
}

async fn pull_consumer_receives_a_message_again_after_session_recovery(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 2).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    for count in 1..=2 {
        assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", count)]);
        or_timeout(session.recover()).await.unwrap();
    }
    assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", 3)]);
    or_timeout(session.acknowledge()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(2..=2)
    );
}

/// A body size far above the frame limit, chosen to provoke a race: the broker completes the
/// consumer's drain request before the acceptor finds that the message is too large to send.
const OVERSIZED_BODY_BYTES: usize = 10_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn receive_no_wait_skips_undeliverable_message() {
    let (limited, embedded) = Peer::corriere_with_frame_limit().await;
    let sender = embedded.session(Auto).await;
    let session = limited.session(Auto).await;
    for round in 0..5 {
        let q = embedded.queue(&format!("q{round}"));
        for body in [&"x".repeat(OVERSIZED_BODY_BYTES), "m1", "m2", "m3"] {
            send_text(&sender, &q, body).await;
        }
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 0))
            .await
            .unwrap();
        for body in ["m1", "m2", "m3"] {
            let delivery = or_timeout(consumer.receive_no_wait())
                .await
                .unwrap()
                .expect("a message should be available");
            assert_eq!(text(&delivery), body);
            assert!(!consumer.has_buffered());
        }
        assert!(
            or_timeout(consumer.receive_no_wait())
                .await
                .unwrap()
                .is_none()
        );
    }
}
