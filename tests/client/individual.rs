//! Tests the `Individual` ack mode and the `acknowledge` methods of a delivery, a consumer and a
//! session.

use corriere_core::AcknowledgeMode::{self, Auto, Client, DupsOk, Individual, Transacted};
use corriere_core::internal::DeliveryInternals;
use corriere_core::{Consumer, Delivery, JmsError};

use crate::recorder::{connect, take_commands};
use crate::support::{TestBroker, first, next, nth, or_timeout, queue, receive_summaries, text};

async fn receive_deliveries(consumer: &Consumer, count: usize) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    for _ in 0..count {
        deliveries.push(next(consumer).await);
    }
    deliveries
}

#[tokio::test]
async fn acknowledging_a_message_twice_sends_only_one_ack_to_the_broker() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let (_connection, session) = connect(&broker, Individual).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let m1 = next(&consumer).await;
    for _ in 0..2 {
        or_timeout(m1.acknowledge()).await.unwrap();
    }
    or_timeout(next(&consumer).await.acknowledge())
        .await
        .unwrap();
    assert_eq!(take_commands(&broker), ["INDIVIDUAL 1", "INDIVIDUAL 2"]);
    assert_eq!(
        (broker.stats(&q).acknowledged, broker.stats(&q).pending),
        (2, 0)
    );
}

#[tokio::test]
async fn individual_ack_fails_after_connection_loss() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Individual).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let m1 = next(&consumer).await;
    broker.broker.stop();
    let late = tokio::spawn(async move { m1.acknowledge().await });
    or_timeout(late).await.unwrap().unwrap_err();
}

/// Receives messages on two consumers of one session, calls `acknowledge` once, and returns the
/// messages that were acknowledged.
///
/// `scope` selects the object on which `acknowledge` is called: the second message, the first
/// consumer or the session.
async fn settled_by(mode: AcknowledgeMode, scope: &str) -> Vec<String> {
    let broker = TestBroker::start();
    let (q, other) = (queue("q"), queue("other"));
    broker.send_numbered(&q, 3).await;
    broker.send_numbered(&other, 1).await;
    let session = broker.session(mode).await;
    let (one, two) = (
        session.create_consumer(&q).await.unwrap(),
        session.create_consumer(&other).await.unwrap(),
    );
    let (received, other_delivery) = (receive_deliveries(&one, 3).await, next(&two).await);
    match scope {
        "message" => received[1].acknowledge().await.unwrap(),
        "consumer" => one.acknowledge().await.unwrap(),
        "session" => session.acknowledge().await.unwrap(),
        other => panic!("{other}"),
    }

    let settled = received
        .iter()
        .filter(|delivery| delivery.is_settled())
        .map(|delivery| text(delivery).to_owned());
    let settled: Vec<String> = settled
        .chain(other_delivery.is_settled().then(|| "other".to_owned()))
        .collect();
    let acknowledged = broker.stats(&q).acknowledged + broker.stats(&other).acknowledged;
    let settled_at_the_broker = if mode == Transacted {
        0
    } else {
        settled.len() as u64
    };
    assert_eq!(acknowledged, settled_at_the_broker, "{mode:?} {scope}");
    settled
}

#[tokio::test]
async fn ack_mode_determines_which_messages_an_acknowledge_call_settles() {
    const ALL: &[&str] = &["m1", "m2", "m3", "other"];
    for (mode, scope, expected) in [
        (Individual, "message", &["m2"][..]),
        (Individual, "consumer", &ALL[..3]),
        (Individual, "session", ALL),
        (Client, "message", ALL),
        (Client, "consumer", &ALL[..3]),
        (Client, "session", ALL),
        (Transacted, "message", &[]),
        (Transacted, "consumer", &[]),
        (Transacted, "session", &[]),
        // These modes acknowledge on receive.
        (Auto, "consumer", ALL),
        (DupsOk, "consumer", ALL),
    ] {
        assert_eq!(settled_by(mode, scope).await, expected, "{mode:?} {scope}");
    }
}

#[tokio::test]
async fn messages_of_a_closed_consumer_can_be_acknowledged_only_through_the_session() {
    for mode in [Client, Individual] {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 2).await;
        let session = broker.session(mode).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        receive_summaries(&consumer, 1).await;
        consumer.close().await.unwrap();
        let error = consumer.acknowledge().await.unwrap_err();
        assert!(matches!(error, JmsError::IllegalState { .. }), "{error:?}");
        assert_eq!(broker.stats(&q).acknowledged, 0);
        session.acknowledge().await.unwrap();
        session.close().await.unwrap();
        assert_eq!(broker.drain(&q).await, [first("m2")]);
    }
}

#[tokio::test]
async fn session_recover_does_not_redeliver_individually_acked_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 5).await;
    let session = broker.session(Individual).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let deliveries = receive_deliveries(&consumer, 4).await;
    deliveries[1].acknowledge().await.unwrap();
    session.recover().await.unwrap();
    let expected = [nth("m1", 2), nth("m3", 2), nth("m4", 2), first("m5")];
    assert_eq!(receive_summaries(&consumer, 4).await, expected);
    session.acknowledge().await.unwrap();
    assert_eq!(
        (broker.stats(&q).acknowledged, broker.stats(&q).pending),
        (5, 0)
    );
}

/// When a listener fails, only the failed message is redelivered. ActiveMQ instead redelivers all
/// of the consumer's unacknowledged messages.
#[tokio::test]
async fn listener_failure_redelivers_only_failed_message() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 3).await;
    let session = broker.session(Individual).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let (seen_tx, mut seen) = tokio::sync::mpsc::unbounded_channel();
    consumer
        .set_message_listener(move |delivery| {
            seen_tx.send(delivery.clone()).unwrap();
            async move {
                match (text(&delivery), delivery.delivery_count()) {
                    ("m2", 1) => Err("not now".into()),
                    _ => Ok(()),
                }
            }
        })
        .unwrap();
    let mut deliveries = Vec::new();
    for expected in [first("m1"), first("m2"), nth("m2", 2), first("m3")] {
        let delivery = or_timeout(seen.recv()).await.unwrap();
        assert_eq!(crate::support::DeliverySummary::of(&delivery), expected);
        deliveries.push(delivery);
    }

    assert!(
        !deliveries[0].is_settled(),
        "the earlier delivery must stay unsettled"
    );
    assert!(deliveries[1].is_settled());
    assert_eq!(broker.stats(&q).in_flight, 3);
    session.acknowledge().await.unwrap();
    broker.wait_until(&q, |stats| stats.acknowledged == 3).await;
}

#[tokio::test]
async fn message_is_not_redelivered_if_listener_fails_after_acknowledging_it() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let session = broker.session(Individual).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    consumer
        .set_message_listener(|delivery| async move {
            delivery.acknowledge().await?;
            Err("after the acknowledgement".into())
        })
        .unwrap();
    broker.wait_until(&q, |stats| stats.acknowledged == 2).await;
    session.close().await.unwrap();
    assert_eq!(broker.drain(&q).await, []);
    assert_eq!(broker.stats(&queue("DLQ.q")).enqueued, 0);
}
