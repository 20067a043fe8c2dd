//! Tests producer flow control when the broker reaches its memory limit.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{JmsError, Message, SendOptions};

use crate::support::{
    Log, TestBroker, broker_config, first, next, or_timeout, queue, receive_summaries,
    run_other_tasks, send_text, text,
};

const MEMORY_LIMIT_BYTES: u64 = 10_000;

fn small_broker() -> TestBroker {
    TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: MEMORY_LIMIT_BYTES,
        ..broker_config()
    })
}

fn large(text: &str) -> Message {
    Message::from_text(format!("{text}{}", " ".repeat(6_000)))
}

#[tokio::test]
async fn send_blocks_until_memory_is_free() {
    let broker = small_broker();
    let q = queue("q");
    let session = broker.session(Auto).await;
    session
        .send(&q, &large("m1"), &SendOptions::default())
        .await
        .unwrap();
    let sends: Vec<_> = (2..=4)
        .map(|number| {
            let (session, q) = (session.clone(), q.clone());
            tokio::spawn(async move {
                session
                    .send(&q, &large(&format!("m{number}")), &SendOptions::default())
                    .await
            })
        })
        .collect();
    run_other_tasks().await;
    assert!(sends.iter().all(|send| !send.is_finished()));
    assert!(broker.broker.memory_used() <= MEMORY_LIMIT_BYTES);

    let consumer = session.create_consumer(&q).await.unwrap();
    for number in 1..=4 {
        let delivery = next(&consumer).await;
        assert_eq!(
            text(&delivery).trim_end(),
            format!("m{number}"),
            "blocked sends resume in order"
        );
    }
    for send in sends {
        or_timeout(send).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn blocked_send_times_out_without_blocking_acks() {
    let broker = small_broker();
    let q = queue("q");
    let sender = broker.session(Auto).await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    send_text(&sender, &q, "small").await;
    sender
        .send(&q, &large("m1"), &SendOptions::default())
        .await
        .unwrap();
    let options = SendOptions::default().with_timeout(Duration::from_secs(5));
    let send = tokio::spawn({
        let (sender, q) = (sender.clone(), q.clone());
        async move { sender.send(&q, &large("m2"), &options).await }
    });
    run_other_tasks().await;
    broker.clock.advance(Duration::from_millis(4_999));
    run_other_tasks().await;
    assert!(!send.is_finished());

    // The ack goes through, but frees too little memory to unblock the send.
    assert_eq!(
        receive_summaries(&consumer, 1).await.remove(0).text,
        "small"
    );

    or_timeout(session.acknowledge()).await.unwrap();
    assert_eq!(broker.stats(&q).acknowledged, 1);
    broker.clock.advance(Duration::from_millis(1));
    let error = or_timeout(send).await.unwrap().unwrap_err();
    let JmsError::Provider(ProviderError::MemoryFull {
        destination,
        waited,
        limit,
        ..
    }) = &error
    else {
        panic!("{error:?}");
    };

    assert_eq!(
        (destination.as_str(), *waited, *limit),
        ("queue://q", Duration::from_secs(5), MEMORY_LIMIT_BYTES)
    );
    next(&consumer).await;
    session.acknowledge().await.unwrap();
    assert_eq!(
        (broker.broker.memory_used(), broker.stats(&q).enqueued),
        (0, 2)
    );
}

#[tokio::test]
async fn per_send_timeout_overrides_the_url_option_and_the_broker_default() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: MEMORY_LIMIT_BYTES,
        send_timeout: Duration::from_secs(30),
        ..broker_config()
    });
    let q = queue("q");
    let filler = broker.session(Auto).await;
    filler
        .send(&q, &large("m1"), &SendOptions::default())
        .await
        .unwrap();
    for (url, per_send, expected) in [
        ("", None, 30),
        ("jms.sendTimeout=0", None, 30),
        ("jms.sendTimeout=10000", None, 10),
        ("jms.sendTimeout=10000", Some(Duration::from_secs(3)), 3),
    ] {
        let connection = broker.factory(url).create_connection().await.unwrap();
        let session = connection.create_session(Auto).await.unwrap();
        let options = SendOptions::default().with_timeout(per_send);
        let to = q.clone();
        let send = tokio::spawn(async move { session.send(&to, &large("m2"), &options).await });
        run_other_tasks().await;
        broker
            .clock
            .advance(Duration::from_secs(expected) - Duration::from_millis(1));
        run_other_tasks().await;
        assert!(!send.is_finished(), "{url} {per_send:?}");
        broker.clock.advance(Duration::from_millis(1));
        or_timeout(send).await.unwrap().unwrap_err();
    }
    assert_eq!(broker.stats(&q).enqueued, 1);
}

#[tokio::test]
async fn message_larger_than_the_memory_limit_is_accepted_when_the_broker_is_empty() {
    let broker = small_broker();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    for _ in 0..3 {
        or_timeout(session.send(
            &q,
            &Message::from_bytes(vec![7; 50_000]),
            &SendOptions::default(),
        ))
        .await
        .unwrap();
        assert_eq!(next(&consumer).await.as_bytes().unwrap().len(), 50_000);
    }
    assert_eq!(broker.broker.memory_used(), 0);
}

#[tokio::test]
async fn blocked_oversized_send_does_not_block_other_producers() {
    let broker = small_broker();
    let q = queue("q");
    let session = broker.session(Auto).await;
    send_text(&session, &q, "m1").await;
    let to = q.clone();
    let other_session = broker.session(Auto).await;
    let oversized = tokio::spawn(async move {
        other_session
            .send(
                &to,
                &Message::from_bytes(vec![7; 50_000]),
                &SendOptions::default(),
            )
            .await
    });
    run_other_tasks().await;
    assert!(!oversized.is_finished());

    send_text(&session, &q, "m2").await;
    let consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [first("m1"), first("m2")]
    );
    or_timeout(oversized).await.unwrap().unwrap();
    assert_eq!(next(&consumer).await.as_bytes().unwrap().len(), 50_000);
}

#[tokio::test]
async fn memory_full_error_reports_the_memory_used_by_each_queue_including_the_dlq() {
    let (log, _guard) = Log::capture();
    let broker = small_broker();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let short_ttl = SendOptions::default().with_time_to_live(Duration::from_secs(1));
    session.send(&q, &large("m1"), &short_ttl).await.unwrap();
    broker.clock.advance(Duration::from_secs(1));
    broker
        .wait_until(&queue("DLQ.q"), |stats| stats.pending == 1)
        .await;
    send_text(&session, &queue("other"), "small").await;
    let no_wait = SendOptions::default().with_timeout(Duration::ZERO);
    for _ in 0..2 {
        let error = session.send(&q, &large("m2"), &no_wait).await.unwrap_err();
        let JmsError::Provider(ProviderError::MemoryFull { holders, .. }) = &error else {
            panic!("{error:?}")
        };
        let names: Vec<_> = holders.iter().map(|holder| &*holder.destination).collect();
        assert_eq!(names, ["queue://DLQ.q", "queue://other"]);
        assert_eq!(
            holders.iter().map(|holder| holder.bytes).sum::<u64>(),
            broker.broker.memory_used()
        );
        assert!(!error.to_string().contains("waited"), "{error}");
    }
    assert_eq!(log.lines_with("request rejected"), 1);
    assert_eq!(log.lines_with("queue://DLQ.q"), 1);
}

#[tokio::test]
async fn connection_close_cancels_blocked_send() {
    let broker = small_broker();
    let q = queue("q");
    let filler = broker.session(Auto).await;
    filler
        .send(&q, &large("m1"), &SendOptions::default())
        .await
        .unwrap();
    let session = broker.session(Auto).await;
    let connection = session.connection();
    let to = q.clone();
    let send = tokio::spawn(async move {
        session
            .send(&to, &large("m2"), &SendOptions::default())
            .await
    });
    run_other_tasks().await;
    or_timeout(connection.close()).await.unwrap();
    or_timeout(send).await.unwrap().unwrap_err();
    assert_eq!(broker.drain(&q).await.len(), 1);
    assert_eq!(
        (broker.stats(&q).enqueued, broker.broker.memory_used()),
        (1, 0)
    );
}

#[tokio::test]
async fn transacted_consumer_can_forward_messages_while_broker_memory_is_full() {
    let broker = small_broker();
    let [orders, mails] = ["orders", "mails"].map(queue);
    let producer = broker.session(Auto).await;
    let to = orders.clone();
    let producer_task = tokio::spawn(async move {
        for number in 1..=50 {
            let order = large(&format!("m{number}"));
            producer
                .send(&to, &order, &SendOptions::default())
                .await
                .unwrap();
        }
    });
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&orders).await.unwrap();
    for number in 1..=50 {
        let order = next(&consumer).await;
        assert_eq!(
            (text(&order).trim_end(), order.delivery_count()),
            (&*format!("m{number}"), 1)
        );
        send_text(&session, &mails, text(&order).trim_end()).await;
        or_timeout(session.commit()).await.unwrap();
        drop(order);
        // Consume the forwarded messages, which would otherwise fill the memory.
        assert_eq!(broker.drain(&mails).await.len(), 1);
    }

    or_timeout(producer_task).await.unwrap();
    assert_eq!(
        (
            broker.stats(&orders).acknowledged,
            broker.broker.memory_used()
        ),
        (50, 0)
    );
}
