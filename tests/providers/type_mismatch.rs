//! Tests what happens when a message body is read as the wrong type.

use corriere_core::AcknowledgeMode::{Auto, Client, DupsOk, Transacted};
use corriere_core::message::{MapBody, StreamBody};
use corriere_core::provider::{Cause, CauseKind};
use corriere_core::{Body, Message, MessageError, Release, SendOptions, Value};

use crate::peer::{
    DeliverySummary, Peer, first, first_deliveries, next, nth, or_timeout, receive_summaries,
};

over_each_peer! {
    text_body_is_still_readable_after_reading_it_as_the_wrong_type,
    first_conversion_failure_does_not_set_the_redelivered_flag_in_auto_ack_modes,
    conversion_failure_increments_the_delivery_count_in_client_and_transacted_modes,
    missing_null_and_empty_bodies_stay_distinct,
}

async fn text_body_is_still_readable_after_reading_it_as_the_wrong_type(peer: &Peer) {
    for mode in [Auto, DupsOk, Client, Transacted] {
        let q = peer.queue(&format!("{mode:?}"));
        peer.send_numbered(&q, 2).await;
        let session = peer.session(mode).await;
        let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
        let received = next(&consumer).await;
        let rejected = received.as_bytes().unwrap_err();
        assert!(
            matches!(
                rejected,
                MessageError::Format {
                    found: "text",
                    expected: "bytes",
                    ..
                }
            ),
            "{rejected}"
        );
        assert_eq!(
            (received.as_text(), received.delivery_count()),
            (Ok(Some("m1")), 1),
            "{mode:?}"
        );
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(2..=2),
            "{mode:?}: m1 must not be redelivered automatically"
        );
        or_timeout(session.close()).await.unwrap();
    }
}

async fn first_conversion_failure_does_not_set_the_redelivered_flag_in_auto_ack_modes(peer: &Peer) {
    // ActiveMQ has no concept of a conversion failure and counts it as a normal delivery.
    if !peer.is_corriere() {
        return;
    }
    for mode in [Auto, DupsOk] {
        let q = peer.queue(&format!("{mode:?}"));
        peer.send_numbered(&q, 2).await;
        let session = peer.session(mode).await;
        let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
        let delivery = or_timeout(consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap();
        delivery.as_bytes().unwrap_err();
        let cause = Cause::failure("no bytes").with_kind(CauseKind::Conversion);
        or_timeout(delivery.release(Release::Redeliver { delay: None, cause }))
            .await
            .unwrap();
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            first_deliveries(1..=2),
            "{mode:?}"
        );
        or_timeout(session.close()).await.unwrap();
        assert_eq!(peer.drain(&q, 0).await, [], "{mode:?}");
    }
}

async fn conversion_failure_increments_the_delivery_count_in_client_and_transacted_modes(
    peer: &Peer,
) {
    for mode in [Client, Transacted] {
        let q = peer.queue(&format!("{mode:?}"));
        peer.send_numbered(&q, 2).await;
        let session = peer.session(mode).await;
        let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
        let received = next(&consumer).await;
        received.as_bytes().unwrap_err();
        assert_eq!(DeliverySummary::of(&received), first("m1"));
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(2..=2),
            "{mode:?}: m1 must not be redelivered automatically"
        );
        if mode == Transacted {
            or_timeout(session.rollback()).await.unwrap();
        } else {
            or_timeout(session.recover()).await.unwrap();
        }
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            [nth("m1", 2), nth("m2", 2)],
            "{mode:?}"
        );
        or_timeout(session.close()).await.unwrap();
    }
}

/// Tries to read the body as text, bytes, map, stream and object, in that order. Returns one
/// character per attempt: `x` for success and `.` for failure.
fn accessor_results(message: &Message) -> String {
    [
        message.as_text().is_ok(),
        message.as_bytes().is_ok(),
        message.as_map().is_ok(),
        message.as_stream().is_ok(),
        message.as_object().is_ok(),
    ]
    .map(|is_ok| if is_ok { 'x' } else { '.' })
    .iter()
    .collect()
}

async fn missing_null_and_empty_bodies_stay_distinct(peer: &Peer) {
    let (mut map, mut stream) = (MapBody::new(), StreamBody::new());
    map.set("null", Value::Null).unwrap();
    stream.push("item");
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for (sent, expected) in [
        (Message::new(Body::Empty), "....."),
        (Message::new(Body::Text(None)), "x...."),
        (Message::from_text(""), "x...."),
        (Message::from_bytes(Vec::new()), ".x..."),
        (Message::from_map(MapBody::new()), "..x.."),
        (Message::from_map(map), "..x.."),
        (Message::from_stream(stream), "...x."),
    ] {
        or_timeout(session.send(&q, &sent, &SendOptions::default()))
            .await
            .unwrap();
        let received = next(&consumer).await;
        assert_eq!(accessor_results(&received), expected, "{:?}", sent.body());
        assert_eq!(received.body(), sent.body());
    }
}
