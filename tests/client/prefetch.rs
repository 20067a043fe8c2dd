//! Tests for prefetch settings: their order of precedence, and changes to the prefetch size at run
//! time.

use corriere_broker::{BrokerConfig, DestinationPolicy};
use corriere_core::AcknowledgeMode::{Auto, Client, Individual, Transacted};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{Consumer, ConsumerOptions, Destination, DestinationPattern, JmsError};

use crate::support::{
    TestBroker, broker_config, eventually, first_deliveries, next, or_timeout, queue,
    receive_summaries,
};

fn destination(name: &str) -> Destination {
    name.parse().unwrap()
}

#[tokio::test]
async fn adaptive_prefetch_never_starts_above_the_prefetch_set_in_the_url() {
    let broker = TestBroker::start();
    let adaptive = ConsumerOptions::default().with_adaptive_prefetch(true);
    for (limit, initial) in [(0, 0), (1, 1), (50, 2)] {
        let options = format!("jms.prefetchPolicy.queuePrefetch={limit}");
        let connection = broker.factory(&options).create_connection().await.unwrap();
        let session = connection.create_session(Auto).await.unwrap();
        let consumer = session
            .create_consumer_with(&queue("q"), &adaptive)
            .await
            .unwrap();
        assert_eq!(consumer.prefetch(), initial, "{options}");
    }
}

#[tokio::test]
async fn prefetch_precedence_is_consumer_then_destination_then_url() {
    let broker = TestBroker::start();
    for (options, name, explicit, expected) in [
        ("", "queue://q", None, 100),
        ("", "topic://t", None, 1000),
        (
            "jms.prefetchPolicy.queuePrefetch=7&jms.prefetchPolicy.topicPrefetch=8",
            "queue://q",
            None,
            7,
        ),
        (
            "jms.prefetchPolicy.queuePrefetch=7&jms.prefetchPolicy.topicPrefetch=8",
            "topic://t",
            None,
            8,
        ),
        (
            "jms.prefetchPolicy.all=7",
            "queue://q?consumer.prefetchSize=3",
            None,
            3,
        ),
        (
            "jms.prefetchPolicy.all=7",
            "queue://q?consumer.prefetchSize=3",
            Some(2),
            2,
        ),
        ("jms.prefetchPolicy.all=7", "queue://q", Some(0), 0),
    ] {
        let connection = broker.factory(options).create_connection().await.unwrap();
        let session = connection.create_session(Auto).await.unwrap();
        let explicit = ConsumerOptions::default().with_prefetch(explicit);
        let consumer = session
            .create_consumer_with(&destination(name), &explicit)
            .await
            .unwrap();
        assert_eq!(
            consumer.prefetch(),
            expected,
            "{options} {name} {explicit:?}"
        );
    }

    let factory = broker.factory("");
    assert_eq!(
        (factory.durable_prefetch(), factory.browser_prefetch()),
        (100, 500)
    );

    let factory = broker.factory(
        "jms.prefetchPolicy.durableTopicPrefetch=5&jms.prefetchPolicy.queueBrowserPrefetch=6",
    );
    assert_eq!(
        (factory.durable_prefetch(), factory.browser_prefetch()),
        (5, 6)
    );

    let factory = broker.factory("jms.prefetchPolicy.all=0");
    assert_eq!(
        (factory.durable_prefetch(), factory.browser_prefetch()),
        (0, 500),
        "a browser prefetch of 0 falls back to the default"
    );
}

/// Starts a broker with a prefetch policy for the queues that match `names`.
fn broker_with_policy(names: &str, prefetch: u32) -> TestBroker {
    let pattern = DestinationPattern::queue(names).unwrap();
    let policy = DestinationPolicy {
        prefetch: Some(prefetch),
        ..DestinationPolicy::new(pattern)
    };
    TestBroker::with_config(BrokerConfig {
        policies: vec![policy],
        ..broker_config()
    })
}

async fn wait_for_prefetch(consumer: &Consumer, prefetch: u32) {
    eventually("the prefetch to change", || match consumer.prefetch() {
        current if current == prefetch => Ok(()),
        current => Err(format!("{current}")),
    })
    .await;
}

#[tokio::test]
async fn broker_policy_overrides_prefetch_only_if_client_did_not_set_it() {
    let broker = broker_with_policy("shop.*", 7);
    let connection = broker.factory("").create_connection().await.unwrap();
    let default_session = connection.create_session(Auto).await.unwrap();
    for (options, name, explicit, expected) in [
        ("", "queue://shop.orders", None, 7),
        ("", "queue://other", None, 100),
        ("", "topic://shop.orders", None, 1000),
        ("", "queue://shop.orders", Some(3), 3),
        ("", "queue://shop.orders", Some(0), 0),
        ("", "queue://shop.orders?consumer.prefetchSize=4", None, 4),
        (
            "jms.prefetchPolicy.queuePrefetch=100",
            "queue://shop.orders",
            None,
            100,
        ),
    ] {
        let connection = broker.factory(options).create_connection().await.unwrap();
        let session = connection.create_session(Auto).await.unwrap();
        let explicit = ConsumerOptions::default().with_prefetch(explicit);
        let consumer = session
            .create_consumer_with(&destination(name), &explicit)
            .await
            .unwrap();
        // Once a consumer created later has received the policy's prefetch, any prefetch update for
        // the first consumer has arrived too.
        let later = default_session
            .create_consumer(&queue("shop.orders"))
            .await
            .unwrap();
        wait_for_prefetch(&later, 7).await;
        assert_eq!(
            consumer.prefetch(),
            expected,
            "{options} {name} {explicit:?}"
        );
    }
}

#[tokio::test]
async fn prefetch_set_through_admin_api_applies_to_existing_and_new_consumers() {
    let broker = broker_with_policy("shop.*", 7);
    let orders = queue("shop.orders");
    let connection = broker.factory("").create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer(&orders).await.unwrap();
    broker.send_numbered(&orders, 30).await;
    broker
        .wait_until(&orders, |stats| stats.in_flight == 7)
        .await;
    let admin = broker.broker.queue("shop.orders").unwrap();
    admin.set_prefetch(12);
    wait_for_prefetch(&consumer, 12).await;
    broker
        .wait_until(&orders, |stats| stats.in_flight == 12)
        .await;
    admin.set_prefetch(3);
    wait_for_prefetch(&consumer, 3).await;
    assert_eq!(
        broker.stats(&orders).in_flight,
        12,
        "dispatched messages are not recalled"
    );
    assert_eq!(
        receive_summaries(&consumer, 10).await,
        first_deliveries(1..=10)
    );

    broker
        .wait_until(&orders, |stats| stats.in_flight == 3)
        .await;
    let explicit = session
        .create_consumer_with_prefetch(&orders, 2)
        .await
        .unwrap();
    consumer.set_prefetch(5).await.unwrap();
    admin.set_prefetch(9);
    let later = session.create_consumer(&orders).await.unwrap();
    wait_for_prefetch(&later, 9).await;

    // The consumer `later` is notified last, so any prefetch updates for the other consumers have
    // arrived.
    assert_eq!(
        (consumer.prefetch(), explicit.prefetch()),
        (5, 2),
        "an explicit prefetch is not overridden"
    );
}

#[tokio::test]
async fn browser_with_a_prefetch_of_one_returns_every_message() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 20).await;
    let connection = broker
        .factory("jms.prefetchPolicy.queueBrowserPrefetch=1")
        .create_connection()
        .await
        .unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let mut browser = session.create_browser(&q).await.unwrap();
    let mut browsed = 0;
    while or_timeout(browser.next()).await.unwrap().is_some() {
        browsed += 1;
    }
    assert_eq!(browsed, 20);
}

#[tokio::test]
async fn set_prefetch_can_grow_or_shrink_the_prefetch_window() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 30).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer_with_prefetch(&q, 2).await.unwrap();
    assert_eq!(broker.stats(&q).in_flight, 2);

    consumer.set_prefetch(10).await.unwrap();
    assert_eq!((consumer.prefetch(), broker.stats(&q).in_flight), (10, 10));
    consumer.set_prefetch(3).await.unwrap();
    assert_eq!(
        broker.stats(&q).in_flight,
        10,
        "dispatched messages are not recalled"
    );
    assert_eq!(
        receive_summaries(&consumer, 8).await,
        first_deliveries(1..=8)
    );
    assert_eq!(broker.stats(&q).in_flight, 3);
    assert_eq!(
        receive_summaries(&consumer, 22).await,
        first_deliveries(9..=30)
    );
}

#[tokio::test]
async fn reducing_prefetch_does_not_stall_a_consumer_with_unacked_messages() {
    use corriere_core::{DeliveryMode, Message, SendOptions};
    for mode in [Client, Individual, Transacted] {
        let broker = TestBroker::start();
        let q = queue("q");
        let session = broker.session(mode).await;
        let consumer = session.create_consumer_with_prefetch(&q, 10).await.unwrap();
        let sender = broker.session(Auto).await;
        let options = SendOptions::default().with_delivery_mode(DeliveryMode::NonPersistent);
        let send = async || {
            sender
                .send(&q, &Message::from_text("m"), &options)
                .await
                .unwrap()
        };
        for _ in 0..4 {
            send().await;
        }
        for _ in 0..4 {
            next(&consumer).await;
        }
        // The client has not yet reported the four deliveries to the broker, because it only does
        // so after five (half the prefetch).
        consumer.set_prefetch(4).await.unwrap();
        for _ in 0..2 {
            send().await;
        }
        for _ in 0..2 {
            next(&consumer).await;
        }
        session.acknowledge().await.unwrap();
        if mode == Transacted {
            session.commit().await.unwrap();
        }
        assert_eq!(broker.stats(&q).pending, 0, "{mode:?}");
    }
}

#[tokio::test]
async fn prefetch_cannot_be_changed_to_or_from_zero() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let window = session.create_consumer_with_prefetch(&q, 5).await.unwrap();
    let pull = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    for (consumer, prefetch, fragment) in [
        (
            &window,
            0,
            "for pull mode, create a new consumer with prefetch 0",
        ),
        (&pull, 5, "create a new consumer with prefetch 5"),
    ] {
        let error = consumer.set_prefetch(prefetch).await.unwrap_err();
        assert!(
            matches!(
                error,
                JmsError::IllegalState {
                    operation: "set_prefetch",
                    ..
                }
            ),
            "{error:?}"
        );
        assert!(error.to_string().contains(fragment), "{error}");
    }

    assert_eq!((window.prefetch(), pull.prefetch()), (5, 0));
    window.close().await.unwrap();
    let error = window.set_prefetch(1).await.unwrap_err();
    assert!(
        error.to_string().contains("the consumer is closed"),
        "{error}"
    );
}
