//! Tests changing a consumer's prefetch size at run time.

use std::pin::pin;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::client::pipeline_acks;
use corriere_core::internal::{ConsumerInternals, DeliveryInternals};
use corriere_core::{Clock, ConsumerOptions, Timestamp};

use crate::peer::{
    Peer, eventually, first_deliveries, next_unacked, or_timeout, receive_summaries, text,
};

over_each_peer! {
    raising_prefetch_dispatches_more_messages,
    lowering_prefetch_loses_no_messages,
    adaptive_prefetch_grows_and_pipelined_acks_settle_every_message
        as "Consumers: adaptive prefetch",
}

async fn raising_prefetch_dispatches_more_messages(peer: &Peer) {
    for (mode, name) in [
        (Auto, "auto"),
        (Client, "client"),
        (Transacted, "transacted"),
    ] {
        let q = peer.queue(name);
        let session = peer.session(mode).await;
        let idle = or_timeout(session.create_consumer_with_prefetch(&q, 1))
            .await
            .unwrap();
        peer.send_numbered(&q, 5).await;
        or_timeout(idle.set_prefetch(5)).await.unwrap();
        assert_eq!(idle.prefetch(), 5);
        // The first consumer has prefetched all messages, leaving none for a second.
        let other = peer.session(Auto).await;
        let other = or_timeout(other.create_consumer_with_prefetch(&q, 0))
            .await
            .unwrap();
        if peer.is_corriere() {
            assert!(
                or_timeout(other.receive_no_wait()).await.unwrap().is_none(),
                "{mode:?}"
            );
        }
        assert_eq!(receive_summaries(&idle, 5).await, first_deliveries(1..=5));
        or_timeout(session.close()).await.unwrap();
    }
}

async fn lowering_prefetch_loses_no_messages(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 10))
        .await
        .unwrap();
    peer.send_numbered(&q, 30).await;
    eventually("prefetched messages", || {
        if consumer.has_buffered() {
            Ok(())
        } else {
            Err("none".to_owned())
        }
    })
    .await;
    or_timeout(consumer.set_prefetch(2)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 20).await,
        first_deliveries(1..=20)
    );

    or_timeout(consumer.set_prefetch(7)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 10).await,
        first_deliveries(21..=30)
    );
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn adaptive_prefetch_grows_and_pipelined_acks_settle_every_message(peer: &Peer) {
    for (mode, name) in [(Auto, "auto"), (Client, "client")] {
        let q = peer.queue(name);
        peer.send_numbered(&q, 200).await;
        // On a manual clock, processing takes no time.
        let factory = peer.factory("").with_clock(Clock::manual(Timestamp(0)));
        let connection = factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection.create_session(mode).await.unwrap();
        let options = ConsumerOptions::default().with_adaptive_prefetch(true);
        let consumer = session.create_consumer_with(&q, &options).await.unwrap();
        let consume = async {
            for number in 1..=190 {
                let delivery = next_unacked(&consumer).await;
                assert_eq!(text(&delivery), format!("m{number}"));
                delivery.acknowledge_pipelined().await.unwrap();
            }
        };
        pipeline_acks(&session, pin!(consume)).await;
        assert_eq!(
            consumer.prefetch(),
            if peer.is_rabbitmq() { 250 } else { 512 }
        );
        or_timeout(connection.close()).await.unwrap();
        peer.assert_requeued(peer.drain(&q, 10).await, &first_deliveries(191..=200));
    }
}
