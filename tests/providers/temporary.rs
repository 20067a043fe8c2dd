//! Tests the ownership and deletion of temporary destinations, and the events that announce their
//! creation and deletion.

use std::sync::Arc;

use corriere_core::id::ProducerId;
use corriere_core::provider::{
    Capability, Command, Confirmation, Event, ProviderError, SendMessage,
};
use corriere_core::{Destination, DestinationKind, Message, MessageId};

use crate::peer::{Peer, or_timeout, send_text};
use crate::spi::{Client, SESSION, assert_unsupported};

over_each_peer! {
    reply_reaches_temporary_queue,
    only_the_owning_connection_can_consume_from_a_temporary_queue,
    temporary_queue_cannot_be_deleted_while_in_use_and_rejects_sends_once_deleted,
    client_is_notified_of_existing_new_and_deleted_temporary_destinations
        except RabbitMq "Unsupported(Events)"
        except Postgres "Unsupported(Events)",
    message_sent_to_a_temporary_topic_reaches_all_consumers,
    temporary_reply_queue_can_be_reused_for_many_requests,
}

/// Creates a temporary queue or topic. Returns `None` if the broker does not support temporary
/// destinations.
async fn temporary(client: &Client, kind: DestinationKind) -> Option<Destination> {
    let destination = Destination::temporary(kind, &format!("{}:1", client.id)).unwrap();
    let created = client
        .request(Command::CreateTemporary { destination })
        .await;
    if !client.supports(Capability::TemporaryDestinations) {
        assert_unsupported(created);
        return None;
    }
    match created.unwrap() {
        Confirmation::Created(destination) => Some(destination),
        other => panic!("{other:?}"),
    }
}

async fn reply_reaches_temporary_queue(peer: &Peer) {
    let q = peer.queue("q");
    let client = Client::connect(peer).await;
    let Some(replies) = temporary(&client, DestinationKind::TemporaryQueue).await else {
        return;
    };
    client.consume(1, &replies).await.unwrap();
    let session = peer.session(corriere_core::AcknowledgeMode::Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut request = Message::from_text("what is it?");
    request.headers_mut().reply_to = Some(replies);
    or_timeout(session.send(&q, &request, &corriere_core::SendOptions::default()))
        .await
        .unwrap();
    let request = crate::peer::next(&consumer).await;
    let reply_to = request.headers().reply_to.clone().unwrap();
    send_text(&session, &reply_to, "a crab").await;
    assert_eq!(client.texts(1).await, ["a crab"]);
}

async fn only_the_owning_connection_can_consume_from_a_temporary_queue(peer: &Peer) {
    let (owner, other) = (Client::connect(peer).await, Client::connect(peer).await);
    let Some(queue) = temporary(&owner, DestinationKind::TemporaryQueue).await else {
        return;
    };
    let error = other.consume(1, &queue).await.unwrap_err();
    assert!(
        matches!(error, ProviderError::InvalidDestination { .. }),
        "{error}"
    );
    owner.consume(1, &queue).await.unwrap();
}

async fn send(client: &Client, destination: &Destination) -> Result<Confirmation, ProviderError> {
    let producer = ProducerId(7);
    let identity: Arc<str> = format!("{}:{SESSION}:{producer}", client.id).into();
    let open = Command::OpenProducer {
        producer,
        session: SESSION,
        identity: Arc::clone(&identity),
        destination: None,
    };
    client.request(open).await.unwrap();
    let mut message = Message::from_text("m");
    message.headers_mut().destination = Some(destination.clone());
    message.headers_mut().message_id = Some(MessageId::new(identity, 1));
    let send = SendMessage {
        producer,
        message: Arc::new(message),
        transaction: None,
        timeout: None,
    };
    client.request(Command::Send(send)).await
}

async fn temporary_queue_cannot_be_deleted_while_in_use_and_rejects_sends_once_deleted(
    peer: &Peer,
) {
    let client = Client::connect(peer).await;
    let Some(queue) = temporary(&client, DestinationKind::TemporaryQueue).await else {
        return;
    };
    client.consume(1, &queue).await.unwrap();
    let delete = || Command::DeleteTemporary {
        destination: queue.clone(),
    };
    let error = client.request(delete()).await.unwrap_err();
    assert!(
        matches!(error, ProviderError::InvalidDestination { .. }),
        "{error}"
    );

    let subscription = corriere_core::id::SubscriptionId(1);
    client
        .request(Command::CloseSubscription {
            subscription,
            last_delivered: 0,
        })
        .await
        .unwrap();
    client.request(delete()).await.unwrap();
    let error = send(&client, &queue).await.unwrap_err();
    assert!(
        matches!(error, ProviderError::InvalidDestination { .. }),
        "{error}"
    );
}

async fn client_is_notified_of_existing_new_and_deleted_temporary_destinations(peer: &Peer) {
    let (owner, watcher) = (Client::connect(peer).await, Client::connect(peer).await);
    let Some(queue) = temporary(&owner, DestinationKind::TemporaryQueue).await else {
        return;
    };
    watcher.request(Command::WatchEvents).await.unwrap();
    let is_change = |expected: &Destination, should_exist: bool| {
        let expected = expected.clone();
        move |event: &Event| matches!(event, Event::DestinationChanged { destination, exists } if *destination == expected && *exists == should_exist)
    };
    let events = watcher.sink.events.lock().unwrap().clone();
    assert!(
        events.iter().any(is_change(&queue, true)),
        "the existing queue was not reported: {events:?}"
    );

    let topic = Destination::temporary(DestinationKind::TemporaryTopic, &format!("{}:2", owner.id))
        .unwrap();
    owner
        .request(Command::CreateTemporary {
            destination: topic.clone(),
        })
        .await
        .unwrap();
    watcher
        .wait_for_event("the topic creation event", is_change(&topic, true))
        .await;
    owner
        .request(Command::DeleteTemporary {
            destination: queue.clone(),
        })
        .await
        .unwrap();
    watcher
        .wait_for_event("the queue deletion event", is_change(&queue, false))
        .await;

    // Closing the connection deletes the topic.
    owner.request(Command::Close).await.unwrap();
    watcher
        .wait_for_event("the topic deletion event", is_change(&topic, false))
        .await;
}

async fn message_sent_to_a_temporary_topic_reaches_all_consumers(peer: &Peer) {
    let client = Client::connect(peer).await;
    let Some(topic) = temporary(&client, DestinationKind::TemporaryTopic).await else {
        return;
    };
    client.consume(1, &topic).await.unwrap();
    client.consume(2, &topic).await.unwrap();
    let session = peer.session(corriere_core::AcknowledgeMode::Auto).await;
    send_text(&session, &topic, "m1").await;
    assert_eq!(client.texts(2).await, ["m1", "m1"]);
}

async fn temporary_reply_queue_can_be_reused_for_many_requests(peer: &Peer) {
    let q = peer.queue("q");
    let requester = peer.session(corriere_core::AcknowledgeMode::Auto).await;
    let replies = or_timeout(requester.create_temporary_queue())
        .await
        .unwrap();
    let reply_consumer = or_timeout(requester.create_consumer(&replies))
        .await
        .unwrap();
    let responder = peer
        .session(corriere_core::AcknowledgeMode::Transacted)
        .await;
    let requests = or_timeout(responder.create_consumer(&q)).await.unwrap();
    let options = corriere_core::SendOptions::default();
    let send_requests = async {
        for number in 1..=30 {
            let mut request = Message::from_text(format!("m{number}"));
            request.headers_mut().reply_to = Some(replies.destination().clone());
            or_timeout(requester.send(&q, &request, &options))
                .await
                .unwrap();
            let reply = crate::peer::next(&reply_consumer).await;
            assert_eq!(crate::peer::text(&reply), format!("re: m{number}"));
        }
    };
    let send_replies = async {
        for _ in 1..=30 {
            let request = crate::peer::next(&requests).await;
            let reply = Message::from_text(format!("re: {}", crate::peer::text(&request)));
            let reply_to = request.headers().reply_to.clone().unwrap();
            or_timeout(responder.send(&reply_to, &reply, &options))
                .await
                .unwrap();
            or_timeout(responder.commit()).await.unwrap();
        }
    };
    tokio::join!(send_requests, send_replies);
    or_timeout(reply_consumer.close()).await.unwrap();
    or_timeout(replies.delete()).await.unwrap();
}
