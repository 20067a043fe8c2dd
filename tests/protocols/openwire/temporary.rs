//! Tests of temporary destinations and their advisories.

use corriere_activemq::Structure;
use corriere_activemq::structures::{
    self as wire, AckType, ConsumerId, DestinationInfo, DestinationOperation, Message,
};
use corriere_core::DestinationKind;

use crate::openwire::peer::{Peer, topic};
use crate::openwire::server::Server;

const TEMP_ADVISORIES: &str = "ActiveMQ.Advisory.TempQueue,ActiveMQ.Advisory.TempTopic";

/// Builds the name of a temporary destination owned by `peer`.
fn temporary(peer: &Peer, kind: DestinationKind, number: u32) -> wire::Destination {
    wire::Destination::new(kind, &format!("{}:{number}", peer.connection))
}

fn change(
    destination: &wire::Destination,
    operation_type: DestinationOperation,
) -> DestinationInfo {
    DestinationInfo {
        destination: Some(destination.clone()),
        operation_type,
        ..Default::default()
    }
}

/// Reads the next dispatch, which must be a destination advisory addressed to `consumer`. Returns
/// the destination, whether it was added or removed, and the advisory message.
async fn advisory(
    peer: &mut Peer,
    consumer: &ConsumerId,
) -> (wire::Destination, DestinationOperation, Message) {
    let dispatch = peer.dispatch().await;
    assert_eq!(&dispatch.consumer_id, consumer);
    let message = *dispatch.message.unwrap();
    assert_eq!(message.message_type.as_deref(), Some("Advisory"));
    let Some(Structure::DestinationInfo(info)) = &message.data_structure else {
        panic!("expected DestinationInfo")
    };
    let destination = info.destination.clone().unwrap();
    assert_eq!(
        info.connection_id.as_ref().map(|id| &*id.value),
        destination.owner()
    );
    (destination, info.operation_type, message)
}

#[tokio::test]
async fn reply_reaches_temporary_queue() {
    let server = Server::start().await;
    let mut requester = server.client().await;
    requester.session(1).await;
    let replies = temporary(&requester, DestinationKind::TemporaryQueue, 1);
    requester
        .request(change(&replies, DestinationOperation::Add))
        .await;
    let consumer = requester.consumer((1, 1), &replies, 10).await;
    let mut replier = server.client().await;
    replier.open_and_send(&replies, &["yes"]).await;
    let reply = requester.dispatches(&["yes"]).await.remove(0);
    assert_eq!(reply.destination, Some(replies.clone()));
    requester.settle(&reply).await;

    let remove = change(&replies, DestinationOperation::Remove);
    let (class, _) = requester.expect_rejection(remove.clone()).await;
    assert_eq!(
        class, "javax.jms.InvalidDestinationException",
        "queue still has a consumer"
    );
    requester.request(Peer::remove_info(consumer, -1)).await;
    requester.request(remove).await;
    let message = replier.text(&replies, "too late", true);
    assert_eq!(
        replier.expect_rejection(message).await.0,
        "javax.jms.InvalidDestinationException"
    );
}

#[tokio::test]
async fn only_the_owner_can_create_delete_or_consume_from_a_temporary_queue() {
    let server = Server::start().await;
    let mut owner = server.client().await;
    let replies = temporary(&owner, DestinationKind::TemporaryQueue, 1);
    let mut other = server.client().await;
    other.session(1).await;
    for operation in [DestinationOperation::Add, DestinationOperation::Remove] {
        let (class, message) = other.expect_rejection(change(&replies, operation)).await;
        assert_eq!(class, "javax.jms.IllegalStateException");
        assert!(message.contains(&*owner.connection.value), "{message}");
    }

    let consumer = other.consumer_info((1, 1), &replies, 10);
    let (class, _) = other.expect_rejection(consumer.clone()).await;
    assert_eq!(
        class, "javax.jms.InvalidDestinationException",
        "queue does not exist"
    );

    owner
        .request(change(&replies, DestinationOperation::Add))
        .await;
    let (class, _) = other.expect_rejection(consumer).await;
    assert_eq!(
        class, "javax.jms.InvalidDestinationException",
        "queue belongs to another connection"
    );

    let unowned = wire::Destination::new(DestinationKind::TemporaryQueue, "unowned");
    let (class, _) = other
        .expect_rejection(change(&unowned, DestinationOperation::Add))
        .await;
    assert_eq!(class, "javax.jms.IllegalStateException");
}

#[tokio::test]
async fn advisories_report_existing_added_and_removed_destinations() {
    let server = Server::start().await;
    let mut owner = server.client().await;
    let first = temporary(&owner, DestinationKind::TemporaryQueue, 1);
    owner
        .request(change(&first, DestinationOperation::Add))
        .await;

    let mut watcher = server.client().await;
    // Use the implicit session, as the Java client does.
    let consumer = watcher
        .consumer((-1, 1), &topic(TEMP_ADVISORIES), 1_000)
        .await;
    let (destination, operation, message) = advisory(&mut watcher, &consumer).await;
    assert_eq!(
        (destination, operation),
        (first.clone(), DestinationOperation::Add)
    );
    assert_eq!(
        message.destination,
        Some(topic("ActiveMQ.Advisory.TempQueue"))
    );

    let second = temporary(&owner, DestinationKind::TemporaryTopic, 2);
    owner
        .request(change(&second, DestinationOperation::Add))
        .await;
    let (destination, operation, message) = advisory(&mut watcher, &consumer).await;
    assert_eq!(
        (destination, operation),
        (second.clone(), DestinationOperation::Add)
    );
    assert_eq!(
        message.destination,
        Some(topic("ActiveMQ.Advisory.TempTopic"))
    );
    // Acks for advisories are accepted.
    let dispatch = wire::MessageDispatch {
        consumer_id: consumer.clone(),
        message: Some(Box::new(message)),
        ..Default::default()
    };
    watcher
        .request(Peer::ack(AckType::Standard, &dispatch, &dispatch, None))
        .await;

    owner
        .request(change(&second, DestinationOperation::Remove))
        .await;
    let (destination, operation, _) = advisory(&mut watcher, &consumer).await;
    assert_eq!(
        (destination, operation),
        (second, DestinationOperation::Remove)
    );
    drop(owner);
    let (destination, operation, _) = advisory(&mut watcher, &consumer).await;
    assert_eq!(
        (destination, operation),
        (first, DestinationOperation::Remove)
    );
}

#[tokio::test]
async fn advisories_are_sent_only_to_open_consumers_of_the_matching_advisory_topic() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    let existing = temporary(&peer, DestinationKind::TemporaryQueue, 1);
    peer.request(change(&existing, DestinationOperation::Add))
        .await;
    let queues = peer
        .consumer((-1, 1), &topic("ActiveMQ.Advisory.TempQueue"), 1_000)
        .await;
    assert_eq!(advisory(&mut peer, &queues).await.0, existing);

    let topics = peer
        .consumer((-1, 2), &topic("ActiveMQ.Advisory.TempTopic"), 1_000)
        .await;
    assert!(peer.is_idle().await, "no temporary topic exists");
    // A consumer that is opened later also receives advisories for the existing destinations.
    let both = peer.consumer((-1, 3), &topic(TEMP_ADVISORIES), 1_000).await;
    assert_eq!(advisory(&mut peer, &both).await.0, existing);

    peer.request(Peer::remove_info(both, -1)).await;
    let added = temporary(&peer, DestinationKind::TemporaryTopic, 2);
    peer.request(change(&added, DestinationOperation::Add))
        .await;
    assert_eq!(advisory(&mut peer, &topics).await.0, added);
    assert!(peer.is_idle().await);
}

#[tokio::test]
async fn removing_advisory_consumer_twice_fails() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    let consumer = peer.consumer((-1, 1), &topic(TEMP_ADVISORIES), 1_000).await;
    peer.request(Peer::remove_info(consumer.clone(), -1)).await;
    assert_eq!(
        peer.expect_rejection(Peer::remove_info(consumer, -1))
            .await
            .0,
        "javax.jms.IllegalStateException"
    );
}

#[tokio::test]
async fn new_client_learns_of_existing_destinations_in_batches_and_of_a_reply_queue_in_time() {
    let server = Server::start().await;
    let mut owner = server.client().await;
    // Names of equal length sort by number.
    let names: Vec<_> = (1_000..2_100)
        .map(|it| temporary(&owner, DestinationKind::TemporaryQueue, it))
        .collect();
    for name in &names {
        owner
            .send_oneway(change(name, DestinationOperation::Add))
            .await;
    }
    owner.session(1).await;
    owner.producer(1, 1).await;
    let requests = crate::openwire::peer::queue("requests");
    let request = Message {
        reply_to: names.last().cloned(),
        ..owner.text(&requests, "question", false)
    };
    owner.request(request).await;

    let mut watcher = server.client().await;
    let consumer = watcher
        .consumer((-1, 1), &topic(TEMP_ADVISORIES), 1_000)
        .await;
    for name in &names[..1_000] {
        assert_eq!(advisory(&mut watcher, &consumer).await.0, *name);
    }
    assert!(watcher.is_idle().await);
    watcher.consumer((-1, 2), &requests, 1).await;
    assert_eq!(advisory(&mut watcher, &consumer).await.0, names[1_099]);
    watcher.dispatches(&["question"]).await;
    let ack = wire::MessageAck {
        consumer_id: consumer.clone(),
        message_count: 751,
        ..Default::default()
    };
    watcher.request(ack).await;
    for name in &names[1_000..] {
        assert_eq!(advisory(&mut watcher, &consumer).await.0, *name);
    }
    assert!(watcher.is_idle().await);
}
