//! Tests for large queue backlogs whose index entries are mostly paged out to disk.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::{Message, Priority, SendOptions};

use crate::durability::support::{RunningBroker, Shutdown, TestEnv, next, or_timeout, queue};

const COUNT: i32 = 1_200;
const TIME_TO_LIVE: Duration = Duration::from_secs(60);

fn number(message: &Message) -> i32 {
    message.property("n").unwrap().unwrap()
}

fn priority(number: i32) -> u8 {
    u8::try_from(number * 7 % 10).unwrap()
}

/// Starts a broker and fills queue `q` with messages of all priorities. Every third message has a
/// time to live. Returns the broker and the message numbers in the expected delivery order.
async fn fill(env: &mut TestEnv) -> (RunningBroker, Vec<i32>) {
    (env.config.memory_limit, env.config.index_cache_size) = (256 * 1024, 256);
    let broker = env.start();
    let session = broker.session(Transacted).await;
    for n in 0..COUNT {
        let mut message = Message::from_text("x".repeat(500));
        message.set_property("n", n).unwrap();
        let options = SendOptions::default()
            .with_priority(Priority::new(priority(n)).ok())
            .with_time_to_live((n % 3 == 0).then_some(TIME_TO_LIVE));
        or_timeout(session.send(&queue("q"), &message, &options))
            .await
            .unwrap();
        if n % 100 == 99 {
            or_timeout(session.commit()).await.unwrap();
        }
    }

    let mut order: Vec<_> = (0..COUNT).collect();
    if env.config.prioritized_messages {
        order.sort_by_key(|n| 9 - priority(*n));
    }
    (broker, order)
}

async fn browse(broker: &RunningBroker, name: &str) -> Vec<i32> {
    let mut browser = broker
        .session(Auto)
        .await
        .create_browser(&queue(name))
        .await
        .unwrap();
    let mut numbers = Vec::new();
    while let Some(message) = or_timeout(browser.next()).await.unwrap() {
        numbers.push(number(&message));
    }
    numbers
}

#[tokio::test]
async fn paged_backlog_stays_in_order_across_rollbacks_and_restarts() {
    for (is_prioritized, prefetch) in [(true, 1), (true, 50), (false, 50)] {
        let mut env = TestEnv::simulated();
        env.config.prioritized_messages = is_prioritized;
        let (mut broker, order) = fill(&mut env).await;
        for (part, shutdown) in
            order
                .chunks(400)
                .zip([Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(3)])
        {
            let session = broker.session(Transacted).await;
            let consumer = session
                .create_consumer_with_prefetch(&queue("q"), prefetch)
                .await
                .unwrap();
            for batch in part.chunks(50) {
                next(&consumer).await;
                or_timeout(session.rollback()).await.unwrap();
                for expected in batch {
                    assert_eq!(number(next(&consumer).await.message()), *expected);
                }
                or_timeout(session.commit()).await.unwrap();
            }
            broker = env.restart(broker, shutdown);
        }
        assert_eq!(broker.counts(&queue("q")).pending, 0);
        broker.stop();
    }
}

#[tokio::test]
async fn paged_out_messages_can_be_moved_expired_browsed_and_matched_by_selectors() {
    for shutdown in [None, Some(Shutdown::Stop)] {
        let mut env = TestEnv::simulated();
        let (mut broker, order) = fill(&mut env).await;
        if let Some(shutdown) = shutdown {
            broker = env.restart(broker, shutdown);
        }
        let (moved, mut rest): (Vec<_>, Vec<_>) = order.iter().partition(|n| *n % 21 == 1);
        let handle = broker.broker.queue("q").unwrap();
        or_timeout(handle.move_to(&queue("moved"), |it| moved.contains(&number(it))))
            .await
            .unwrap();
        assert_eq!(browse(&broker, "moved").await, moved);

        env.clock.advance(TIME_TO_LIVE);
        broker
            .wait_for_stats(&queue("DLQ.q"), |stats| stats.pending == COUNT as u64 / 3)
            .await;
        rest.retain(|n| n % 3 != 0);
        assert_eq!(browse(&broker, "q").await, rest);

        let last = rest.pop().unwrap();
        let session = broker.session(Auto).await;
        let consumer = session
            .create_consumer_with_selector(&queue("q"), &format!("n = {last}"))
            .await
            .unwrap();
        assert_eq!(number(next(&consumer).await.message()), last);
        broker.stop();
    }
}
