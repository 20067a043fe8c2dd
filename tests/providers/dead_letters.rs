//! Tests the conditions under which a message is dead-lettered, and the contents of the
//! dead-lettered message.

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::Cause;
use corriere_core::{Connection, DeliveryMode, Message, Priority, Release, SendOptions, Session};

use crate::peer::{
    DeliverySummary, IMMEDIATE_REDELIVERY, Peer, first, first_deliveries, next, next_unacked, nth,
    or_timeout, receive_summaries, redeliver, send_text, text,
};

over_each_peer! {
    message_is_dead_lettered_with_its_failure_cause_at_the_redelivery_limit,
    message_that_the_client_explicitly_dead_letters_is_not_redelivered,
    dead_letter_preserves_headers_and_properties,
    message_is_dead_lettered_on_first_failure_if_maximum_redeliveries_is_zero,
    message_is_dead_lettered_after_repeated_calls_to_recover,
    only_activemq_drops_a_failed_non_persistent_message,
    non_blocking_redelivery_dead_letters_a_message_at_the_redelivery_limit,
    delivery_count_is_reset_when_a_dead_letter_is_resent,
}

fn texts(letters: &[Message]) -> Vec<&str> {
    letters.iter().map(text).collect()
}

fn cause(letter: &Message) -> String {
    letter
        .property::<String>("dlqDeliveryFailureCause")
        .unwrap()
        .unwrap()
}

async fn message_is_dead_lettered_with_its_failure_cause_at_the_redelivery_limit(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 2).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for count in 1..=3 {
        let delivery = next(&consumer).await;
        assert_eq!(DeliverySummary::of(&delivery), nth("m1", count));
        assert_eq!(delivery.is_last_attempt(), count == 3);
        or_timeout(delivery.release(redeliver(None))).await.unwrap();
    }

    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(2..=2)
    );
    or_timeout(session.commit()).await.unwrap();
    let letters = peer.dead_letters(&q, 1).await;
    assert_eq!(texts(&letters), ["m1"]);
    assert!(
        cause(&letters[0]).contains("it is raining"),
        "{}",
        cause(&letters[0])
    );

    // The property is the number of failed deliveries, but ActiveMQ counts only the deliveries from
    // the DLQ.
    let count = letters[0].property::<i32>("JMSXDeliveryCount").unwrap();
    assert_eq!(
        count,
        Some(if peer.is_corriere() || peer.uses_kit() {
            3
        } else {
            1
        })
    );
}

async fn message_that_the_client_explicitly_dead_letters_is_not_redelivered(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let (one, two) = (next_unacked(&consumer).await, next_unacked(&consumer).await);
    or_timeout(two.release(Release::DeadLetter {
        cause: Cause::failure("no such order"),
    }))
    .await
    .unwrap();
    or_timeout(one.acknowledge()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(3..=3)
    );

    let letters = peer.dead_letters(&q, 1).await;
    assert_eq!(texts(&letters), ["m2"]);
    assert!(
        cause(&letters[0]).contains("no such order"),
        "{}",
        cause(&letters[0])
    );
}

async fn dead_letter_preserves_headers_and_properties(peer: &Peer) {
    let q = peer.queue("q");
    let sender = peer.session(Auto).await;
    let mut message = Message::from_text("m1");
    message.set_property("customer", 17_i64).unwrap();
    message.headers_mut().correlation_id = Some("order 4".into());
    message.headers_mut().message_type = Some("order".into());
    message.headers_mut().reply_to = Some(peer.queue("replies"));
    let options = SendOptions::default().with_priority(Priority::new(7).unwrap());
    let sent = or_timeout(sender.send(&q, &message, &options))
        .await
        .unwrap();
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for _ in 1..=3 {
        or_timeout(next_unacked(&consumer).await.release(redeliver(None)))
            .await
            .unwrap();
    }

    let letters = peer.dead_letters(&q, 1).await;
    let headers = letters[0].headers();
    assert_eq!(headers.message_id.as_ref(), Some(&sent));
    assert_eq!(headers.correlation_id.as_deref(), Some("order 4"));
    assert_eq!(headers.message_type.as_deref(), Some("order"));
    assert_eq!(headers.reply_to, Some(peer.queue("replies")));
    assert_eq!(
        (headers.priority.level(), headers.delivery_mode),
        (7, DeliveryMode::Persistent)
    );
    assert_eq!(letters[0].property::<i64>("customer").unwrap(), Some(17));

    if peer.is_corriere() || peer.uses_kit() {
        let origin = letters[0]
            .property::<String>("dlqOriginalDestination")
            .unwrap();
        assert_eq!(origin, Some(q.to_string()));
    }
}

async fn message_is_dead_lettered_on_first_failure_if_maximum_redeliveries_is_zero(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let (_connection, session) = session_with_max_redeliveries(peer, 0, Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for number in 1..=2 {
        let delivery = next_unacked(&consumer).await;
        assert_eq!(DeliverySummary::of(&delivery), first(&format!("m{number}")));
        or_timeout(delivery.release(redeliver(None))).await.unwrap();
    }
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(3..=3)
    );
    or_timeout(session.acknowledge()).await.unwrap();
    assert_eq!(texts(&peer.dead_letters(&q, 2).await), ["m1", "m2"]);
}

async fn session_with_max_redeliveries(
    peer: &Peer,
    maximum: u32,
    mode: corriere_core::AcknowledgeMode,
) -> (Connection, Session) {
    let options = format!(
        "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0\
         &jms.redeliveryPolicy.maximumRedeliveries={maximum}"
    );
    let connection = peer.connect(&options).await;
    let session = or_timeout(connection.create_session(mode)).await.unwrap();
    (connection, session)
}

async fn message_is_dead_lettered_after_repeated_calls_to_recover(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let (_connection, session) = session_with_max_redeliveries(peer, 1, Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );

    or_timeout(session.recover()).await.unwrap();
    // This is the last attempt for m1, while m2 has one more.
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m1", 2), first("m2")]
    );

    or_timeout(session.recover()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m2", 2), first("m3")]
    );

    or_timeout(session.acknowledge()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    let letters = peer.dead_letters(&q, 1).await;
    assert_eq!(texts(&letters), ["m1"]);
    assert!(!cause(&letters[0]).is_empty());
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn only_activemq_drops_a_failed_non_persistent_message(peer: &Peer) {
    let q = peer.queue("q");
    let sender = peer.session(Auto).await;
    let options = SendOptions::default().with_delivery_mode(DeliveryMode::NonPersistent);
    or_timeout(sender.send(&q, &Message::from_text("light"), &options))
        .await
        .unwrap();
    send_text(&sender, &q, "m1").await;
    let (_connection, session) = session_with_max_redeliveries(peer, 0, Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut failed = Vec::new();
    for _ in 0..2 {
        let delivery = next_unacked(&consumer).await;
        failed.push(text(&delivery).to_owned());
        or_timeout(delivery.release(redeliver(None))).await.unwrap();
    }

    // ActiveMQ does not preserve order between persistent and non-persistent messages.
    failed.sort();
    assert_eq!(failed, ["light", "m1"]);
    let expected: &[&str] = if peer.uses_kit() || peer.is_corriere() {
        &["light", "m1"]
    } else {
        &["m1"]
    };
    assert_eq!(
        texts(&peer.dead_letters(&q, expected.len()).await),
        expected
    );
}

async fn non_blocking_redelivery_dead_letters_a_message_at_the_redelivery_limit(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 6).await;
    let connection = peer
        .connect(&format!(
            "{IMMEDIATE_REDELIVERY}&jms.nonBlockingRedelivery=true"
        ))
        .await;
    let session = or_timeout(connection.create_session(Client)).await.unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut poison = Vec::new();
    let mut good = Vec::new();
    while poison.len() < 9 || good.len() < 3 {
        let delivery = next_unacked(&consumer).await;
        if ["m1", "m3", "m5"].contains(&text(&delivery)) {
            poison.push((text(&delivery).to_owned(), delivery.delivery_count()));
            or_timeout(delivery.release(redeliver(None))).await.unwrap();
        } else {
            good.push(text(&delivery).to_owned());
            or_timeout(delivery.acknowledge()).await.unwrap();
        }
    }

    poison.sort();
    let expected: Vec<(String, u32)> = ["m1", "m3", "m5"]
        .iter()
        .flat_map(|text| (1..=3).map(|count| ((*text).to_owned(), count)))
        .collect();
    assert_eq!(
        (poison, good.as_slice()),
        (expected, ["m2", "m4", "m6"].map(str::to_owned).as_slice())
    );
    assert_eq!(texts(&peer.dead_letters(&q, 3).await), ["m1", "m3", "m5"]);
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn delivery_count_is_reset_when_a_dead_letter_is_resent(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 1).await;
    for _ in 0..2 {
        let (connection, session) = session_with_max_redeliveries(peer, 1, Client).await;
        let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
        for count in 1..=2 {
            let delivery = next_unacked(&consumer).await;
            assert_eq!(DeliverySummary::of(&delivery), nth("m1", count));
            or_timeout(delivery.release(redeliver(None))).await.unwrap();
        }
        or_timeout(connection.close()).await.unwrap();
        let letters = peer.dead_letters(&q, 1).await;
        let sender = peer.session(Auto).await;
        or_timeout(sender.send(&q, &letters[0], &SendOptions::default()))
            .await
            .unwrap();
    }
    assert_eq!(peer.drain(&q, 1).await, first_deliveries(1..=1));
}

#[tokio::test]
async fn dlq_stops_delivering_a_message_after_the_redelivery_limit_is_reached() {
    let peer = Peer::corriere().await;
    let q = peer.queue("q");
    let dlq = peer.dlq_for(&q);
    peer.send_numbered(&q, 2).await;
    let session = peer.session(Transacted).await;
    for source in [&q, &dlq] {
        let consumer = or_timeout(session.create_consumer(source)).await.unwrap();
        for expected in ["m1", "m2"] {
            for count in 1..=3 {
                let delivery = next(&consumer).await;
                assert_eq!(DeliverySummary::of(&delivery), nth(expected, count));
                assert_eq!(delivery.headers().destination.as_ref(), Some(source));
                or_timeout(session.rollback()).await.unwrap();
            }
        }
        or_timeout(consumer.close()).await.unwrap();
    }
    assert_eq!(peer.drain(&dlq, 0).await, []);
}
