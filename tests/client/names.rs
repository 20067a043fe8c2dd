//! End-to-end tests of unusual destination names.

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::provider::Cause;
use corriere_core::{Destination, DestinationKind, Release};

use crate::support::{TestBroker, first, next, or_timeout, queue, receive_summaries, send_text};

const VALID_NAMES: [&str; 14] = [
    "orders/eu",
    "a b",
    "名前",
    // The composed and decomposed forms are different names.
    "\u{dc}",
    "U\u{308}",
    "../../etc/x",
    "CON",
    "A",
    "a",
    "a..b",
    "a*b",
    "DLQ.a",
    "x:y",
    "-",
];

#[tokio::test]
async fn queues_with_unusual_names_support_send_receive_and_dead_lettering() {
    let broker = TestBroker::start();
    let long = "n".repeat(Destination::MAXIMUM_NAME_BYTES);
    let names: Vec<&str> = VALID_NAMES
        .into_iter()
        .chain([long.as_str()])
        .filter(|name| *name != "DLQ.a")
        .collect();
    let session = broker.session(Auto).await;
    for name in &names {
        send_text(&session, &queue(name), name).await;
    }

    for name in &names {
        let q = queue(name);
        assert_eq!(q.name(), *name);
        assert!(broker.broker.destinations().contains(&q));
        let consumer = session.create_consumer(&q).await.unwrap();
        let delivery = or_timeout(consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            (
                delivery.as_text().unwrap(),
                delivery.headers().destination.as_ref()
            ),
            (Some(*name), Some(&q))
        );
        let cause = Cause::failure("E1");
        delivery
            .release(Release::DeadLetter { cause })
            .await
            .unwrap();
        assert!(
            or_timeout(consumer.receive_no_wait())
                .await
                .unwrap()
                .is_none()
        );
        consumer.close().await.unwrap();
    }

    for name in &names {
        let dead: Destination = format!("queue://DLQ.{name}").parse().unwrap_or_else(|_| {
            // The prefix does not count towards the length limit, so the longest name also has a
            // DLQ.
            let dead = broker.broker.destinations();
            dead.into_iter()
                .find(|dead| dead.name() == format!("DLQ.{name}"))
                .unwrap()
        });
        let consumer = session.create_consumer(&dead).await.unwrap();
        let delivery = next(&consumer).await;
        assert_eq!(delivery.as_text().unwrap(), Some(*name));
        let origin = delivery
            .property::<String>("dlqOriginalDestination")
            .unwrap();
        assert_eq!(origin, Some(format!("queue://{name}")));
    }
    assert_eq!(broker.broker.destinations().len(), 2 * names.len());
}

#[tokio::test]
async fn queue_and_topic_with_same_name_are_independent() {
    let broker = TestBroker::start();
    for name in VALID_NAMES {
        let (q, t) = (queue(name), Destination::topic(name).unwrap());
        let session = broker.session(Auto).await;
        let consumers = (
            session.create_consumer(&q).await.unwrap(),
            session.create_consumer(&t).await.unwrap(),
        );
        send_text(&session, &q, "to the queue").await;
        send_text(&session, &t, "to the topic").await;
        assert_eq!(
            receive_summaries(&consumers.0, 1).await,
            [first("to the queue")]
        );
        assert_eq!(
            receive_summaries(&consumers.1, 1).await,
            [first("to the topic")]
        );
        assert!(consumers.0.receive_no_wait().await.unwrap().is_none());
    }
}

#[test]
fn invalid_destination_names_are_rejected() {
    for name in [
        "",
        " lead",
        "trail ",
        "a,,b",
        "a.>.b",
        "a\u{7}b",
        "a://b",
        "q?consumer.prefetch=1",
    ] {
        for kind in [DestinationKind::Queue, DestinationKind::Topic] {
            assert!(Destination::parse(name, kind).is_err(), "{name:?}");
        }
    }
    assert!(Destination::queue(&"n".repeat(Destination::MAXIMUM_NAME_BYTES + 1)).is_err());
    assert!("topic://x".parse::<Destination>().unwrap().is_topic());
    assert_eq!(queue("q?consumer.prefetchSize=1"), queue("q"));
}
