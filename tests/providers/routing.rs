//! Tests of wildcards, composite destinations and shared subscriptions.

#[path = "../../examples/features/demos/mod.rs"]
mod demos;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{
    Consumer, ConsumerOptions, Destination, JmsError, Message, SendOptions, Session,
};

use crate::peer::{
    IMMEDIATE_REDELIVERY, Kind, Peer, first_deliveries, next, nth, or_timeout, receive_summaries,
    send_text, text,
};

over_each_peer! {
    feature_demos_print_the_expected_output
        except RabbitMq "does not support browsing"
        except Postgres "composite destinations",
    wildcard_consumer_rolls_back_and_commits_messages_of_several_queues
        as "Destinations: wildcards in queue names"
        except RabbitMq "wildcards in queue names"
        except Postgres "wildcards in queue names",
    retroactive_consumer_receives_the_retained_message
        as "Topics: retroactive consumers"
        except RabbitMq "Unsupported(RetroactiveConsumers)"
        except Postgres "Unsupported(RetroactiveConsumers)",
    shared_subscription_divides_messages_among_connections
        except ActiveMq "Unsupported(SharedSubscriptions)",
    wildcard_subscriber_receives_from_matching_topics,
    composite_send_reaches_each_member
        as "Destinations: composite destinations"
        except RabbitMq "Unsupported(CompositeDestinations)"
        except Postgres "Unsupported(CompositeDestinations)",
    virtual_topic_copies_messages_to_consumer_queues
        as "Destinations: virtual topics"
        except RabbitMq "Unsupported(VirtualTopics)"
        except Postgres "Unsupported(VirtualTopics)",
}

/// Runs each demo in `examples/features` and checks its output.
async fn feature_demos_print_the_expected_output(peer: &Peer) {
    let expected = [
        r#"browsed 2 messages, then received ["one", "two"]"#,
        "the members received [100, 100, 100, 100] messages",
        r#"received ["sent while offline"]"#,
        r#"active: ["one", "two"], standby: ["three", "four"]"#,
        r#"me: ["for me"], you: ["for you"]"#,
        r#"reply: ["pong"]"#,
        r#"received ["outside", "committed"]"#,
        r#"`*`: ["eu", "us"], `>`: ["eu", "eu.de", "us"]"#,
    ];
    for (feature, expected) in demos::NAMES.into_iter().zip(expected) {
        assert_eq!(
            or_timeout(demos::run(feature, peer.factory("")))
                .await
                .unwrap(),
            expected
        );
    }
}

async fn wildcard_consumer_rolls_back_and_commits_messages_of_several_queues(peer: &Peer) {
    let (session, queues) = (
        peer.session(Transacted).await,
        [peer.queue("w.a"), peer.queue("w.b")],
    );
    peer.send_numbered(&queues[0], 1).await;
    let consumer = session.create_consumer(&peer.queue("w.*")).await.unwrap();
    assert_eq!(
        next(&consumer).await.headers().destination.as_ref(),
        Some(&queues[0])
    );

    peer.send_numbered(&queues[1], 1).await;
    assert_eq!(
        next(&consumer).await.headers().destination.as_ref(),
        Some(&queues[1])
    );

    session.rollback().await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m1", 2), nth("m1", 2)]
    );

    session.commit().await.unwrap();
    session.close().await.unwrap();
    for queue in &queues {
        peer.drain(queue, 0).await;
    }
}

async fn wildcard_subscriber_receives_from_matching_topics(peer: &Peer) {
    let session = peer.session(Auto).await;
    let consumer = session
        .create_consumer(&peer.topic("*.eu.>"))
        .await
        .unwrap();
    for topic in ["a.us.x", "a.b.eu.x", "a.eu.de.x"] {
        send_text(&session, &peer.topic(topic), "m").await;
    }
    assert_eq!(
        next(&consumer).await.headers().destination,
        Some(peer.topic("a.eu.de.x"))
    );
}

async fn composite_send_reaches_each_member(peer: &Peer) {
    peer.send_numbered(&peer.queue(&format!("a,{}", peer.queue("b").name())), 1)
        .await;
    for member in ["a", "b"] {
        assert_eq!(
            peer.drain(&peer.queue(member), 1).await,
            first_deliveries(1..=1)
        );
    }
}

async fn virtual_topic_copies_messages_to_consumer_queues(peer: &Peer) {
    let queue = Destination::queue("Consumer.billing.VirtualTopic.conformance").unwrap();
    let consumer = peer
        .session(Auto)
        .await
        .create_consumer(&queue)
        .await
        .unwrap();
    peer.send_numbered(&Destination::topic("VirtualTopic.conformance").unwrap(), 1)
        .await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
}

async fn retroactive_consumer_receives_the_retained_message(peer: &Peer) {
    let (session, mut message) = (peer.session(Auto).await, Message::from_text("retained"));
    message.set_property("ActiveMQ.Retain", true).unwrap();
    session
        .send(&peer.topic("t"), &message, &SendOptions::default())
        .await
        .unwrap();
    let consumer = session
        .create_consumer(&peer.topic("t?consumer.retroactive=true"))
        .await
        .unwrap();
    assert_eq!(text(next(&consumer).await.message()), "retained");
}

async fn join(
    peer: &Peer,
    session: &Session,
    topic: &Destination,
    is_durable: bool,
) -> Result<Consumer, JmsError> {
    // On PostgreSQL, consumers do not take turns: a message goes to the one that claims it first.
    let options =
        ConsumerOptions::default().with_prefetch((peer.kind == Kind::Postgres).then_some(0));
    if is_durable {
        session
            .create_shared_durable_consumer_with(topic, "s", &options)
            .await
    } else {
        session
            .create_shared_consumer_with(topic, "s", &options)
            .await
    }
}

async fn shared_subscription_divides_messages_among_connections(peer: &Peer) {
    let (topic, session) = (peer.topic("t"), peer.session(Auto).await);
    for is_durable in [false, true] {
        let staying = join(peer, &session, &topic, is_durable).await;
        let staying = staying.unwrap();
        let other_connection = peer.connect(IMMEDIATE_REDELIVERY).await;
        let other = other_connection.create_session(Client).await.unwrap();
        let conflict = join(peer, &other, &peer.topic("other"), is_durable)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            conflict.contains("shared subscription `s` is in use by a consumer with a different"),
            "{conflict}"
        );
        let leaving = join(peer, &other, &topic, is_durable).await.unwrap();
        peer.send_numbered(&topic, 2).await;
        assert_eq!(
            receive_summaries(&staying, 1).await,
            first_deliveries(1..=1)
        );
        assert_eq!(
            receive_summaries(&leaving, 1).await,
            first_deliveries(2..=2)
        );
        other.close().await.unwrap();
        assert_eq!(receive_summaries(&staying, 1).await, [nth("m2", 2)]);
        // Only the close of a connection waits until its consumers have ended at the broker.
        other_connection.close().await.unwrap();
        staying.close().await.unwrap();

        send_text(&session, &topic, "offline").await;
        let consumer = join(peer, &session, &topic, is_durable).await.unwrap();
        // RabbitMQ deletes a non-durable subscription only after a minute without consumers.
        assert_eq!(
            consumer.receive_no_wait().await.unwrap().is_some(),
            is_durable || peer.is_rabbitmq()
        );
        let deletion = session.unsubscribe_shared("s").await;
        assert_eq!(
            matches!(
                deletion,
                Err(JmsError::Provider(ProviderError::SubscriptionInUse { .. }))
            ),
            is_durable
        );
        consumer.close().await.unwrap();
        assert_eq!(session.unsubscribe_shared("s").await.is_ok(), is_durable);
    }
}

#[tokio::test]
async fn unsupported_uses_of_wildcards_and_composites_are_rejected() {
    let session = Peer::vm().session(Auto).await;
    let [wildcard, mixed, topic] =
        ["a,b.*", "a,topic://b", "topic://t"].map(|it| it.parse::<Destination>().unwrap());
    let no_local = ConsumerOptions::default().with_no_local(true);
    for (error, expected) in [
        (
            session
                .send(&wildcard, &Message::from_text("m"), &SendOptions::default())
                .await
                .err(),
            "only consumers",
        ),
        (
            session.create_browser(&wildcard).await.err(),
            "cannot be browsed",
        ),
        (
            session.create_consumer(&mixed).await.err(),
            "both queues and topics",
        ),
        (
            session.create_shared_consumer(&wildcard, "s").await.err(),
            "requires a non-temporary topic",
        ),
        (
            session
                .create_shared_consumer_with(&topic, "s", &no_local)
                .await
                .err(),
            "no_local",
        ),
    ] {
        assert!(
            error
                .as_ref()
                .is_some_and(|it| it.to_string().contains(expected)),
            "{expected}: {error:?}"
        );
    }

    assert!(
        session
            .create_consumer(&wildcard)
            .await
            .unwrap()
            .receive_no_wait()
            .await
            .unwrap()
            .is_none()
    );
}
