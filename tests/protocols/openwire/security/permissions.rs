use std::time::Duration;

use corriere::broker::BrokerAccess;
use corriere_activemq::Structure;
use corriere_activemq::structures::{
    self as wire, DestinationInfo, DestinationOperation, TransactionOperation,
};
use corriere_core::message::{BRIDGE_DUPLICATE_ID, BRIDGE_MARKER};
use corriere_core::provider::ProviderError;
use corriere_core::schedule::{MANAGEMENT_TOPIC, SchedulerAction, SchedulerRequest};
use corriere_core::{
    AcknowledgeMode, ConsumerOptions, Destination, DestinationKind, Message, RedeliveryOverrides,
    SendOptions,
};
use corriere_tests::client_helpers::{next, queue, send_text, text};

use super::*;
use crate::openwire::log::{capture_warnings, logged};

fn is_allowed<T>(result: Result<T, JmsError>) -> bool {
    match result {
        Ok(_) => true,
        Err(JmsError::Provider(ProviderError::Security { .. })) => false,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn most_specific_permission_rule_takes_precedence_for_each_operation() {
    capture_warnings();
    for (column, user) in ["system", "user", "guest"].into_iter().enumerate() {
        let app = start_example(&format!("matrix-{user}")).await;
        let connection = connect_as(&app, user).await.unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        let mut peer = peer(&app).await;
        peer.request(login(&peer, user)).await;
        for (name, permissions) in [
            ("queue://USERS.A", ["rwa", "rwa", ""]),
            ("queue://USERS.AUDIT", ["rwa", "w", ""]),
            ("queue://GUEST.A", ["rwa", "wa", "rwa"]),
            ("queue://TEST.Q", ["rwa", "", "rw"]),
            ("topic://TEST.Q", ["rwa", "", ""]),
            ("topic://USERS.AUDIT", ["rwa", "rwa", ""]),
        ] {
            let destination: Destination = name.parse().unwrap();
            let [read, write, admin] =
                ['r', 'w', 'a'].map(|letter| permissions[column].contains(letter));
            let delete = DestinationInfo {
                destination: Some((&destination).into()),
                operation_type: DestinationOperation::Remove,
                ..DestinationInfo::default()
            };
            let request = peer.send_request(delete).await;
            assert_eq!(
                matches!(peer.response(request).await, Structure::Response(_)),
                admin,
                "{user} {name}"
            );
            assert_eq!(
                is_allowed(session.create_consumer(&destination).await),
                read,
                "{user} {name}"
            );
            if !destination.is_topic() {
                assert_eq!(
                    is_allowed(session.create_browser(&destination).await),
                    read,
                    "{user} {name}"
                );
            }
            assert_eq!(
                is_allowed(session.create_producer(Some(&destination)).await),
                write,
                "{user} {name}"
            );
            let sent = session
                .send(
                    &destination,
                    &Message::from_text("x"),
                    &SendOptions::default(),
                )
                .await;
            assert_eq!(is_allowed(sent), write, "{user} {name}");
            let exists = app.broker().unwrap().destinations().contains(&destination);
            assert!(
                read || write || !exists,
                "denied operations of {user} created {name}"
            );
        }
        assert_eq!(
            is_allowed(session.create_temporary_queue().await),
            user != "guest"
        );
    }
    let denial = "user `user` has no read permission on queue://USERS.AUDIT (rule `audit`)";
    assert!(logged().contains(denial));
    assert!(!logged().contains(PASSWORD));
}

#[tokio::test]
async fn dead_lettering_needs_no_permission_on_the_dead_letter_queue() {
    let app = start_example("secure-dlq").await;
    let (source, dead_letters) = (queue("TEST.Q"), queue("DLQ.TEST.Q"));
    let (guest, admin) = (
        connect_as(&app, "guest").await.unwrap(),
        connect_as(&app, "system").await.unwrap(),
    );
    let admin_session = admin.create_session(AcknowledgeMode::Auto).await.unwrap();
    let admin_consumer = admin_session.create_consumer(&dead_letters).await.unwrap();
    let session = guest
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    let expiring = SendOptions::default().with_time_to_live(Duration::from_millis(50));
    session
        .send(&source, &Message::from_text("expired"), &expiring)
        .await
        .unwrap();
    send_text(&session, &source, "failed").await;
    session.commit().await.unwrap();
    assert_eq!(text(next(&admin_consumer).await.message()), "expired");

    let consumer = session.create_consumer(&source).await.unwrap();
    next(&consumer).await;
    session.rollback().await.unwrap();
    assert_eq!(text(next(&admin_consumer).await.message()), "failed");
    assert_fails(
        session.create_consumer(&dead_letters).await,
        "no rule matches",
    );
}

#[tokio::test]
async fn scheduler_requests_need_permissions_on_their_target_and_reply_destinations() {
    use SchedulerAction::{Browse, Remove, RemoveAll};
    let app = start_example("secure-scheduler").await;
    let session = connect_as(&app, "user")
        .await
        .unwrap()
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let topic = Destination::topic(MANAGEMENT_TOPIC).unwrap();
    for (action, destination, expected) in [
        (Browse(queue("USERS.REPLIES")), Some("USERS.A"), true),
        (Browse(queue("USERS.REPLIES")), Some("USERS.AUDIT"), false),
        (Browse(queue("USERS.REPLIES")), None, false),
        (Browse(queue("TEST.Q")), Some("USERS.A"), false),
        (Remove("ID:a:1".to_owned()), Some("USERS.AUDIT"), true),
        (Remove("ID:a:1".to_owned()), Some("TEST.Q"), false),
        (RemoveAll, Some("USERS.AUDIT"), false),
        (RemoveAll, Some("USERS.A"), true),
    ] {
        let request = SchedulerRequest::new(action, destination.map(queue));
        let sent = session
            .send(&topic, &request.to_message(), &SendOptions::default())
            .await;
        assert_eq!(is_allowed(sent), expected, "{request:?}");
    }
}

#[tokio::test]
async fn denied_send_rolls_back_its_transaction() {
    let app = start_example("denied-transaction").await;
    let mut peer = peer(&app).await;
    peer.request(login(&peer, "guest")).await;
    peer.session(1).await;
    peer.producer(1, 1).await;
    peer.request(peer.transaction(1, TransactionOperation::Begin))
        .await;
    let [allowed, denied] = ["TEST.Q", "SECRET"].map(|name| wire::Message {
        transaction_id: Some(peer.transaction_id(1)),
        ..peer.text(&crate::openwire::peer::queue(name), "x", true)
    });
    peer.request(allowed).await;
    peer.expect_rejection(denied).await;
    let (class, _) = peer
        .expect_rejection(peer.transaction(1, TransactionOperation::CommitOnePhase))
        .await;
    assert_eq!(class, "javax.jms.TransactionRolledBackException");
    assert_eq!(
        app.broker()
            .unwrap()
            .counts(&queue("TEST.Q"))
            .unwrap_or_default()
            .pending,
        0
    );
}

#[tokio::test]
async fn user_cannot_take_over_another_users_durable_subscription_by_reusing_the_client_id() {
    let app = start_example("durable-owner").await;
    let topic = Destination::topic("USERS.NEWS").unwrap();
    let owner = connect_as(&app, "system").await.unwrap();
    let session = owner.create_session(AcknowledgeMode::Auto).await.unwrap();
    session
        .create_durable_consumer(&topic, "news")
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    send_text(&session, &topic, "private").await;
    owner.close().await.unwrap();

    let intruder = connect_as(&app, "user").await.unwrap();
    let session = intruder
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    assert_fails(session.unsubscribe("news").await, "not found");
    let consumer = session
        .create_durable_consumer(&topic, "news")
        .await
        .unwrap();
    assert!(consumer.receive_no_wait().await.unwrap().is_none());

    let owner = connect_as(&app, "system").await.unwrap();
    let session = owner.create_session(AcknowledgeMode::Auto).await.unwrap();
    assert_eq!(
        text(
            next(
                &session
                    .create_durable_consumer(&topic, "news")
                    .await
                    .unwrap()
            )
            .await
            .message()
        ),
        "private"
    );
}

#[tokio::test]
async fn user_cannot_take_over_resources_owned_by_another_user() {
    let app = start_example("takeover").await;
    let orders = crate::openwire::peer::queue("USERS.A");
    let mut owner = peer(&app).await;
    owner.request(login(&owner, "system")).await;
    let replies = wire::Destination::new(
        DestinationKind::TemporaryQueue,
        format!("{}:1", owner.connection).as_str(),
    );
    let create = DestinationInfo {
        destination: Some(replies.clone()),
        operation_type: DestinationOperation::Add,
        ..DestinationInfo::default()
    };
    owner.request(create.clone()).await;
    let forged = ConnectionInfo {
        password: None,
        ..login(&owner, "system")
    };
    assert_eq!(
        peer(&app).await.expect_rejection(forged).await.0,
        "java.lang.SecurityException"
    );
    owner.open_and_send(&orders, &["still connected"]).await;

    let mut other = peer(&app).await;
    other.request(login(&other, "user")).await;
    other.open_and_send(&replies, &["reply"]).await;
    let (_, reason) = other
        .expect_rejection(other.consumer_info((1, 1), &replies, 1))
        .await;
    assert!(reason.contains("only its owner"), "{reason}");

    owner
        .request(Peer::remove_info(owner.connection.clone(), -1))
        .await;
    let mut successor = peer(&app).await;
    successor.request(login(&owner, "user")).await;
    let (_, reason) = successor.expect_rejection(create).await;
    assert!(
        reason.contains("another user's temporary destination"),
        "{reason}"
    );
}

#[tokio::test]
async fn users_with_the_same_connection_and_message_ids_do_not_affect_each_other() {
    let app = start_example("same-ids").await;
    let orders = crate::openwire::peer::queue("USERS.A");
    let (mut attacker, mut victim) = (peer(&app).await, peer(&app).await);
    attacker.connection = victim.connection.clone();
    for (client, user) in [(&mut attacker, "user"), (&mut victim, "system")] {
        client.request(login(client, user)).await;
        client.open_and_send(&orders, &[]).await;
        let mut message = client.text(&orders, user, true);
        // Claiming to be the victim does not help either.
        message.user_id = Some("system".into());
        client.request(message).await;
    }

    attacker.request(wire::FlushCommand::default()).await;
    victim.consumer((1, 1), &orders, 2).await;
    let received = victim.dispatches(&["user", "system"]).await;
    let ids: Vec<_> = received
        .iter()
        .map(|it| {
            it.message
                .as_ref()
                .unwrap()
                .message_id
                .as_ref()
                .unwrap()
                .to_string()
        })
        .collect();
    assert_eq!(ids[0], ids[1]);
}

#[tokio::test]
async fn broker_checks_permissions_for_xa_transactions_and_advisory_topics() {
    let keys = format!(
        "listen = ['tcp://127.0.0.1:0']\nxa_groups = ['jta']
         users.first = {{ password = '{PASSWORD}', groups = ['jta'] }}
         users.second = {{ password = '{PASSWORD}', groups = ['jta'] }}
         users.guest = {{ password = '{PASSWORD}' }}
         permissions.events = {{ topic = 'ActiveMQ.Advisory.>', read = ['jta'] }}"
    );
    let app = start("xa-permissions", &keys).await;
    let open = async |user| {
        connect_as(&app, user)
            .await
            .unwrap()
            .create_xa_session()
            .await
            .unwrap()
    };
    let (first, second, guest) = (
        open("first").await,
        open("second").await,
        open("guest").await,
    );
    let connections = Destination::topic("ActiveMQ.Advisory.Connection").unwrap();
    assert!(is_allowed(first.create_consumer(&connections).await));
    assert!(!is_allowed(guest.create_consumer(&connections).await));

    let xid = corriere_core::Xid {
        format: 1,
        global: "g".into(),
        branch: "b".into(),
    };
    first.start(&xid).await.unwrap();
    first.end(&xid).await.unwrap();
    for result in [
        guest.start(&xid).await,
        guest.rollback(&xid).await,
        guest.recover().await.map(drop),
    ] {
        assert_fails(result, "broker.xa_groups");
    }
    second.start(&xid).await.unwrap();
    send_text(&second, &queue("SECRET"), "x").await;
    second.end(&xid).await.unwrap();
    assert_fails(first.prepare(&xid).await, "no write permission");
}

#[tokio::test]
async fn sending_as_a_bridge_needs_the_admin_permission() {
    let app = start_example("imitated-bridge").await;
    let mut peer = peer(&app).await;
    peer.request(login(&peer, "guest")).await;
    peer.session(1).await;
    peer.producer(1, 1).await;
    let mut forged = Message::from_text("forged");
    forged
        .set_property(BRIDGE_DUPLICATE_ID, "ID:alice:1")
        .unwrap();
    for (name, is_admin) in [("TEST.Q", false), ("GUEST.A", true)] {
        let mut message = peer.message(&(&queue(name)).into(), &forged, true);
        let producer = message
            .message_id
            .as_mut()
            .unwrap()
            .producer_id
            .as_mut()
            .unwrap();
        producer.connection_id = format!("ID:eve{BRIDGE_MARKER}far").into();
        let request = peer.send_request(message).await;
        assert_eq!(
            matches!(peer.response(request).await, Structure::Response(_)),
            is_admin,
            "{name}"
        );
    }
}

#[tokio::test]
async fn names_with_a_line_feed_cannot_forge_a_line_in_an_applications_own_log() {
    const FORGED: &str = "x\nFORGED";
    capture_warnings();
    let app = start_example("forged-log").await;
    let mut intruder = peer(&app).await;
    intruder.connection.value = FORGED.into();
    assert!(
        intruder
            .expect_rejection(login(&intruder, "guest"))
            .await
            .1
            .contains("control character")
    );

    let mut peer = peer(&app).await;
    peer.request(ConnectionInfo {
        client_id: Some(FORGED.into()),
        ..login(&peer, "guest")
    })
    .await;
    peer.session(1).await;
    peer.producer(1, 1).await;
    let destination = crate::openwire::peer::queue(FORGED);
    let message = peer.text(&destination, "x", true);
    peer.expect_rejection(message).await;
    peer.expect_rejection(peer.consumer_info((1, 1), &destination, 1))
        .await;
    let log = logged();
    assert!(
        log.contains(r"x\nFORGED") && !log.contains("\nFORGED"),
        "{log}"
    );
}

#[tokio::test]
async fn consumer_needs_the_write_permission_for_a_dead_letter_queue_that_it_names() {
    let app = start_example("named-dlq").await;
    let connection = connect_as(&app, "guest").await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    for (name, expected) in [("GUEST.FAILED", true), ("USERS.A", false)] {
        let redelivery = RedeliveryOverrides::default().with_dead_letter_queue(queue(name));
        let options = ConsumerOptions::default().with_redelivery(redelivery);
        assert_eq!(
            is_allowed(
                session
                    .create_consumer_with(&queue("GUEST.A"), &options)
                    .await
            ),
            expected
        );
    }
}
