//! Tests of temporary destinations and request/reply.

use std::future::{Future, poll_fn};
use std::task::Poll;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, JmsError, Message, SendOptions, Session};

use crate::support::{TestBroker, next, or_timeout, queue, send_text, text, try_receive_text};

#[track_caller]
fn assert_invalid(error: &JmsError, destination: &Destination, fragment: &str) {
    let JmsError::Provider(ProviderError::InvalidDestination {
        destination: reported,
        reason,
    }) = error
    else {
        panic!("{error:?}");
    };
    assert_eq!(*reported, destination.to_string());
    assert!(reason.contains(fragment), "{reason}");
}

/// Sends `text` as a request whose `JMSReplyTo` header is the destination `replies`.
async fn request(session: &Session, to: &Destination, replies: &Destination, text: &str) {
    let mut request = Message::from_text(text);
    request.headers_mut().reply_to = Some(replies.clone());
    session
        .send(to, &request, &SendOptions::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn concurrent_requesters_get_their_own_replies_without_leaking_temporary_queues() {
    let broker = TestBroker::start();
    let requests = queue("requests");
    let responder = broker.session(Transacted).await;
    let consumer = responder.create_consumer(&requests).await.unwrap();
    let responder_task = tokio::spawn(async move {
        for _ in 0..50 * 4 {
            let request = next(&consumer).await;
            let reply_to = request.headers().reply_to.clone().unwrap();
            send_text(
                &responder,
                &reply_to,
                &format!("{} answered", text(&request)),
            )
            .await;
            responder.commit().await.unwrap();
        }
    });
    let requesters = (0..50).map(|number| {
        let connection = broker.connect();
        let requests = requests.clone();
        async move {
            let session = connection.await.create_session(Auto).await.unwrap();
            for call in 0..4 {
                let replies = session.create_temporary_queue().await.unwrap();
                let consumer = session.create_consumer(&replies).await.unwrap();
                request(&session, &requests, &replies, &format!("{number}.{call}")).await;
                let reply = next(&consumer).await;
                assert_eq!(text(&reply), format!("{number}.{call} answered"));
                consumer.close().await.unwrap();
                if call % 2 == 0 {
                    replies.delete().await.unwrap();
                }
            }
        }
    });

    // Run all requesters concurrently.
    let mut running: Vec<_> = requesters.map(Box::pin).collect();
    let all = poll_fn(|cx| {
        running.retain_mut(|requester| requester.as_mut().poll(cx).is_pending());
        if running.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    });
    or_timeout(all).await;
    or_timeout(responder_task).await.unwrap();
    assert_eq!(broker.broker.destinations(), [requests]);
    assert_eq!(broker.broker.memory_used(), 0);
}

#[tokio::test]
async fn transaction_can_commit_after_a_send_to_a_deleted_temporary_queue_fails() {
    let broker = TestBroker::start();
    let (requests, audit) = (queue("requests"), queue("audit"));
    let requester = broker.session(Auto).await;
    let replies = requester.create_temporary_queue().await.unwrap();
    request(&requester, &requests, &replies, "m1").await;
    replies.delete().await.unwrap();
    let responder = broker.session(Transacted).await;
    let consumer = responder.create_consumer(&requests).await.unwrap();
    let received = next(&consumer).await;
    send_text(&responder, &audit, "audited").await;
    let reply_to = received.headers().reply_to.clone().unwrap();
    let error = responder
        .send(
            &reply_to,
            &Message::from_text("late"),
            &SendOptions::default(),
        )
        .await
        .unwrap_err();
    assert_invalid(&error, &replies, "does not exist");

    responder.commit().await.unwrap();
    assert_eq!(broker.stats(&requests).acknowledged, 1);
    assert_eq!(broker.stats(&audit).pending, 1);
    assert_eq!(
        broker.broker.destinations(),
        [audit, requests],
        "the send must not recreate the queue"
    );
}

#[tokio::test]
async fn commit_discards_a_reply_if_the_requester_has_closed_its_connection() {
    let broker = TestBroker::start();
    let requests = queue("requests");
    let requester = broker.session(Auto).await;
    let replies = requester.create_temporary_queue().await.unwrap();
    request(&requester, &requests, &replies, "m1").await;
    let responder = broker.session(Transacted).await;
    let consumer = responder.create_consumer(&requests).await.unwrap();
    let producer = responder.create_producer(Some(&replies)).await.unwrap();
    next(&consumer).await;
    producer.send(&Message::from_text("reply")).await.unwrap();
    requester.connection().close().await.unwrap();
    responder.commit().await.unwrap();
    assert_eq!(broker.stats(&requests).acknowledged, 1);
    assert_invalid(
        &producer
            .send(&Message::from_text("next"))
            .await
            .unwrap_err(),
        &replies,
        "does not exist",
    );
    responder.commit().await.unwrap();
    assert_eq!(broker.broker.destinations(), [requests]);
    assert_eq!(broker.broker.memory_used(), 0);
}

#[tokio::test]
async fn other_connections_can_send_to_a_temporary_destination_but_cannot_consume_from_it() {
    let broker = TestBroker::start();
    let owner = broker.session(Auto).await;
    let other = broker.session(Auto).await;
    let replies = owner.create_temporary_queue().await.unwrap();
    let owned_by = format!("belongs to connection {}", owner.connection().id());
    assert_invalid(
        &other.create_consumer(&replies).await.unwrap_err(),
        &replies,
        &owned_by,
    );
    assert_invalid(
        &other.create_browser(&replies).await.unwrap_err(),
        &replies,
        &owned_by,
    );
    send_text(&other, &replies, "m1").await;
    // Any session of the owning connection can consume.
    let sibling = owner.connection().create_session(Client).await.unwrap();
    let consumer = sibling.create_consumer(&replies).await.unwrap();
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("m1"));
}

#[tokio::test]
async fn deleting_a_temporary_queue_fails_if_it_has_a_consumer_or_is_already_deleted() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    let replies = session.create_temporary_queue().await.unwrap();
    let consumer = session.create_consumer(&replies).await.unwrap();
    assert_invalid(
        &replies.delete().await.unwrap_err(),
        &replies,
        "still has consumers (1)",
    );

    send_text(&session, &replies, "m1").await;
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("m1"));
    drop(consumer);
    replies.delete().await.unwrap();
    assert_invalid(
        &replies.delete().await.unwrap_err(),
        &replies,
        "does not exist",
    );
    assert_invalid(
        &session.create_consumer(&replies).await.unwrap_err(),
        &replies,
        "does not exist",
    );
}

#[tokio::test]
async fn temporary_destination_outlives_its_handle_but_not_its_connection() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    let replies = session.create_temporary_queue().await.unwrap();
    let name = replies.destination().clone();
    drop(replies);
    send_text(&session, &name, "m1").await;
    let consumer = session.create_consumer(&name).await.unwrap();
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("m1"));

    let connection = session.connection();
    let temporary_topic = session.create_temporary_topic().await.unwrap();
    connection.close().await.unwrap();
    assert!(broker.broker.destinations().is_empty());
    assert!(matches!(
        temporary_topic.delete().await,
        Err(JmsError::IllegalState { .. })
    ));
    assert!(matches!(
        session.create_temporary_queue().await,
        Err(JmsError::IllegalState { .. })
    ));
    assert!(matches!(
        consumer.receive_no_wait().await,
        Err(JmsError::IllegalState { .. })
    ));
}

#[tokio::test]
async fn temporary_topic_delivers_to_every_consumer_on_the_owning_connection() {
    let broker = TestBroker::start();
    let (session, other) = (broker.session(Auto).await, broker.session(Auto).await);
    let news = session.create_temporary_topic().await.unwrap();
    let consumers = [
        session.create_consumer(&news).await.unwrap(),
        session.create_consumer(&news).await.unwrap(),
    ];
    assert!(other.create_consumer(&news).await.is_err());
    send_text(&other, &news, "m1").await;
    for consumer in &consumers {
        assert_eq!(try_receive_text(consumer).await.as_deref(), Some("m1"));
    }
}

#[tokio::test]
async fn closing_a_requester_connection_does_not_affect_replies_to_other_requesters() {
    let broker = TestBroker::start();
    let requests = queue("requests");
    let mut waiting = Vec::new();
    for number in 0..50 {
        let session = broker.session(Auto).await;
        let replies = session.create_temporary_queue().await.unwrap();
        let consumer = session.create_consumer(&replies).await.unwrap();
        request(&session, &requests, &replies, &format!("m{number}")).await;
        waiting.push((session, consumer));
    }

    let (closed_session, consumer) = waiting.swap_remove(7);
    drop(consumer);
    closed_session.connection().close().await.unwrap();
    let responder = broker.session(Auto).await;
    let consumer = responder
        .create_consumer_with_prefetch(&requests, 100)
        .await
        .unwrap();
    let mut rejected = 0;
    for _ in 0..50 {
        let received = next(&consumer).await;
        let reply = Message::from_text(text(&received));
        let reply_to = received.headers().reply_to.clone().unwrap();
        let sent = responder
            .send(&reply_to, &reply, &SendOptions::default())
            .await;
        rejected += usize::from(sent.is_err());
    }

    assert_eq!(rejected, 1);
    for (_, consumer) in &waiting {
        assert!(try_receive_text(consumer).await.is_some());
    }
}
