//! Load tests on one queue: many concurrent clients with different ack modes, and a mix of empty
//! and very large messages.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere_broker::internal::DestinationStatsInternals;
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::{Connection, Consumer, DeliveryMode, Destination, Message, SendOptions};
use tokio::task::JoinSet;

use crate::endurance::support::{broker, connect, or_timeout};

const CLIENT_COUNT: u64 = 64;
const MESSAGES: u64 = 50;

/// Records how often each message was delivered, and the last sequence number that each consumer
/// received from each producer.
#[derive(Debug, Default)]
struct DeliveryLog {
    times: HashMap<(u64, u64), u32>,
    last: HashMap<(u64, u64), u64>,
}

impl DeliveryLog {
    fn record(&mut self, consumer: u64, message: &Message) {
        let (producer, number) = message.as_text().unwrap().unwrap().split_once(' ').unwrap();
        let (producer, number) = (producer.parse().unwrap(), number.parse().unwrap());
        *self.times.entry((producer, number)).or_default() += 1;
        let last = self.last.insert((consumer, producer), number);
        assert!(
            last.is_none_or(|last| last < number),
            "{producer} {number} after {last:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_message_is_delivered_once_to_concurrent_consumers_with_mixed_ack_modes() {
    let broker = broker(256 * 1024);
    let q = Destination::queue("q").unwrap();
    let log: Arc<Mutex<DeliveryLog>> = Arc::default();
    let handled = Arc::new(AtomicU64::new(0));
    let shared = connect(&broker).await;
    let mut tasks = JoinSet::new();
    for number in 0..CLIENT_COUNT {
        // Half of the clients share one connection.
        let connection = if number % 2 == 0 {
            shared.clone()
        } else {
            connect(&broker).await
        };
        tasks.spawn(consume(
            number,
            connection.clone(),
            q.clone(),
            Arc::clone(&log),
            Arc::clone(&handled),
        ));
        tasks.spawn(produce(number, connection, q.clone()));
    }

    or_timeout(async {
        while let Some(result) = tasks.join_next().await {
            result.unwrap();
        }
    })
    .await;
    let stats = broker.counts(&q).unwrap();
    assert!(stats.are_conserved(), "{stats:?}");
    assert_eq!(
        (stats.enqueued, stats.acknowledged),
        (CLIENT_COUNT * MESSAGES, CLIENT_COUNT * MESSAGES)
    );
    assert_eq!((stats.redelivered, broker.memory_used()), (0, 0));
    let log = log.lock().unwrap();
    assert_eq!(log.times.len() as u64, CLIENT_COUNT * MESSAGES);
    assert!(log.times.values().all(|times| *times == 1));
}

async fn produce(number: u64, connection: Connection, q: Destination) {
    let session = connection
        .create_session(if number.is_multiple_of(3) {
            Transacted
        } else {
            Auto
        })
        .await
        .unwrap();
    let delivery_mode = if number.is_multiple_of(4) {
        DeliveryMode::NonPersistent
    } else {
        DeliveryMode::Persistent
    };
    let options = SendOptions::default().with_delivery_mode(delivery_mode);
    let producer = session
        .create_producer(Some(&q))
        .await
        .unwrap()
        .with_options(options);
    for message in 1..=MESSAGES {
        producer
            .send(&Message::from_text(format!("{number} {message}")))
            .await
            .unwrap();
        if session.is_transacted() && (message % 7 == 0 || message == MESSAGES) {
            session.commit().await.unwrap();
        }
    }
}

async fn consume(
    number: u64,
    connection: Connection,
    q: Destination,
    log: Arc<Mutex<DeliveryLog>>,
    handled: Arc<AtomicU64>,
) {
    const TOTAL_MESSAGES: u64 = CLIENT_COUNT * MESSAGES;
    let mode = [Auto, Client, Transacted][(number % 3) as usize];
    let session = connection.create_session(mode).await.unwrap();
    let prefetch = [0, 1, 10, 100][(number / 3 % 4) as usize];
    let consumer = session
        .create_consumer_with_prefetch(&q, prefetch)
        .await
        .unwrap();
    if number.is_multiple_of(5) && prefetch > 0 && mode == Auto {
        return listen(number, &consumer, log, handled).await;
    }

    while handled.load(Ordering::Relaxed) < TOTAL_MESSAGES {
        // Receive a small batch, then settle it.
        let mut batch = 0;
        while batch < 5
            && let Some(delivery) = consumer
                .receive_timeout(Duration::from_millis(5))
                .await
                .unwrap()
        {
            log.lock().unwrap().record(number, &delivery);
            batch += 1;
            if mode == Client && prefetch == 1 {
                // With a prefetch of 1, the broker dispatches at most one extra message until the
                // consumer acknowledges.
                break;
            }
        }
        match mode {
            Client => session.acknowledge().await.unwrap(),
            Transacted => session.commit().await.unwrap(),
            _ => {}
        }
        handled.fetch_add(batch, Ordering::Relaxed);
    }
}

async fn listen(
    number: u64,
    consumer: &Consumer,
    log: Arc<Mutex<DeliveryLog>>,
    handled: Arc<AtomicU64>,
) {
    let all_handled = Arc::clone(&handled);
    consumer
        .set_message_listener(move |delivery| {
            log.lock().unwrap().record(number, &delivery);
            let handled = Arc::clone(&handled);
            async move {
                delivery.acknowledge().await?;
                handled.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        })
        .unwrap();
    while all_handled.load(Ordering::Relaxed) < CLIENT_COUNT * MESSAGES {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    consumer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_and_huge_messages_are_delivered_without_exceeding_the_memory_limit() {
    const LARGE_BODY_BYTES: usize = 64 << 20;
    const MEMORY_LIMIT_BYTES: u64 = 100 << 20;
    let broker = broker(MEMORY_LIMIT_BYTES);
    let q = Destination::queue("q").unwrap();
    let mut tasks = JoinSet::new();
    for sender in 0..4_u8 {
        let session = connect(&broker).await.create_session(Auto).await.unwrap();
        let q = q.clone();
        tasks.spawn(async move {
            for size in [0, LARGE_BODY_BYTES, 1, 0] {
                let message = Message::from_bytes(vec![sender; size]);
                session
                    .send(&q, &message, &SendOptions::default())
                    .await
                    .unwrap();
            }
        });
    }

    let session = connect(&broker).await.create_session(Client).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let mut sizes = Vec::new();
    for _ in 0..16 {
        assert!(broker.memory_used() <= MEMORY_LIMIT_BYTES);
        let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
        let body = delivery.as_bytes().unwrap().as_bytes().clone();
        assert!(
            body.windows(2)
                .step_by(4_096)
                .all(|pair| pair[0] == pair[1])
        );
        sizes.push(body.len());
        delivery.acknowledge().await.unwrap();
    }

    or_timeout(async { while tasks.join_next().await.transpose().unwrap().is_some() {} }).await;
    sizes.sort_unstable();
    assert_eq!(
        sizes,
        [vec![0; 8], vec![1; 4], vec![LARGE_BODY_BYTES; 4]].concat()
    );
    drop((session, consumer));
    assert_eq!(broker.memory_used(), 0);
}
