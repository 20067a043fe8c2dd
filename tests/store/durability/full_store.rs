//! Tests how the broker behaves when the message store is full.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use corriere_broker::all;
use corriere_broker::internal::BrokerInternals;
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::{Cause, ProviderError};
use corriere_core::{
    ConnectionFactory, Destination, JmsError, Message, Release, SendOptions, Session,
};
use corriere_tests::client_helpers::wait_until;

use crate::durability::support::{
    RunningBroker, Shutdown, TestEnv, next, or_timeout, queue, send_text, text,
};

fn small_store() -> TestEnv {
    let mut env = TestEnv::simulated();
    env.options.max_file_length = 16 * 1024;
    env.options.store_limit = Some(env.options.store_overhead() + 34_000);
    env.options.cleanup_interval = Duration::from_millis(20);
    env
}

fn eight_kilobytes(name: &str) -> Message {
    Message::from_text(format!("{name}.{}", "x".repeat(8_000)))
}

/// Sends a message, advancing the clock while the send is blocked.
async fn send(
    env: &TestEnv,
    session: &Session,
    to: &Destination,
    name: &str,
) -> Result<(), JmsError> {
    let options = SendOptions::default().with_timeout(Duration::from_secs(2));
    let message = eight_kilobytes(name);
    let send = session.send(to, &message, &options);
    or_timeout(env.with_clock_running(send)).await.map(drop)
}

/// Retries a send until the store has space.
async fn send_with_retry(session: &Session, to: &Destination, name: &str) {
    while let Err(error) = session
        .send(to, &eight_kilobytes(name), &SendOptions::default())
        .await
    {
        assert!(is_full(&error), "{error:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn is_full(error: &JmsError) -> bool {
    matches!(error, JmsError::Provider(error @ ProviderError::StoreFull { .. }) if error.is_resource_exhausted())
}

/// Sends until the store is full and returns the number of successful sends.
async fn fill(env: &TestEnv, broker: &RunningBroker, to: &Destination) -> usize {
    let session = broker.session(Auto).await;
    for number in 1..=1_000 {
        if let Err(error) = send(env, &session, to, &format!("m{number}")).await {
            assert!(is_full(&error), "{error:?}");
            return number - 1;
        }
    }
    panic!("the store never became full")
}

async fn drain(broker: &RunningBroker, from: &Destination) -> Vec<String> {
    let seen = broker.drain(from).await;
    seen.into_iter()
        .map(|seen| seen.text.split('.').next().unwrap().to_owned())
        .collect()
}

fn names(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("m{number}")).collect()
}

#[tokio::test]
async fn transacted_sender_can_close_cleanly_when_the_store_is_full() {
    let mut env = small_store();
    let q = queue("q");
    let broker = env.start();
    let session = broker.session(Transacted).await;
    send(&env, &session, &q, "m1").await.unwrap();
    or_timeout(session.commit()).await.unwrap();
    let error = loop {
        if let Err(error) = send(&env, &session, &q, "never").await {
            break error;
        }
    };

    // If the store has already rejected an earlier send of the transaction, that failure is
    // reported instead.
    assert!(
        is_full(&error) || error.to_string().contains("the store is full"),
        "{error:?}"
    );

    or_timeout(session.connection().close()).await.unwrap();
    assert_eq!(
        drain(&broker, &q).await,
        ["m1"],
        "draining works while the store is full"
    );

    let session = broker.session(Transacted).await;
    for name in ["m2", "m3"] {
        // This send blocks until space has been reclaimed.
        let message = eight_kilobytes(name);
        or_timeout(session.send(&q, &message, &SendOptions::default()))
            .await
            .unwrap();
        or_timeout(session.commit()).await.unwrap();
        assert_eq!(drain(&broker, &q).await, [name]);
    }
    let broker = env.restart(broker, Shutdown::Stop);
    assert_eq!(drain(&broker, &q).await, [""; 0]);
    broker.stop();
}

/// A send that is blocked by a full store must complete once a consumer drains the queue.
#[tokio::test]
async fn blocked_send_resumes_when_space_is_freed() {
    let env = small_store();
    let q = queue("q");
    let broker = env.start();
    let sent = fill(&env, &broker, &q).await;
    assert!(sent > 0);
    let session = broker.session(Auto).await;
    let waiting = tokio::spawn({
        let (session, q) = (session.clone(), q.clone());
        async move {
            session
                .send(&q, &eight_kilobytes("last"), &SendOptions::default())
                .await
        }
    });
    assert_eq!(drain(&broker, &q).await[..sent], names(sent));
    or_timeout(waiting).await.unwrap().unwrap();
    broker
        .wait_for_stats(&q, |counts| counts.enqueued == sent as u64 + 1)
        .await;
    broker.stop();
}

#[tokio::test]
async fn in_flight_sends_stay_in_order_when_the_store_fills_up() {
    let mut env = small_store();
    env.options.store_limit = Some(env.options.store_overhead() + 100_000);
    let q = queue("q");
    let broker = env.start();
    let session = broker.session(Auto).await;
    let send = |name: &String| {
        let (session, q) = (session.clone(), q.clone());
        let message = Message::from_text(format!("{name}.{}", "x".repeat(3_000)));
        Box::pin(async move { session.send(&q, &message, &SendOptions::default()).await })
    };
    let mut sends = Vec::new();
    for name in names(60) {
        let mut send = send(&name);
        // The first poll submits the send. It may complete immediately if there is space.
        let result = poll_fn(|context| Poll::Ready(send.as_mut().poll(context))).await;
        sends.push((send, result));
    }

    assert!(
        sends.last().unwrap().1.is_pending(),
        "the last send should be blocked"
    );
    let consumer = broker.consumer(Client, &q).await;
    for name in names(60) {
        let delivery = next(&consumer).await;
        assert!(
            text(&delivery).starts_with(&format!("{name}.")),
            "got {}, expected {name}",
            text(&delivery)
        );
        or_timeout(delivery.acknowledge()).await.unwrap();
    }

    for (send, result) in sends {
        let result = match result {
            Poll::Ready(result) => result,
            Poll::Pending => or_timeout(send).await,
        };
        result.unwrap();
    }
    broker.stop();
}

#[tokio::test]
async fn store_capacity_does_not_shrink_when_it_is_repeatedly_filled_and_drained() {
    let mut env = small_store();
    let q = queue("q");
    let mut broker = env.start();
    let sent = fill(&env, &broker, &q).await;
    for round in 0..6 {
        if round % 2 == 1 {
            broker = env.restart(
                broker,
                if round == 1 {
                    Shutdown::Stop
                } else {
                    Shutdown::Kill
                },
            );
        }
        assert_eq!(drain(&broker, &q).await, names(sent), "in round {round}");
        // The same number of messages fits again, once space has been reclaimed.
        let session = broker.session(Auto).await;
        for name in names(sent) {
            or_timeout(send_with_retry(&session, &q, &name)).await;
        }
    }
    broker.stop();
}

#[tokio::test]
async fn full_disk_is_reported_after_a_restart_before_any_send_is_refused() {
    let mut env = small_store();
    env.options.store_limit = None;
    // The messages fit into the segments, so they use up the spares.
    env.options.max_file_length = 128 << 10;
    env.sim_fs().limit(Some(2 << 20));
    let mut broker = env.start();
    fill(&env, &broker, &queue("q")).await;

    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        broker = env.restart(broker, shutdown);
        let is_full = || broker.broker.describe_lack_of_space().is_some();
        wait_until("the broker reports the full disk", is_full).await;
    }

    env.sim_fs().limit(None);
    let has_space = || broker.broker.describe_lack_of_space().is_none();
    wait_until("the broker notices the free space", has_space).await;
    broker.stop();
}

/// In this test, the store is full because the disk has run out of space, not because `store_limit`
/// was reached.
#[tokio::test]
async fn only_sends_fail_when_the_disk_is_full() {
    let mut env = small_store();
    env.options.store_limit = None;
    env.sim_fs().limit(Some(1 << 20));
    let q = queue("q");
    let broker = env.start();
    let sent = fill(&env, &broker, &q).await;
    assert!(sent >= 10, "{sent}");

    let broker = env.restart(broker, Shutdown::Kill);
    // Acknowledge one message at a time, so that each ack is written to a full disk.
    let session = broker.session(Client).await;
    let consumer = session.create_consumer_with_prefetch(&q, 1).await.unwrap();
    for name in &names(sent)[..3] {
        let delivery = next(&consumer).await;
        assert!(text(&delivery).starts_with(&format!("{name}.")));
        or_timeout(delivery.acknowledge()).await.unwrap();
    }

    or_timeout(session.close()).await.unwrap();
    let broker = env.restart(broker, Shutdown::Kill);
    assert_eq!(drain(&broker, &q).await, names(sent)[3..]);
    let session = broker.session(Auto).await;
    or_timeout(session.send(&q, &eight_kilobytes("again"), &SendOptions::default()))
        .await
        .unwrap();
    assert_eq!(drain(&broker, &q).await, ["again"]);
    broker.stop();
}

#[tokio::test]
async fn transaction_is_rolled_back_if_a_full_store_rejects_a_send() {
    let env = small_store();
    let (from, to) = (queue("from"), queue("to"));
    let broker = env.start();
    send_text(&broker.session(Auto).await, &from, "taken").await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&from).await.unwrap();
    assert_eq!(text(next(&consumer).await.message()), "taken");

    let options = SendOptions::default().with_timeout(Duration::from_secs(2));
    let sends: Vec<_> = (0..10)
        .map(|_| {
            let (session, to, options) = (session.clone(), to.clone(), options.clone());
            tokio::spawn(
                async move { session.send(&to, &eight_kilobytes("never"), &options).await },
            )
        })
        .collect();
    for send in sends {
        if let Err(error) = or_timeout(env.with_clock_running(send)).await.unwrap() {
            assert!(is_full(&error), "{error:?}");
        }
    }

    let error = or_timeout(session.commit()).await.unwrap_err();
    assert!(
        matches!(error, JmsError::TransactionRolledBack { .. }),
        "{error:?}"
    );
    assert_eq!(broker.counts(&to).enqueued, 0);
    assert_eq!(
        text(next(&consumer).await.message()),
        "taken",
        "the input should be redelivered"
    );

    or_timeout(session.send(
        &to,
        &Message::from_text("m1.small"),
        &SendOptions::default(),
    ))
    .await
    .unwrap();
    or_timeout(session.commit()).await.unwrap();
    assert_eq!(
        (drain(&broker, &from).await, drain(&broker, &to).await),
        (vec![], names(1))
    );
    broker.stop();
}

#[tokio::test]
async fn admin_copy_is_rejected_when_the_store_is_full() {
    let env = small_store();
    let (q, target) = (queue("q"), queue("away"));
    let broker = env.start();
    let sent = fill(&env, &broker, &q).await as u64;
    let handle = broker.broker.queue("q").unwrap();
    let mut copies = 0;
    for round in 1.. {
        let copied = or_timeout(handle.copy_to(&target, all)).await.unwrap();
        assert_eq!(
            (copied.matched, copied.done + copied.rejected_full),
            (sent, sent),
            "{copied:?}"
        );
        copies += copied.done;
        if copied.rejected_full > 0 {
            break;
        }
        assert!(round < 100, "the store never became full");
    }

    assert_eq!(
        (broker.counts(&q).pending, broker.counts(&target).pending),
        (sent, copies)
    );
    assert_eq!(or_timeout(handle.purge(all)).await.unwrap().done, sent);

    if copies > 0 {
        assert_eq!(
            or_timeout(broker.broker.queue("away").unwrap().purge(all))
                .await
                .unwrap()
                .done,
            copies
        );
    }
    send_with_retry(&broker.session(Auto).await, &q, "later").await;
    assert_eq!(drain(&broker, &q).await, ["later"]);
    broker.stop();
}

#[tokio::test]
async fn copying_messages_does_not_exceed_the_store_limit() {
    const LIMIT: usize = 100_000;
    let mut env = small_store();
    env.options.store_limit = Some(env.options.store_overhead() + LIMIT as u64);
    let (q, target) = (queue("q"), queue("away"));
    let broker = env.start();
    let session = broker.session(Auto).await;

    // These stay below the reserve, of which a sender gets only a small share.
    for name in names(30) {
        let message = Message::from_text(format!("{name}.{}", "x".repeat(1_000)));
        or_timeout(session.send(&q, &message, &SendOptions::default()))
            .await
            .unwrap();
    }

    let handle = broker.broker.queue("q").unwrap();
    let mut copies = 0;
    for _ in 0..20 {
        // `copy_to` submits all of its copies to the store before it learns of the first rejection.
        let copied = or_timeout(handle.copy_to(&target, all)).await.unwrap();
        assert_eq!(
            (copied.matched, copied.done + copied.rejected_full),
            (30, 30),
            "{copied:?}"
        );
        copies += copied.done;
        let bytes: usize = env
            .segments()
            .iter()
            .map(|segment| env.contents(segment).len())
            .sum();
        assert!(
            bytes <= LIMIT,
            "the journal is {bytes} bytes after {copies} copies"
        );
    }

    assert!(copies > 0);
    assert_eq!(
        (broker.counts(&q).pending, broker.counts(&target).pending),
        (30, copies)
    );

    let error = send(&env, &session, &q, "never").await.unwrap_err();
    assert!(is_full(&error), "{error:?}");
    let broker = env.restart(broker, Shutdown::Kill);
    assert_eq!(
        (broker.counts(&q).pending, broker.counts(&target).pending),
        (30, copies)
    );
    assert_eq!(
        or_timeout(broker.broker.queue("q").unwrap().purge(all))
            .await
            .unwrap()
            .done,
        30
    );

    send_with_retry(&broker.session(Auto).await, &q, "later").await;
    assert_eq!(drain(&broker, &q).await, ["later"]);
    assert_eq!(
        or_timeout(broker.broker.queue("away").unwrap().purge(all))
            .await
            .unwrap()
            .done,
        copies
    );
    broker.stop();
}

#[tokio::test]
async fn dead_letter_from_a_durable_subscription_can_be_retried_when_the_store_is_full() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(1)] {
        let mut env = small_store();
        let (q, prices) = (queue("q"), Destination::topic("prices").unwrap());
        let broker = env.start();
        let url = format!("vm://{}?jms.clientID=c", broker.broker.name());
        let connection = ConnectionFactory::from_url(&url)
            .unwrap()
            .create_connection()
            .await
            .unwrap();
        connection.start().unwrap();
        let session = connection.create_session(Client).await.unwrap();
        let consumer = or_timeout(session.create_durable_consumer(&prices, "d"))
            .await
            .unwrap();
        send_text(&broker.session(Auto).await, &prices, "m1").await;
        let cause = Cause::failure("E1");
        or_timeout(next(&consumer).await.release(Release::DeadLetter { cause }))
            .await
            .unwrap();
        or_timeout(connection.close()).await.unwrap();
        broker
            .wait_for_stats(&queue("DLQ.topic.prices"), |counts| counts.pending == 1)
            .await;
        assert!(fill(&env, &broker, &q).await > 0);
        let dlq = broker.broker.queue("DLQ.topic.prices").unwrap();
        assert_eq!(
            or_timeout(dlq.retry(all)).await.unwrap().done,
            1,
            "{shutdown:?}"
        );
        let totals = |broker: &RunningBroker| broker.broker.durable_subscriptions()[0].totals;
        let before = totals(&broker);
        assert_eq!(
            (before.enqueued, before.dead_lettered),
            (1, 1),
            "a retry should not count as a send"
        );
        let broker = env.restart(broker, shutdown);
        assert_eq!(totals(&broker), before, "{shutdown:?}");
        let [durable] = &*broker.broker.durable_subscriptions() else {
            panic!("expected exactly one subscription")
        };
        assert_eq!(durable.counts.pending, 1, "{shutdown:?}");
        assert_eq!(
            broker.counts(&queue("DLQ.topic.prices")).pending,
            0,
            "{shutdown:?}"
        );
        broker.stop();
    }
}
