//! Tests of transacted sessions.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::provider::Cause;
use corriere_core::{JmsError, Message, Release, SendOptions};

use crate::support::{
    TestBroker, broker_config, first, first_deliveries, next, nth, or_timeout, queue,
    receive_summaries, run_other_tasks, send_text, try_receive_text,
};

/// Returns send options with a zero timeout, so that a send fails instead of blocking when the
/// broker's memory is full.
fn no_wait() -> SendOptions {
    SendOptions::default().with_timeout(Duration::ZERO)
}

#[tokio::test]
async fn commit_fails_and_rolls_back_if_a_send_was_rejected() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: 100_000,
        ..broker_config()
    });
    let (q, source) = (queue("q"), queue("source"));
    broker.send(&source, ["m1"]).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&source).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
    let mut sends = tokio::task::JoinSet::new();
    for number in 0..10 {
        let (session, q) = (session.clone(), q.clone());
        let message = Message::from_bytes(vec![0; if number == 1 { 200_000 } else { 10 }]);
        sends.spawn(async move { session.send(&q, &message, &no_wait()).await });
    }
    let outcomes = or_timeout(sends.join_all()).await;
    assert_eq!(
        outcomes.iter().filter(|outcome| outcome.is_ok()).count(),
        1,
        "the later sends fail too"
    );
    let send_error = outcomes.into_iter().find_map(Result::err).unwrap();

    let error = session.commit().await.unwrap_err();
    assert!(
        matches!(&error, JmsError::TransactionRolledBack { .. }),
        "{error:?}"
    );
    assert!(
        error.to_string().contains(&send_error.to_string()),
        "{error}"
    );
    assert_eq!(broker.stats(&q).enqueued, 0);
    assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", 2)]);
    send_text(&session, &q, "the next transaction").await;
    session.commit().await.unwrap();
    assert_eq!(broker.drain(&q).await, [first("the next transaction")]);
    assert_eq!(broker.stats(&source).pending, 0);
}

#[tokio::test]
async fn rollback_clears_rollback_only_state() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: 10_000,
        ..broker_config()
    });
    let q = queue("q");
    let session = broker.session(Transacted).await;
    send_text(&session, &q, "small").await;
    session
        .send(&q, &Message::from_bytes(vec![0; 20_000]), &no_wait())
        .await
        .unwrap_err();
    session.rollback().await.unwrap();
    send_text(&session, &q, "kept").await;
    session.commit().await.unwrap();
    assert_eq!(broker.drain(&q).await, [first("kept")]);
}

#[tokio::test]
async fn commit_fails_and_rolls_back_if_a_send_was_cancelled() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: 10_000,
        ..broker_config()
    });
    let q = queue("q");
    let session = broker.session(Transacted).await;
    let (large, options) = (Message::from_bytes(vec![0; 6_000]), SendOptions::default());
    broker
        .session(Auto)
        .await
        .send(&queue("filler"), &large, &options)
        .await
        .unwrap();
    let filled = broker.broker.memory_used();
    send_text(&session, &q, "small").await;
    let mut send = Box::pin(session.send(&q, &large, &options));
    poll_fn(|cx| {
        assert!(
            send.as_mut().poll(cx).is_pending(),
            "the send must block on memory"
        );
        Poll::Ready(())
    })
    .await;
    drop(send);
    let error = or_timeout(session.commit()).await.unwrap_err();
    assert!(
        matches!(&error, JmsError::TransactionRolledBack { .. }),
        "{error:?}"
    );
    assert!(error.to_string().contains("was dropped"), "{error}");
    assert_eq!(broker.broker.memory_used(), filled);
    session.commit().await.unwrap();
    assert_eq!(broker.drain(&q).await, []);
}

#[tokio::test]
async fn commit_waits_for_a_blocked_send_to_complete() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: 2_000,
        ..broker_config()
    });
    let (q, filler) = (queue("q"), queue("filler"));
    let other = broker.session(Auto).await;
    other
        .send(
            &filler,
            &Message::from_bytes(vec![0; 1_500]),
            &SendOptions::default(),
        )
        .await
        .unwrap();
    let session = broker.session(Transacted).await;
    let send = tokio::spawn({
        let (session, q) = (session.clone(), q.clone());
        async move {
            session
                .send(
                    &q,
                    &Message::from_bytes(vec![0; 1_000]),
                    &SendOptions::default(),
                )
                .await
        }
    });
    run_other_tasks().await;
    let commit = tokio::spawn({
        let session = session.clone();
        async move { session.commit().await }
    });
    run_other_tasks().await;
    assert!(!send.is_finished() && !commit.is_finished());

    // Flow control does not block acks. Consuming the filler message frees memory for the send.
    let consumer = other.create_consumer(&filler).await.unwrap();
    next(&consumer).await;
    or_timeout(send).await.unwrap().unwrap();
    or_timeout(commit).await.unwrap().unwrap();
    assert_eq!(broker.stats(&q).enqueued, 1);
}

#[tokio::test]
async fn messages_received_during_a_failing_commit_belong_to_the_next_transaction() {
    for prefetch in [0, 10] {
        let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
            memory_limit: 3_000,
            ..broker_config()
        });
        let (q, out) = (queue("q"), queue("out"));
        broker.send_numbered(&q, 4).await;
        let session = broker.session(Transacted).await;
        // The send blocks at the memory limit, and the commit waits for the send while the session
        // keeps receiving. The send must come before the first receive, because the broker does not
        // block a session whose commit would free memory.
        let send = tokio::spawn({
            let (session, out) = (session.clone(), out.clone());
            let options = SendOptions::default().with_timeout(Duration::from_secs(1));
            async move {
                session
                    .send(&out, &Message::from_bytes(vec![0; 6_000]), &options)
                    .await
            }
        });
        run_other_tasks().await;
        let consumer = session
            .create_consumer_with_prefetch(&q, prefetch)
            .await
            .unwrap();
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(1..=1)
        );
        let mut commit = Box::pin(session.commit());
        poll_fn(|cx| {
            assert!(commit.as_mut().poll(cx).is_pending());
            Poll::Ready(())
        })
        .await;
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            first_deliveries(2..=3)
        );
        broker.clock.advance(Duration::from_secs(1));
        or_timeout(send).await.unwrap().unwrap_err();
        assert!(matches!(
            or_timeout(commit).await,
            Err(JmsError::TransactionRolledBack { .. })
        ));

        session.commit().await.unwrap();
        assert_eq!(broker.stats(&q).acknowledged, 2, "prefetch {prefetch}");
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            [nth("m1", 2), first("m4")],
            "prefetch {prefetch}"
        );
        session.commit().await.unwrap();
        assert_eq!(
            (broker.stats(&q).pending, broker.stats(&out).enqueued),
            (0, 0)
        );
    }
}

#[tokio::test]
async fn cancelled_commit_is_atomic_and_session_stays_usable() {
    for succeeds in [true, false] {
        let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
            memory_limit: 3_000,
            ..broker_config()
        });
        let (q, out, filler) = (queue("q"), queue("out"), queue("filler"));
        broker.send_numbered(&q, 2).await;
        let other = broker.session(Auto).await;
        other
            .send(
                &filler,
                &Message::from_bytes(vec![0; 1_000]),
                &SendOptions::default(),
            )
            .await
            .unwrap();
        let session = broker.session(Transacted).await;
        let send = tokio::spawn({
            let (session, out) = (session.clone(), out.clone());
            let options = SendOptions::default().with_timeout(Duration::from_secs(1));
            async move {
                session
                    .send(&out, &Message::from_bytes(vec![0; 1_200]), &options)
                    .await
            }
        });
        run_other_tasks().await;
        let consumer = session.create_consumer(&q).await.unwrap();
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(1..=1)
        );
        let mut commit = Box::pin(session.commit());
        poll_fn(|cx| {
            assert!(commit.as_mut().poll(cx).is_pending());
            Poll::Ready(())
        })
        .await;
        drop(commit);
        if succeeds {
            let filler_consumer = other.create_consumer(&filler).await.unwrap();
            next(&filler_consumer).await;
        } else {
            broker.clock.advance(Duration::from_secs(1));
        }
        assert_eq!(or_timeout(send).await.unwrap().is_ok(), succeeds);
        // This commit applies to the next transaction and does not report the earlier outcome.
        session.commit().await.unwrap();
        let expected = if succeeds {
            vec![first("m2")]
        } else {
            vec![nth("m1", 2), first("m2")]
        };
        assert_eq!(receive_summaries(&consumer, expected.len()).await, expected);
        session.commit().await.unwrap();
        assert_eq!(broker.stats(&q).pending, 0);
        assert_eq!(broker.stats(&out).enqueued, u64::from(succeeds));
    }
}

#[tokio::test]
async fn cancelling_a_send_during_a_commit_rolls_back_only_the_next_transaction() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: 3_000,
        ..broker_config()
    });
    let (q, filler) = (queue("q"), queue("filler"));
    let other = broker.session(Auto).await;
    other
        .send(
            &filler,
            &Message::from_bytes(vec![0; 2_000]),
            &SendOptions::default(),
        )
        .await
        .unwrap();
    let session = broker.session(Transacted).await;
    let blocked_send = tokio::spawn({
        let (session, q) = (session.clone(), q.clone());
        async move {
            session
                .send(
                    &q,
                    &Message::from_bytes(vec![0; 1_000]),
                    &SendOptions::default(),
                )
                .await
        }
    });
    run_other_tasks().await;
    let commit = tokio::spawn({
        let session = session.clone();
        async move { session.commit().await }
    });
    run_other_tasks().await;
    let (message, options) = (Message::from_text("dropped"), SendOptions::default());
    let mut send = Box::pin(session.send(&q, &message, &options));
    poll_fn(|cx| {
        assert!(
            send.as_mut().poll(cx).is_pending(),
            "the send must wait for the commit"
        );
        Poll::Ready(())
    })
    .await;
    drop(send);
    let filler_consumer = other.create_consumer(&filler).await.unwrap();
    next(&filler_consumer).await;
    or_timeout(blocked_send).await.unwrap().unwrap();
    or_timeout(commit).await.unwrap().unwrap();
    send_text(&session, &q, "sent beside it").await;
    assert!(matches!(
        session.commit().await,
        Err(JmsError::TransactionRolledBack { .. })
    ));
    assert_eq!(broker.stats(&q).enqueued, 1);
}

#[tokio::test]
async fn dead_lettering_or_discarding_a_message_rolls_back_the_rest_of_its_transaction() {
    let cause = || Cause::failure("E1");
    for (release, settled, dead) in [
        (Release::DeadLetter { cause: cause() }, 0, 1),
        (Release::Discard, 1, 0),
    ] {
        let broker = TestBroker::start();
        let (q, other, out) = (queue("q"), queue("other"), queue("out"));
        broker.send_numbered(&q, 4).await;
        broker.send_numbered(&other, 1).await;
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        let other_consumer = session.create_consumer(&other).await.unwrap();
        assert_eq!(
            receive_summaries(&other_consumer, 1).await,
            first_deliveries(1..=1)
        );
        let _m1 = next(&consumer).await;
        let m2 = next(&consumer).await;
        let _m3 = next(&consumer).await;
        send_text(&session, &out, "never").await;
        m2.release(release).await.unwrap();

        let stats = broker.stats(&q);
        assert_eq!(
            (stats.acknowledged, stats.dead_lettered, stats.pending),
            (settled, dead, 3)
        );
        assert_eq!(broker.stats(&out).enqueued, 0);
        assert_eq!(
            receive_summaries(&consumer, 3).await,
            [nth("m1", 2), nth("m3", 2), first("m4")]
        );
        assert_eq!(receive_summaries(&other_consumer, 1).await, [nth("m1", 2)]);
        session.commit().await.unwrap();
        assert_eq!(
            (broker.stats(&q).pending, broker.stats(&other).pending),
            (0, 0)
        );
    }
}

#[tokio::test]
async fn custom_redelivery_delay_applies_only_to_the_released_message() {
    let broker = TestBroker::start();
    let (q, other) = (queue("q"), queue("other"));
    broker.send_numbered(&q, 1).await;
    broker.send_numbered(&other, 1).await;
    let session = broker.session(Transacted).await;
    let (consumer, other_consumer) = (
        session.create_consumer(&q).await.unwrap(),
        session.create_consumer(&other).await.unwrap(),
    );
    receive_summaries(&other_consumer, 1).await;
    let delay = Duration::from_secs(60);
    let m1 = next(&consumer).await;
    m1.release(Release::Redeliver {
        delay: Some(delay),
        cause: Cause::failure("later"),
    })
    .await
    .unwrap();
    assert_eq!(
        receive_summaries(&other_consumer, 1).await,
        [nth("m1", 2)],
        "the other message uses the policy's delay"
    );
    assert_eq!(try_receive_text(&consumer).await, None);
    broker.clock.advance(delay);
    assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", 2)]);
}

#[tokio::test]
async fn cancelling_a_send_in_progress_marks_the_transaction_as_rollback_only() {
    let broker = TestBroker::start();
    let session = broker.session(Transacted).await;
    let producer = session.create_producer(Some(&queue("q"))).await.unwrap();
    let mut dropped = 0;
    for number in 1..=200 {
        let message = Message::from_text(format!("m{number}"));
        let mut sending = Box::pin(producer.send(&message));
        let is_ready =
            poll_fn(|context| Poll::Ready(sending.as_mut().poll(context).is_ready())).await;
        dropped += u32::from(!is_ready);
    }
    assert!(dropped > 0, "sends must yield periodically");
    session.commit().await.unwrap_err();
}

/// When a commit fails, the client releases the transaction's received messages for redelivery. The
/// application does not have to call `rollback`.
#[tokio::test]
async fn failed_commit_causes_redelivery_even_if_the_consumer_is_already_closed() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: 10_000,
        ..broker_config()
    });
    let (q, out) = (queue("q"), queue("out"));
    broker.send_numbered(&q, 2).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );

    consumer.close().await.unwrap();
    session
        .send(&out, &Message::from_bytes(vec![0; 20_000]), &no_wait())
        .await
        .unwrap_err();
    let error = session.commit().await.unwrap_err();
    assert!(
        matches!(error, JmsError::TransactionRolledBack { .. }),
        "{error:?}"
    );

    let new_consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(
        receive_summaries(&new_consumer, 2).await,
        [nth("m1", 2), first("m2")]
    );

    session.commit().await.unwrap();
    assert_eq!(
        (broker.stats(&q).pending, broker.stats(&out).enqueued),
        (0, 0)
    );
}
