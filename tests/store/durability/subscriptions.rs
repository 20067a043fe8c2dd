//! Tests that durable subscriptions survive broker restarts, crashes and power failures.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::DurableSubscription;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_journal::inspect::{dump, repair, verify};
use corriere_core::AcknowledgeMode::Auto;
use corriere_core::Message;
use corriere_core::id::{ConnectionId, TransactionId, Xid};
use corriere_core::provider::{
    Command, Confirmation, ConnectOptions, Provider as _, ProviderError, SendMessage,
};

use crate::durability::subscriber::{Client, Inbox, PRODUCER, create_subscriptions, prices};
use crate::durability::support::{RunningBroker, Shutdown, TestEnv, or_timeout, queue, send_text};

fn subscription_info(broker: &RunningBroker, name: &str) -> DurableSubscription {
    let all = broker.broker.durable_subscriptions();
    all.into_iter()
        .find(|found| &*found.name == name)
        .unwrap_or_else(|| panic!("subscription {name} not found"))
}

fn texts(numbers: std::ops::RangeInclusive<usize>) -> Vec<String> {
    numbers.map(|number| format!("m{number}")).collect()
}

#[tokio::test]
async fn subscription_preserves_message_order_and_delivery_counts_across_a_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(7)] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        create_subscriptions(&broker, "c", &["a", "b"]).await;
        let sender = Client::connect(&broker, None).await;
        for text in texts(1..=4) {
            sender.publish(text).await;
        }
        let client = Client::connect(&broker, Some("c")).await;
        let a = client.subscribe("a").await;
        assert_eq!(client.consume(a, 1).await, texts(1..=1), "{shutdown:?}");
        let (number, ..) = client.next().await;
        client
            .submit_ok(Command::MarkDelivered {
                subscription: a,
                number,
            })
            .await;

        drop(sender);
        let broker = env.restart(broker, shutdown);
        let (a, b) = (
            subscription_info(&broker, "a"),
            subscription_info(&broker, "b"),
        );
        assert!(!a.is_active && !b.is_active, "{shutdown:?}");
        assert_eq!(b.counts.recovered, 4, "{shutdown:?}");
        // A power failure may lose an unsynced acknowledgement.
        let is_settled = a.counts.recovered == 3;
        assert!(
            is_settled || matches!(shutdown, Shutdown::PowerCut(_)),
            "{shutdown:?}: {a:?}"
        );
        let client = Client::connect(&broker, Some("c")).await;
        let b = client.subscribe("b").await;
        assert_eq!(client.consume(b, 4).await, texts(1..=4), "{shutdown:?}");
        client.subscribe("a").await;
        if is_settled {
            let (_, text, count) = client.next().await;
            // Delivery attempts are recorded without an fsync.
            let is_counted = !matches!(shutdown, Shutdown::PowerCut(_));
            assert_eq!(
                (&*text, count),
                ("m2", if is_counted { 2 } else { 1 }),
                "{shutdown:?}"
            );
            assert_eq!(client.next().await.1, "m3");
        }
        broker.stop();
    }
}

#[tokio::test]
async fn offline_durable_subscription_keeps_non_persistent_messages_until_the_broker_restarts() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    create_subscriptions(&broker, "c", &["d"]).await;
    let sender = Client::connect(&broker, None).await;
    let mut message = Message::clone(&sender.message("fleeting".to_owned()));
    message.headers_mut().delivery_mode = corriere_core::DeliveryMode::NonPersistent;
    let message = Arc::new(message);
    let send = SendMessage {
        producer: PRODUCER,
        message,
        transaction: None,
        timeout: None,
    };
    sender.submit_ok(Command::Send(send)).await;
    sender.publish("lasting").await;
    assert_eq!(subscription_info(&broker, "d").counts.pending, 2);

    let broker = env.restart(broker, Shutdown::Kill);
    let client = Client::connect(&broker, Some("c")).await;
    let d = client.subscribe("d").await;
    assert_eq!(client.consume(d, 1).await, ["lasting"]);
    assert_eq!(subscription_info(&broker, "d").counts.pending, 0);
    broker.stop();
}

#[tokio::test]
async fn removed_subscription_stays_removed_after_restart_and_its_segments_are_freed() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(3)] {
        let mut env = TestEnv::simulated();
        env.options.max_file_length = 16 * 1024;
        env.options.cleanup_interval = Duration::from_millis(20);
        let broker = env.start();
        create_subscriptions(&broker, "c", &["goes", "stays"]).await;
        let sender = Client::connect(&broker, None).await;
        for _ in 0..100 {
            sender.publish("x".repeat(1_000)).await;
        }
        // One subscription acknowledges everything, but the other still pins every segment.
        let client = Client::connect(&broker, Some("c")).await;
        let stays = client.subscribe("stays").await;
        client.consume(stays, 100).await;
        assert!(env.segments().len() > 6, "{:?}", env.segments());
        assert_eq!(client.unsubscribe("goes").await, Ok(Confirmation::Done));
        drop((client, sender));
        let broker = env.restart(broker, shutdown);
        let names: Vec<_> = broker
            .broker
            .durable_subscriptions()
            .iter()
            .map(|it| it.name.clone())
            .collect();
        assert_eq!(names, ["stays".into()], "{shutdown:?}");
        // Keep sending until checkpoints have reclaimed the segments.
        let session = broker.session(Auto).await;
        or_timeout(async {
            while env.segments().len() > 3 {
                send_text(&session, &queue("other"), "on").await;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        broker.stop();
    }
}

/// Also checks that a client id is released as soon as its connection closes.
#[tokio::test]
async fn reconnecting_subscriber_receives_each_message_once_in_order() {
    let env = TestEnv::simulated();
    let broker = env.start();
    for run in 0..75 {
        let name = format!("d{run}");
        create_subscriptions(&broker, "c", &[&name]).await;
        let sender = Client::connect(&broker, None).await;
        let sending = async {
            for text in texts(1..=30) {
                sender.publish(text).await;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let receiving = async {
            let mut received = Vec::new();
            while received.len() < 30 {
                let client = Client::connect(&broker, Some("c")).await;
                let subscription = client.subscribe(&name).await;
                received.extend(client.consume(subscription, 2).await);
                // Alternate between closing the connection and dropping it.
                if received.len() % 4 == 0 {
                    client.close().await;
                }
            }
            received
        };
        let ((), received) = tokio::join!(sending, receiving);
        assert_eq!(received, texts(1..=30), "run {run}");
        let client = Client::connect(&broker, Some("c")).await;
        assert_eq!(client.unsubscribe(&name).await, Ok(Confirmation::Done));
    }
    assert_eq!(broker.broker.memory_used(), 0);
    broker.stop();
}

#[tokio::test]
async fn duplicate_client_id_is_rejected_without_affecting_first_connection() {
    let env = TestEnv::simulated();
    let broker = env.start();
    let client = Client::connect(&broker, Some("c")).await;
    let d = client.subscribe("d").await;
    let options = ConnectOptions {
        client_id: Some("c".into()),
        ..ConnectOptions::new(ConnectionId::unique())
    };
    let result = broker
        .broker
        .connect(options, Arc::new(Inbox::default()))
        .await;
    assert!(
        matches!(&result, Err(ProviderError::ClientIdInUse { client_id, .. }) if client_id == "c"),
        "{result:?}"
    );
    Client::connect(&broker, None).await.publish("m1").await;
    assert_eq!(client.consume(d, 1).await, ["m1"]);
    broker.stop();
}

#[tokio::test]
async fn committing_a_recovered_xa_transaction_delivers_to_subscriptions_that_still_exist() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    create_subscriptions(&broker, "c", &["goes", "stays"]).await;
    let sender = Client::connect(&broker, None).await;
    sender.publish("before").await;
    let client = Client::connect(&broker, Some("c")).await;
    let stays = client.subscribe("stays").await;
    let (number, ..) = client.next().await;
    let xid = Xid {
        format: 1,
        global: vec![1].into(),
        branch: vec![2].into(),
    };
    let transaction = TransactionId::Xa(xid);
    client
        .submit_ok(Command::Begin {
            transaction: transaction.clone(),
        })
        .await;
    client
        .acknowledge_in(stays, number, Some(transaction.clone()))
        .await;
    client.publish_in("within", Some(transaction.clone())).await;
    client
        .submit_ok(Command::End {
            transaction: transaction.clone(),
        })
        .await;
    let vote = client
        .submit(Command::Prepare {
            transaction: transaction.clone(),
        })
        .await;
    assert_eq!(vote, Ok(Confirmation::Prepared { must_commit: true }));
    drop((client, sender));

    let broker = env.restart(broker, Shutdown::PowerCut(1));
    let client = Client::connect(&broker, Some("c")).await;
    let result = client.unsubscribe("stays").await;
    assert!(
        matches!(result, Err(ProviderError::SubscriptionInUse { .. })),
        "{result:?}"
    );
    assert_eq!(client.unsubscribe("goes").await, Ok(Confirmation::Done));
    client.close().await;
    let broker = env.restart(broker, Shutdown::Kill);
    let client = Client::connect(&broker, Some("c")).await;
    client
        .submit_ok(Command::Commit {
            transaction,
            one_phase: false,
        })
        .await;
    let stays = client.subscribe("stays").await;
    assert_eq!(client.consume(stays, 1).await, ["within"]);
    assert_eq!(broker.broker.durable_subscriptions().len(), 1);
    drop(client);
    let broker = env.restart(broker, Shutdown::Stop);
    assert_eq!(subscription_info(&broker, "stays").counts.recovered, 0);
    broker.stop();
}

#[tokio::test]
async fn large_message_file_is_removed_once_no_subscription_needs_it() {
    let mut env = TestEnv::simulated();
    env.options.cleanup_interval = Duration::from_millis(20);
    let broker = env.start();
    create_subscriptions(&broker, "c", &["a", "b", "gone"]).await;
    let sender = Client::connect(&broker, None).await;
    let body = "x".repeat(200_000);
    sender.publish(&body).await;
    assert_eq!(env.large_files().len(), 1);

    drop(sender);
    let broker = env.restart(broker, Shutdown::PowerCut(5));
    let client = Client::connect(&broker, Some("c")).await;
    let a = client.subscribe("a").await;
    assert!(
        client.consume(a, 1).await == [body.as_str()],
        "the body should be intact"
    );
    assert_eq!(client.unsubscribe("gone").await, Ok(Confirmation::Done));

    drop(client);
    let broker = env.restart(broker, Shutdown::Stop);
    assert_eq!(
        env.large_files().len(),
        1,
        "subscription b still needs the file"
    );

    let client = Client::connect(&broker, Some("c")).await;
    let b = client.subscribe("b").await;
    assert!(
        client.consume(b, 1).await == [body.as_str()],
        "the body should be intact"
    );

    drop(client);
    let broker = env.restart(broker, Shutdown::Stop);
    broker.stop();
    assert_eq!(env.large_files().len(), 0);
}

#[tokio::test]
async fn resent_topic_message_is_deduplicated_after_crash() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    create_subscriptions(&broker, "c", &["d"]).await;
    let sender = Client::connect(&broker, None).await;
    let message = sender.message("m1".to_owned());
    let send = || {
        let message = Arc::clone(&message);
        Command::Send(SendMessage {
            producer: PRODUCER,
            message,
            transaction: None,
            timeout: None,
        })
    };
    sender.submit_ok(send()).await;
    drop(sender);
    let broker = env.restart(broker, Shutdown::Kill);
    Client::connect(&broker, None).await.submit_ok(send()).await;
    assert_eq!(subscription_info(&broker, "d").counts.pending, 1);
    assert_eq!(broker.counts(&prices()).duplicates, 1);
    broker.stop();
}

#[tokio::test]
async fn message_bodies_of_inactive_subscriptions_are_paged_out() {
    let mut env = TestEnv::simulated();
    env.config.memory_limit = 100_000;
    let broker = env.start();
    let names: Vec<String> = (0..100).map(|number| format!("d{number}")).collect();
    create_subscriptions(
        &broker,
        "c",
        &names.iter().map(String::as_str).collect::<Vec<_>>(),
    )
    .await;
    let sender = Client::connect(&broker, None).await;
    for number in 1..=50 {
        sender
            .publish(format!("m{number} {}", "x".repeat(10_000)))
            .await;
        assert!(
            broker.broker.memory_used() <= 100_000,
            "{} bytes",
            broker.broker.memory_used()
        );
    }

    drop(sender);
    let broker = env.restart(broker, Shutdown::Kill);
    assert_eq!(
        (
            broker.counts(&prices()).pending,
            broker.broker.memory_used()
        ),
        (5_000, 0)
    );

    let client = Client::connect(&broker, Some("c")).await;
    let last = client.subscribe("d99").await;
    let received = client.consume(last, 50).await;
    let numbers: Vec<_> = received
        .iter()
        .map(|text| text.split(' ').next().unwrap().to_owned())
        .collect();
    assert_eq!(numbers, texts(1..=50));
    broker.stop();
}

#[tokio::test]
async fn dump_and_repair_tools_list_a_topic_message_once_per_subscription() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    create_subscriptions(&broker, "c", &["a", "b"]).await;
    let sender = Client::connect(&broker, None).await;
    sender.publish("m1").await;
    sender.publish("y".repeat(200_000)).await;
    drop(sender);
    env.shutdown(broker, Shutdown::Kill);
    let files = env.files();
    let directory = env.options.directory.clone();
    let verified = verify(&files, &directory).unwrap();
    assert_eq!((verified.messages, &*verified.findings), (4, &[][..]));
    let mut lines = Vec::new();
    dump(&files, &directory, &mut lines).unwrap();
    let lines = String::from_utf8(lines).unwrap();
    assert_eq!(lines.lines().count(), 4);
    let lines_for_b = lines
        .lines()
        .filter(|line| line.contains(r#""subscription":"b""#))
        .count();
    assert_eq!(
        (lines_for_b, lines.contains(r#""client_id":"c""#)),
        (2, true),
        "{lines}"
    );

    for is_checkpoint_lost in [false, true] {
        if is_checkpoint_lost {
            files.remove(&directory.join("kr-store/state")).unwrap();
        }
        let dest = directory.with_file_name(format!("repaired-{is_checkpoint_lost}"));
        let report = repair(&files, &directory, &dest).unwrap();
        assert_eq!(
            (report.messages, report.lost.len()),
            (4, usize::from(is_checkpoint_lost)),
            "{report:?}"
        );
        let before = std::mem::replace(&mut env.options.directory, dest);
        let broker = env.start();
        let client = Client::connect(&broker, Some("c")).await;
        for name in ["b", "a"] {
            let subscription = client.subscribe(name).await;
            let received = client.consume(subscription, 2).await;
            assert_eq!(
                (&*received[0], received[1].len()),
                ("m1", 200_000),
                "{name}"
            );
        }
        drop(client);
        broker.stop();
        env.options.directory = before;
    }
}

#[tokio::test]
async fn first_subscriber_after_a_repair_supplies_the_lost_selector_and_keeps_the_backlog() {
    const SELECTOR: &str = "region IS NULL";
    let mut env = TestEnv::simulated();
    let broker = env.start();
    let client = Client::connect(&broker, Some("c")).await;
    for name in ["kept", "replaced"] {
        client
            .try_subscribe_with(name, Some(SELECTOR))
            .await
            .unwrap();
    }
    client.close().await;
    Client::connect(&broker, None).await.publish("m1").await;
    env.shutdown(broker, Shutdown::Stop);
    // The first repair drops the records that created the subscriptions, as reclaiming a segment
    // does.
    for name in ["first", "second"] {
        let (files, source) = (env.files(), env.options.directory.clone());
        files.remove(&source.join("kr-store/state")).unwrap();
        env.options.directory = source.with_file_name(name);
        assert_eq!(
            repair(&files, &source, &env.options.directory)
                .unwrap()
                .messages,
            2
        );
    }

    let broker = env.restart(env.start(), Shutdown::Stop);
    assert_eq!(subscription_info(&broker, "kept").selector, None);
    for (name, selector) in [
        ("kept", SELECTOR),
        ("replaced", SELECTOR),
        ("replaced", "region = 'eu'"),
    ] {
        let client = Client::connect(&broker, Some("c")).await;
        client
            .try_subscribe_with(name, Some(selector))
            .await
            .unwrap();
        client.close().await;
    }
    let assert_state = |broker: &RunningBroker| {
        let (kept, replaced) = (
            subscription_info(broker, "kept"),
            subscription_info(broker, "replaced"),
        );
        assert_eq!((kept.counts.pending, replaced.counts.pending), (1, 0));
        assert_eq!(kept.selector.unwrap().as_str(), SELECTOR);
    };
    assert_state(&broker);
    let broker = env.restart(broker, Shutdown::Kill);
    assert_state(&broker);
    Client::connect(&broker, Some("c"))
        .await
        .subscribe("kept")
        .await;
    assert_eq!(
        subscription_info(&broker, "kept").counts.pending,
        0,
        "only the first subscriber keeps it"
    );
    broker.stop();
}
