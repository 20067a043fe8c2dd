//! Tests transactions whose writes span many journal batches.

use std::time::Duration;

use corriere_core::AcknowledgeMode::Transacted;
use corriere_core::{Message, SendOptions};

use crate::durability::support::{
    Shutdown, TestEnv, eventually, next, or_timeout, queue, send_text, size_from_env, text,
};

/// Set the `CORRIERE_TRANSACTION` environment variable to change how many messages the transaction
/// sends.
#[tokio::test]
async fn large_committed_transactions_survive_a_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        // By default, more than the 4,096 records that wake the index thread, and several index
        // pages.
        let count = size_from_env("CORRIERE_TRANSACTION", 5_000);
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let broker = env.start();
        let session = broker.session(Transacted).await;
        for number in 0..count {
            send_text(&session, &q, &format!("m{number}")).await;
        }
        assert_eq!(broker.counts(&q).enqueued, 0);
        or_timeout(session.commit()).await.unwrap();
        let broker = env.restart(broker, shutdown);
        assert_eq!(broker.counts(&q).pending, count as u64);
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        for number in 0..count {
            assert_eq!(text(next(&consumer).await.message()), format!("m{number}"));
        }
        or_timeout(session.commit()).await.unwrap();
        let broker = env.restart(broker, shutdown);
        assert_eq!(broker.drain(&q).await, [], "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn uncommitted_transaction_is_rolled_back_on_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(3)] {
        let mut env = TestEnv::simulated();
        env.options.max_file_length = 16 * 1024;
        let q = queue("q");
        let broker = env.start();
        broker.send(&queue("in"), 1..=5).await;
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer(&queue("in")).await.unwrap();
        for _ in 0..5 {
            next(&consumer).await;
        }
        for _ in 0..60 {
            send_text(&session, &q, &"x".repeat(2_000)).await;
        }
        // Interleave an unrelated send with the open transaction's records.
        broker.send(&queue("other"), 1..=1).await;
        assert!(env.segments().len() > 5, "{:?}", env.segments());
        let broker = env.restart(broker, shutdown);
        assert_eq!(broker.counts(&q).pending, 0, "{shutdown:?}");
        assert_eq!(broker.drain(&queue("in")).await.len(), 5, "{shutdown:?}");
        assert_eq!(broker.drain(&queue("other")).await.len(), 1, "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn transaction_spanning_segments_survives_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(3)] {
        let mut env = TestEnv::simulated();
        env.options.max_file_length = 16 * 1024;
        let q = queue("q");
        let broker = env.start();
        let session = broker.session(Transacted).await;
        for number in 1..=60 {
            let message = Message::from_text(format!("m{number}.{}", "x".repeat(2_000)));
            or_timeout(session.send(&q, &message, &SendOptions::default()))
                .await
                .unwrap();
        }
        or_timeout(session.commit()).await.unwrap();
        assert!(env.segments().len() > 5, "{:?}", env.segments());
        let broker = env.restart(broker, shutdown);
        let seen = broker.drain(&q).await;
        assert_eq!(seen.len(), 60, "{shutdown:?}");
        assert!(
            seen.iter()
                .zip(1..)
                .all(|(seen, number)| seen.text.starts_with(&format!("m{number}.")))
        );
        broker.stop();
    }
}

/// The total size of the messages in the transaction is ten times the memory limit.
#[tokio::test]
async fn transaction_larger_than_memory_can_commit_or_roll_back() {
    for shutdown in [None, Some(Shutdown::Stop), Some(Shutdown::Kill)] {
        let mut env = TestEnv::simulated();
        env.config.memory_limit = 64 * 1024;
        env.options.cleanup_interval = Duration::from_millis(20);
        let q = queue("q");
        let count = 160;
        let body = |number: usize| format!("m{number}.{}", "x".repeat(4_000));
        let mut broker = env.start();
        let session = broker.session(Transacted).await;
        for round in 0..2 {
            for number in 0..count {
                send_text(&session, &q, &body(number)).await;
            }
            if round == 0 {
                or_timeout(session.rollback()).await.unwrap();
            }
        }
        assert_eq!(broker.counts(&q).enqueued, 0);
        or_timeout(session.commit()).await.unwrap();
        if let Some(shutdown) = shutdown {
            broker = env.restart(broker, shutdown);
        }
        assert_eq!(broker.counts(&q).pending, count as u64, "{shutdown:?}");
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        for number in 0..count {
            assert_eq!(
                text(next(&consumer).await.message()),
                body(number),
                "{shutdown:?}"
            );
        }
        or_timeout(session.commit()).await.unwrap();
        eventually("obsolete segments to be reclaimed", || {
            let left = env.segments().len();
            if left <= 2 {
                Ok(())
            } else {
                Err(format!("{left} segments"))
            }
        })
        .await;
        broker.stop();
    }
}
