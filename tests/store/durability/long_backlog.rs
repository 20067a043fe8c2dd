//! Tests a message backlog that is larger than the broker's memory limit.

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::{Message, SendOptions};

use crate::durability::support::{Shutdown, TestEnv, next, or_timeout, queue, size_from_env, text};

/// The `CORRIERE_BACKLOG` environment variable sets the number of messages, and the memory limit is
/// proportional to that number. For example, 1,000,000 messages give a limit of 16 MiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_backlog_stays_within_memory_limit_and_drains_in_order() {
    let count = size_from_env("CORRIERE_BACKLOG", 20_000);
    let mut env = TestEnv::on_disk();
    env.options.max_file_length = 4 << 20;
    env.options.resident_messages = env.options.resident_messages.min(count / 10);
    env.config.memory_limit = count as u64 * 16 * 1_048_576 / 1_000_000;
    let limit = env.config.memory_limit;
    let q = queue("q");
    let broker = env.start();
    let session = broker.session(Transacted).await;
    for number in 0..count {
        let message = Message::from_text(format!("m{number}"));
        or_timeout(session.send(&q, &message, &SendOptions::default()))
            .await
            .unwrap();
        if number % 500 == 499 || number + 1 == count {
            or_timeout(session.commit()).await.unwrap();
            assert!(
                broker.broker.memory_used() <= limit,
                "{number}: {}",
                broker.broker.memory_used()
            );
        }
    }

    let broker = env.restart(broker, Shutdown::Stop);
    assert_eq!(broker.counts(&q).pending, count as u64);
    let consumer = broker
        .session(Auto)
        .await
        .create_consumer_with_prefetch(&q, 100)
        .await
        .unwrap();
    for number in 0..count {
        assert_eq!(text(next(&consumer).await.message()), format!("m{number}"));
        if number % 1_000 == 0 {
            assert!(
                broker.broker.memory_used() <= limit,
                "{number}: {}",
                broker.broker.memory_used()
            );
        }
    }

    broker
        .wait_for_stats(&q, |counts| counts.pending == 0)
        .await;
    let broker = env.restart(broker, Shutdown::Stop);
    assert_eq!(broker.drain(&q).await, []);
    broker.stop();
}
