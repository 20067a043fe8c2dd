//! Tests for receiving messages: timeouts, prefetch windows, message listeners and topic
//! subscriptions.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::client::{ConsumerOptions, ListenerFailure};
use corriere_core::internal::DeliveryInternals;
use corriere_core::{Message, SendOptions};
use tokio::sync::mpsc;

use crate::peer::{Peer, first_deliveries, next, or_timeout, receive_summaries, send_text, text};

over_each_peer! {
    receive_returns_none_on_timeout,
    new_message_wakes_pending_receive,
    messages_arrive_in_send_order,
    out_of_order_acks_free_space_in_the_prefetch_window,
    transaction_can_receive_more_messages_than_the_prefetch_size,
    two_consumers_share_queue,
    listener_failure_causes_redelivery,
    expired_prefetched_messages_are_skipped,
    topic_delivers_to_all_active_subscribers,
    no_local_skips_own_messages,
}

async fn receive_returns_none_on_timeout(peer: &Peer) {
    let session = peer.session(Auto).await;
    for prefetch in [0, 1, 10] {
        let q = peer.queue(&format!("q{prefetch}"));
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, prefetch))
            .await
            .unwrap();
        assert!(
            or_timeout(consumer.receive_no_wait())
                .await
                .unwrap()
                .is_none()
        );
        assert!(
            or_timeout(consumer.receive_timeout(Duration::ZERO))
                .await
                .unwrap()
                .is_none()
        );
        assert!(
            or_timeout(consumer.receive_timeout(Duration::from_millis(20)))
                .await
                .unwrap()
                .is_none()
        );
        send_text(&session, &q, "m1").await;
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(1..=1)
        );
    }
}

async fn new_message_wakes_pending_receive(peer: &Peer) {
    let session = peer.session(Auto).await;
    for prefetch in [0, 10] {
        let q = peer.queue(&format!("q{prefetch}"));
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, prefetch))
            .await
            .unwrap();
        let (received, ()) = tokio::join!(next(&consumer), peer.send_numbered(&q, 1));
        assert_eq!(text(&received), "m1");
    }
}

async fn messages_arrive_in_send_order(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 200).await;
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 7))
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 200).await,
        first_deliveries(1..=200)
    );
    assert!(
        or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .is_none()
    );
}

async fn out_of_order_acks_free_space_in_the_prefetch_window(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 40).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 4))
        .await
        .unwrap();
    let mut received = Vec::new();
    for _ in 0..10 {
        let mut unacked = Vec::new();
        for _ in 0..4 {
            unacked.push(next(&consumer).await.with_individual_ack());
        }
        // Acknowledge the oldest message last.
        for index in [2, 1, 3, 0] {
            or_timeout(unacked[index].acknowledge()).await.unwrap();
        }
        received.extend(unacked.iter().map(|delivery| text(delivery).to_owned()));
    }

    let expected: Vec<String> = (1..=40).map(|number| format!("m{number}")).collect();
    assert_eq!(received, expected);
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn transaction_can_receive_more_messages_than_the_prefetch_size(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 110).await;
    let session = peer.session(Transacted).await;
    for prefetch in [5, 1] {
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, prefetch))
            .await
            .unwrap();
        let begin = if prefetch == 5 { 1 } else { 51 };
        peer.assert_requeued(
            receive_summaries(&consumer, 50).await,
            &first_deliveries(begin..=begin + 49),
        );
        or_timeout(session.commit()).await.unwrap();
        or_timeout(consumer.close()).await.unwrap();
    }
    peer.assert_requeued(peer.drain(&q, 10).await, &first_deliveries(101..=110));
}

async fn two_consumers_share_queue(peer: &Peer) {
    let q = peer.queue("q");
    let (one, other) = (peer.session(Auto).await, peer.session(Auto).await);
    let one = or_timeout(one.create_consumer_with_prefetch(&q, 1))
        .await
        .unwrap();
    let other = or_timeout(other.create_consumer_with_prefetch(&q, 1))
        .await
        .unwrap();
    peer.send_numbered(&q, 20).await;
    let mut seen = Vec::new();
    for _ in 0..20 {
        tokio::select! {
            delivery = next(&one) => seen.push(text(&delivery).to_owned()),
            delivery = next(&other) => seen.push(text(&delivery).to_owned()),
        }
    }

    seen.sort_by_key(|text| text[1..].parse::<u32>().unwrap());
    assert_eq!(
        seen,
        (1..=20)
            .map(|number| format!("m{number}"))
            .collect::<Vec<_>>()
    );
}

async fn listener_failure_causes_redelivery(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let (sender, mut calls) = mpsc::unbounded_channel();
    let sender = Arc::new(sender);
    consumer
        .set_message_listener(move |delivery| {
            let sender = Arc::clone(&sender);
            async move {
                let call = (text(&delivery).to_owned(), delivery.delivery_count());
                let fails = call == ("m2".to_owned(), 1);
                sender.send(call).unwrap();
                if fails {
                    Err(ListenerFailure::from("no"))
                } else {
                    Ok(())
                }
            }
        })
        .unwrap();
    peer.send_numbered(&q, 3).await;
    let mut seen = Vec::new();
    for _ in 0..4 {
        seen.push(or_timeout(calls.recv()).await.unwrap());
    }

    let call = |text: &str, count| (text.to_owned(), count);
    assert_eq!(
        seen,
        [call("m1", 1), call("m2", 1), call("m2", 2), call("m3", 1)]
    );
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn expired_prefetched_messages_are_skipped(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 2))
        .await
        .unwrap();
    let short = SendOptions::default().with_time_to_live(Duration::from_millis(300));
    for _ in 0..4 {
        or_timeout(session.send(&q, &Message::from_text("short"), &short))
            .await
            .unwrap();
    }

    let last = session
        .connection()
        .clock()
        .now()
        .saturating_add(Duration::from_millis(300));
    session.connection().clock().sleep_until(last).await;
    send_text(&session, &q, "m1").await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
}

async fn topic_delivers_to_all_active_subscribers(peer: &Peer) {
    let topic = peer.topic("t");
    peer.send_numbered(&topic, 1).await;
    let session = peer.session(Auto).await;
    let one = or_timeout(session.create_consumer(&topic)).await.unwrap();
    let other = or_timeout(session.create_consumer_with_prefetch(&topic, 2))
        .await
        .unwrap();
    peer.send_numbered(&topic, 20).await;
    assert_eq!(receive_summaries(&one, 20).await, first_deliveries(1..=20));
    assert_eq!(
        receive_summaries(&other, 20).await,
        first_deliveries(1..=20)
    );
}

async fn no_local_skips_own_messages(peer: &Peer) {
    let topic = peer.topic("t");
    let session = peer.session(Auto).await;
    let options = ConsumerOptions::default().with_no_local(true);
    let consumer = or_timeout(session.create_consumer_with(&topic, &options))
        .await
        .unwrap();
    send_text(&session, &topic, "mine").await;
    peer.send_numbered(&topic, 1).await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
}
