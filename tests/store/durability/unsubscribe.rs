//! Tests that a deleted durable subscription stays deleted after a broker restart.

use std::future::poll_fn;
use std::task::Poll;

use corriere_broker::internal::BrokerInternals;
use corriere_core::AcknowledgeMode::Auto;
use corriere_core::{ConnectionFactory, Destination, Message, SendOptions, Session};

use crate::durability::subscriber::{Client, create_subscriptions, prices};
use crate::durability::support::{
    RunningBroker, Shutdown, TestEnv, eventually, first, or_timeout, queue, receive_summaries,
    send_text,
};

/// Creates a session with the client id `reader`.
async fn reader(broker: &RunningBroker) -> Session {
    let url = format!("vm://{}?jms.clientID=reader", broker.broker.name());
    let connection = ConnectionFactory::from_url(&url)
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    connection.create_session(Auto).await.unwrap()
}

#[tokio::test]
async fn unsubscribe_is_durable_and_frees_disk_space() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        let news = Destination::topic("news").unwrap();
        let broker = env.start();
        let session = reader(&broker).await;
        drop(
            session
                .create_durable_consumer(&news, "daily")
                .await
                .unwrap(),
        );
        drop(
            session
                .create_durable_consumer(&news, "weekly")
                .await
                .unwrap(),
        );
        let (body, options) = (vec![7; 50_000], SendOptions::default());
        for _ in 0..40 {
            or_timeout(session.send(&news, &Message::from_bytes(body.clone()), &options))
                .await
                .unwrap();
        }
        // 2 MB, in segments of 256 KiB.
        assert!(env.segments().len() >= 8, "{:?}", env.segments());
        or_timeout(session.unsubscribe("daily")).await.unwrap();
        let broker = env.restart(broker, shutdown);
        let remaining: Vec<_> = broker
            .broker
            .durable_subscriptions()
            .into_iter()
            .map(|remaining| remaining.name)
            .collect();
        assert_eq!(remaining, ["weekly".into()], "{shutdown:?}");
        let session = reader(&broker).await;
        or_timeout(session.unsubscribe("daily")).await.unwrap_err();
        or_timeout(session.unsubscribe("weekly")).await.unwrap();
        let broker = env.restart(broker, shutdown);
        assert!(
            broker.broker.durable_subscriptions().is_empty(),
            "{shutdown:?}"
        );

        // Reusing the name creates a new, empty subscription.
        let session = reader(&broker).await;
        let recreated = session
            .create_durable_consumer(&news, "daily")
            .await
            .unwrap();
        assert!(
            or_timeout(recreated.receive_no_wait())
                .await
                .unwrap()
                .is_none(),
            "{shutdown:?}"
        );
        send_text(&session, &news, "m1").await;
        assert_eq!(
            receive_summaries(&recreated, 1).await,
            [first("m1")],
            "{shutdown:?}"
        );
        eventually("the journal to be small", || {
            env.clock.advance(env.options.cleanup_interval);
            let segments = env.segments();
            if segments.len() <= 2 {
                Ok(())
            } else {
                Err(format!("{segments:?}"))
            }
        })
        .await;
        broker.stop();
    }
}

/// A backlog size that is too large for the journal index to purge in one step.
const BACKLOG_MESSAGES: u64 = 3_000;

/// Starts a broker with a backlog in subscription `d` of client `c`.
async fn start_with_backlog(env: &TestEnv) -> RunningBroker {
    let broker = env.start();
    create_subscriptions(&broker, "c", &["d"]).await;
    let sender = Client::connect(&broker, None).await;
    for number in 1..=BACKLOG_MESSAGES {
        sender.publish(format!("m{number}")).await;
    }
    sender.close().await;
    assert_eq!(broker.counts(&prices()).pending, BACKLOG_MESSAGES);
    broker
}

#[tokio::test]
async fn subscription_stays_deleted_after_a_crash_during_message_purge() {
    for shutdown in [
        Shutdown::Stop,
        Shutdown::Kill,
        Shutdown::PowerCut(1),
        Shutdown::PowerCut(2),
    ] {
        let mut env = TestEnv::simulated();
        let broker = start_with_backlog(&env).await;
        let client = Client::connect(&broker, Some("c")).await;
        client.unsubscribe("d").await.unwrap();
        assert_eq!(broker.counts(&prices()).pending, 0);
        // Other destinations keep working during the purge.
        broker.send(&queue("orders"), 1..=1).await;
        assert_eq!(broker.drain(&queue("orders")).await, [first("m1")]);
        let recreated = client.subscribe("d").await;
        client.publish("new").await;
        assert_eq!(client.consume(recreated, 1).await, ["new"]);
        drop(client);

        let broker = env.restart(broker, shutdown);
        let found = broker.broker.durable_subscriptions();
        let [found] = &*found else {
            panic!("{shutdown:?}: {found:?}")
        };
        assert!(found.counts.recovered <= 1, "{shutdown:?}: {found:?}");
        let client = Client::connect(&broker, Some("c")).await;
        client.unsubscribe("d").await.unwrap();
        client.close().await;
        eventually("the journal to be small", || {
            env.clock.advance(env.options.cleanup_interval);
            let segments = env.segments();
            if segments.len() <= 2 {
                Ok(())
            } else {
                Err(format!("{shutdown:?}: {segments:?}"))
            }
        })
        .await;
        broker.stop();
        let broker = env.start();
        assert!(
            broker.broker.durable_subscriptions().is_empty(),
            "{shutdown:?}"
        );
        broker.stop();
    }
}

#[tokio::test]
async fn crash_during_unsubscribe_removes_the_subscription_completely_or_not_at_all() {
    for seed in 1..=10 {
        let mut env = TestEnv::simulated();
        let broker = start_with_backlog(&env).await;
        let client = Client::connect(&broker, Some("c")).await;
        let files = env.sim_fs().clone();
        files.crash_at(files.operations() + seed % 5 + 1, seed);
        let mut removal = Box::pin(client.unsubscribe("d"));
        // The first poll submits the command.
        let result = poll_fn(|context| Poll::Ready(removal.as_mut().poll(context))).await;
        let is_confirmed = matches!(result, Poll::Ready(Ok(_)));
        drop(removal);
        drop(client);
        let broker = env.restart(
            broker,
            if seed % 2 == 0 {
                Shutdown::Kill
            } else {
                Shutdown::PowerCut(seed)
            },
        );
        let found = broker.broker.durable_subscriptions();
        let remaining: Vec<u64> = found.iter().map(|found| found.counts.pending).collect();
        assert!(
            remaining.is_empty() || (remaining == [BACKLOG_MESSAGES] && !is_confirmed),
            "seed {seed}: {remaining:?} {result:?}"
        );
        broker.stop();
    }
}
