//! Tests that the Rust client receives and decodes advisory messages.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::advisory::{Advisory, AdvisoryTopic, CONNECTION_TOPIC};
use corriere_core::internal::SelectorInternals;
use corriere_core::{Consumer, ConsumerOptions, Destination, Message, Selector, SendOptions};

use crate::peer::{Peer, next, or_timeout};

over_each_peer! {
    consumer_advisories_report_existing_new_and_closed_consumers
        except RabbitMq "Unsupported(Selectors)"
        except Postgres "consumer priorities",
    advisories_follow_the_life_of_a_connection
        as "Topics: advisories"
        except RabbitMq "advisory topics"
        except Postgres "advisory topics",
    expired_and_dead_lettered_messages_are_reported
        except RabbitMq "advisory topics"
        except Postgres "advisory topics",
}

async fn watch(peer: &Peer, family: AdvisoryTopic, destination: &Destination) -> Consumer {
    peer.session(Auto)
        .await
        .create_consumer(&family.of(destination).unwrap())
        .await
        .unwrap()
}

async fn next_advisory(watcher: &Consumer) -> Advisory {
    let delivery = next(watcher).await;
    Advisory::from_message(delivery.message()).unwrap_or_else(|| panic!("{:?}", delivery.message()))
}

/// Waits for an advisory that matches `is_expected`. Skips the rest, which other tests may have
/// caused.
async fn wait_for(watcher: &Consumer, is_expected: impl Fn(Advisory) -> bool) {
    or_timeout(async {
        while !Advisory::from_message(next(watcher).await.message()).is_some_and(&is_expected) {}
    })
    .await;
}

async fn consumer_advisories_report_existing_new_and_closed_consumers(peer: &Peer) {
    let (session, orders) = (
        peer.session(Auto).await,
        peer.queue("orders?consumer.priority=3"),
    );
    let options =
        ConsumerOptions::default().with_selector(Selector::parse_optional("a = 1").unwrap());
    let existing = session
        .create_consumer_with(&orders, &options)
        .await
        .unwrap();
    let watcher = watch(peer, AdvisoryTopic::Consumer, &orders).await;
    let Advisory::ConsumerOpened(details) = next_advisory(&watcher).await else {
        panic!("expected a consumer")
    };

    assert_eq!(
        (
            &details.destination,
            details.selector.as_deref(),
            details.priority
        ),
        (&orders, Some("a = 1"), 3)
    );
    assert_eq!(&*details.connection_id, session.connection().id().as_str());

    let _new = session.create_consumer(&orders).await.unwrap();
    assert_eq!(
        next(&watcher).await.message().property("consumerCount"),
        Ok(Some(2))
    );

    existing.close().await.unwrap();
    assert_eq!(
        next_advisory(&watcher).await,
        Advisory::ConsumerClosed { id: details.id }
    );
}

async fn advisories_follow_the_life_of_a_connection(peer: &Peer) {
    let topic = Destination::topic(CONNECTION_TOPIC).unwrap();
    let connections = peer
        .session(Auto)
        .await
        .create_consumer(&topic)
        .await
        .unwrap();
    let session = peer.session(Auto).await;
    let connection = session.connection();
    let id = connection.id().as_str();
    wait_for(
        &connections,
        |it| matches!(it, Advisory::ConnectionOpened(opened) if *opened.id == *id),
    )
    .await;
    let temporary = session.create_temporary_queue().await.unwrap();
    let replies = temporary.destination().clone();
    let queues = watch(peer, AdvisoryTopic::Destination, &replies).await;
    wait_for(&queues, |it| {
        it == Advisory::DestinationCreated(replies.clone())
    })
    .await;
    let producers = watch(peer, AdvisoryTopic::Producer, &peer.queue("orders")).await;
    let _producer = session
        .create_producer(Some(&peer.queue("orders")))
        .await
        .unwrap();
    let Advisory::ProducerOpened { id: producer, .. } = next_advisory(&producers).await else {
        panic!("expected a producer")
    };

    connection.close().await.unwrap();
    assert_eq!(
        next_advisory(&producers).await,
        Advisory::ProducerClosed { id: producer }
    );

    wait_for(&queues, |it| {
        it == Advisory::DestinationDeleted(replies.clone())
    })
    .await;
    wait_for(&connections, |it| {
        it == Advisory::ConnectionClosed { id: id.into() }
    })
    .await;
}

async fn expired_and_dead_lettered_messages_are_reported(peer: &Peer) {
    let (sender, destination, message) = (
        peer.session(Auto).await,
        peer.queue("orders"),
        Message::from_text("m"),
    );
    let dead_letters = watch(peer, AdvisoryTopic::DeadLettered, &destination).await;
    let expired = watch(peer, AdvisoryTopic::Expired, &destination).await;
    let message_id = sender
        .send(&destination, &message, &SendOptions::default())
        .await
        .ok()
        .map(|id| id.to_string());
    let session = peer.session(Transacted).await;
    let consumer = session.create_consumer(&destination).await.unwrap();
    for _ in 0..3 {
        next(&consumer).await;
        session.rollback().await.unwrap();
    }

    assert_eq!(
        next_advisory(&dead_letters).await,
        Advisory::DeadLettered {
            destination: destination.clone(),
            message_id
        }
    );

    consumer.close().await.unwrap();
    let options = SendOptions::default().with_time_to_live(Duration::from_millis(1));
    let message_id = sender
        .send(&destination, &message, &options)
        .await
        .ok()
        .map(|id| id.to_string());

    // ActiveMQ notices the expiry when it tries to dispatch the message.
    tokio::time::sleep(Duration::from_millis(5)).await;
    let _consumer = session.create_consumer(&destination).await.unwrap();
    assert_eq!(
        next_advisory(&expired).await,
        Advisory::Expired {
            destination,
            message_id
        }
    );
}
