//! Tests for message bodies that are larger than a journal segment or the memory limit.

use std::path::PathBuf;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::{Message, SendOptions, Session};

use crate::durability::support::{
    RunningBroker, Shutdown, TestEnv, next, or_timeout, property, queue,
};

const MIB: usize = 1 << 20;
const MEMORY_LIMIT_BYTES: u64 = 32 * MIB as u64;

/// Builds a message whose body is a non-repeating byte pattern. The body's checksum is stored in a
/// property.
fn body(size: usize) -> Message {
    let pattern: Vec<u8> = (0..65_521_u32)
        .map(|index| (index ^ (index >> 8)) as u8)
        .collect();
    let mut bytes = pattern.repeat(size / pattern.len() + 1);
    bytes.truncate(size);
    for (index, block) in bytes.chunks_mut(65_521).enumerate() {
        block[0] = block[0].wrapping_add(index as u8);
    }
    let checksum = checksum(&bytes);
    let mut message = Message::from_bytes(bytes);
    message.set_property("checksum", checksum).unwrap();
    message
}

fn checksum(bytes: &[u8]) -> String {
    format!("{} bytes, {:08x}", bytes.len(), crc32c::crc32c(bytes))
}

/// Asserts that the checksum of the message body equals the checksum stored in the message's
/// properties.
fn assert_intact(message: &Message, stage: &str) {
    let found = checksum(message.as_bytes().unwrap().as_bytes());
    assert_eq!(property(message, "checksum"), Some(found), "{stage}");
}

/// Returns an environment on a real disk with the default segment size.
fn on_disk() -> TestEnv {
    let mut env = TestEnv::on_disk();
    env.options.max_file_length = 32 * MIB as u64;
    env.config.memory_limit = MEMORY_LIMIT_BYTES;
    env
}

async fn send(session: &Session, message: &Message, options: &SendOptions) {
    or_timeout(session.send(&queue("q"), message, options))
        .await
        .unwrap();
}

/// Asserts that the broker stays within its memory limit. If a message of `size` bytes exceeds the
/// limit, the broker may use enough memory for that one message.
fn assert_bounded(broker: &RunningBroker, size: usize, stage: &str) {
    let used = broker.broker.memory_used();
    let bound = MEMORY_LIMIT_BYTES.max(size as u64 + 4_096);
    assert!(
        used <= bound,
        "{used} bytes are used {stage}; expected at most {bound}"
    );
}

#[tokio::test]
async fn body_stays_intact_through_restarts_redelivery_and_dead_lettering() {
    for size in [0, 1, 10_000_000, 64 * MIB] {
        let mut env = on_disk();
        let q = queue("q");
        let message = body(size);
        let broker = env.start();
        send(
            &broker.session(Auto).await,
            &message,
            &SendOptions::default(),
        )
        .await;
        assert_bounded(&broker, size, "after the send");
        let mut broker = env.restart(broker, Shutdown::Stop);
        for count in 1..=3 {
            let session = broker.session(Transacted).await;
            let consumer = session.create_consumer(&q).await.unwrap();
            let delivery = next(&consumer).await;
            assert_eq!(delivery.delivery_count(), count);
            assert_intact(&delivery, "on delivery");
            assert_bounded(&broker, size, "on delivery");
            drop(delivery);
            or_timeout(session.rollback()).await.unwrap();
            drop(consumer);
            if count == 2 {
                broker = env.restart(broker, Shutdown::Stop);
            }
        }
        let dead = queue("DLQ.q");
        broker
            .wait_for_stats(&dead, |counts| counts.pending == 1)
            .await;
        let broker = env.restart(broker, Shutdown::Stop);
        let delivery = next(&broker.consumer(Client, &dead).await).await;
        assert_intact(&delivery, "in the dead-letter queue");
        or_timeout(delivery.acknowledge()).await.unwrap();
        broker.stop();
        let broker = env.start();
        broker.stop();
        assert_eq!(
            env.large_files(),
            Vec::<PathBuf>::new(),
            "large message files should be removed"
        );
    }
}

#[tokio::test]
async fn expired_large_message_is_dead_lettered_intact() {
    for size in [1, 10_000_000] {
        let mut env = on_disk();
        let broker = env.start();
        let options = SendOptions::default().with_time_to_live(Duration::from_secs(1));
        send(&broker.session(Auto).await, &body(size), &options).await;
        let broker = env.restart(broker, Shutdown::Stop);
        env.clock.advance(Duration::from_secs(2));
        broker
            .wait_for_stats(&queue("DLQ.q"), |counts| counts.pending == 1)
            .await;
        let broker = env.restart(broker, Shutdown::Stop);
        assert_intact(
            next(&broker.consumer(Auto, &queue("DLQ.q")).await)
                .await
                .message(),
            "after its expiry",
        );
        broker.stop();
    }
}

#[tokio::test]
async fn many_large_messages_stay_within_memory_limit() {
    let mut env = on_disk();
    let broker = env.start();
    let session = broker.session(Auto).await;
    let message = body(10_000_000);
    for number in 1..=10 {
        send(&session, &message, &SendOptions::default()).await;
        assert_bounded(&broker, 0, &format!("after {number} sends"));
    }

    let broker = env.restart(broker, Shutdown::Stop);
    // Prefetched messages stay in memory regardless of the limit, so use a prefetch of 1.
    let (first, second) = (broker.session(Auto).await, broker.session(Auto).await);
    let first = first
        .create_consumer_with_prefetch(&queue("q"), 1)
        .await
        .unwrap();
    let second = second
        .create_consumer_with_prefetch(&queue("q"), 1)
        .await
        .unwrap();
    for _ in 0..10 {
        // Receiving is cancel safe, so the other branch loses nothing.
        let delivery = tokio::select! {
            delivery = next(&first) => delivery,
            delivery = next(&second) => delivery,
        };
        assert_intact(delivery.message(), "with two consumers");
        assert_bounded(&broker, 0, "with two consumers");
    }
    assert_eq!(broker.counts(&queue("q")).pending, 0);
    broker.stop();
}

/// Sends a large message repeatedly, crashing the broker at a different file operation each time.
#[tokio::test]
async fn large_message_is_stored_atomically_if_the_broker_crashes_during_the_send() {
    let message = body(MIB);
    for step in 1..=400 {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        // Background segment preallocation does not affect this test.
        let files = env.sim_fs().clone();
        files.crash_at(files.operations() + step, step);
        let session = broker.session(Auto).await;
        let sent = or_timeout(session.send(&queue("q"), &message, &SendOptions::default())).await;
        let shutdown = if step % 2 == 0 {
            Shutdown::Kill
        } else {
            Shutdown::PowerCut(step)
        };
        let broker = env.restart(broker, shutdown);
        let pending = broker.counts(&queue("q")).pending;
        assert!(
            pending == 1 || sent.is_err(),
            "a confirmed message was lost; {:?}",
            files.log()
        );
        assert_eq!(
            env.large_files().len() as u64,
            pending,
            "step {step}: {:?}",
            env.large_files()
        );
        if pending == 1 {
            assert_intact(
                next(&broker.consumer(Auto, &queue("q")).await)
                    .await
                    .message(),
                "after a crash",
            );
        }
        broker.stop();
        if sent.is_ok() {
            assert!(step > 3, "too few crash points were tested");
            return;
        }
    }
    panic!("the send was never confirmed");
}
