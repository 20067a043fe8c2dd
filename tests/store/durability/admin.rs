//! Tests that admin operations never lose or duplicate messages, even if the broker restarts,
//! crashes or runs low on memory.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{OperationCounts, WaitReason, all};
use corriere_core::AcknowledgeMode::Client;
use corriere_core::provider::{
    Cause, EmbeddedQueue, Provider, QueueChange, QueuePart, SubscriptionKind,
};
use corriere_core::{Message, Priority, Release, SendOptions};

use crate::durability::support::{
    RunningBroker, Shutdown, TestEnv, next, or_timeout, property, queue, text, wait_until,
};

fn all_done(count: usize) -> OperationCounts {
    let count = count as u64;
    let mut counts = OperationCounts::default();
    counts.matched = count;
    counts.done = count;
    counts
}

/// Sends `count` messages to the queue `q` and causes all of them to be dead-lettered.
async fn create_dead_letters(broker: &RunningBroker, count: usize) {
    broker.send(&queue("q"), 1..=count).await;
    let consumer = broker.consumer(Client, &queue("q")).await;
    for _ in 0..count {
        let cause = Cause::failure("E1");
        or_timeout(next(&consumer).await.release(Release::DeadLetter { cause }))
            .await
            .unwrap();
    }
    broker
        .wait_for_stats(&queue("DLQ.q"), |counts| counts.pending == count as u64)
        .await;
}

/// Drains a queue and returns each message's text and delivery count.
async fn drained(broker: &RunningBroker, name: &str) -> Vec<(String, u32)> {
    let seen = broker.drain(&queue(name)).await;
    seen.into_iter()
        .map(|seen| (seen.text, seen.count))
        .collect()
}

fn first_deliveries(count: usize) -> Vec<(String, u32)> {
    (1..=count)
        .map(|number| (format!("m{number}"), 1))
        .collect()
}

#[tokio::test]
async fn crash_while_moving_messages_between_queues_causes_no_loss_or_duplicates() {
    let mut completed_moves = 0;
    for step in 1..=200 {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        broker.send(&queue("q"), 1..=3).await;
        let files = env.sim_fs().clone();
        files.crash_at(files.operations() + step, step);
        let moved = or_timeout(
            broker
                .broker
                .queue("q")
                .unwrap()
                .move_to(&queue("away"), all),
        )
        .await;
        let shutdown = if step % 2 == 0 {
            Shutdown::Kill
        } else {
            Shutdown::PowerCut(step)
        };
        let broker = env.restart(broker, shutdown);
        let (source, target) = (drained(&broker, "q").await, drained(&broker, "away").await);
        let mut everything = [source.clone(), target.clone()].concat();
        everything.sort();
        assert_eq!(
            everything,
            first_deliveries(3),
            "at {step}, {shutdown:?}: {source:?} and {target:?}"
        );
        broker.stop();
        if let Ok(outcome) = moved {
            assert_eq!(
                (outcome, target),
                (all_done(3), first_deliveries(3)),
                "a confirmed move should be durable (step {step})"
            );
            completed_moves += 1;
        }
        if completed_moves == 3 {
            return;
        }
    }
    panic!("the move did not complete within 200 file operations");
}

#[tokio::test]
async fn effects_of_admin_operations_survive_a_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(1)] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        create_dead_letters(&broker, 6).await;
        let dlq = broker.broker.queue("DLQ.q").unwrap();
        let is_message =
            |number: usize| move |message: &Message| text(message) == format!("m{number}");
        assert_eq!(or_timeout(dlq.purge(is_message(1))).await, Ok(all_done(1)));
        assert_eq!(or_timeout(dlq.retry(is_message(2))).await, Ok(all_done(1)));
        assert_eq!(
            or_timeout(dlq.move_to(&queue("away"), is_message(3))).await,
            Ok(all_done(1))
        );
        assert_eq!(
            or_timeout(dlq.copy_to(&queue("away"), is_message(4))).await,
            Ok(all_done(1))
        );
        let counts = dlq.counts();
        assert_eq!((counts.purged, counts.moved_out, counts.pending), (1, 2, 3));
        // This send syncs the earlier writes before the power failure.
        broker.send(&queue("other"), 1..=1).await;
        let broker = env.restart(broker, shutdown);
        let texts =
            |seen: Vec<(String, u32)>| seen.into_iter().map(|(text, _)| text).collect::<Vec<_>>();
        assert_eq!(
            drained(&broker, "q").await,
            [("m2".to_owned(), 1)],
            "{shutdown:?}"
        );
        assert_eq!(
            texts(drained(&broker, "away").await),
            ["m3", "m4"],
            "{shutdown:?}"
        );
        assert_eq!(
            texts(drained(&broker, "DLQ.q").await),
            ["m4", "m5", "m6"],
            "{shutdown:?}"
        );
        broker.stop();
    }
}

#[tokio::test]
async fn paged_out_dead_letters_can_be_retried_and_dead_lettered_again() {
    let mut env = TestEnv::simulated();
    env.config.memory_limit = 8 * 1024;
    let broker = env.start();
    create_dead_letters(&broker, 300).await;
    let broker = env.restart(broker, Shutdown::Kill);
    let dlq = broker.broker.queue("DLQ.q").unwrap();
    assert_eq!(or_timeout(dlq.retry(all)).await, Ok(all_done(300)));
    assert!(
        broker.broker.memory_used() <= 2 * 8 * 1024,
        "{}",
        broker.broker.memory_used()
    );

    let broker = env.restart(broker, Shutdown::Kill);
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&queue("q")).await.unwrap();
    let first = next(&consumer).await;
    let dlq_properties = ["dlqDeliveryFailureCause", "dlqOriginalDestination"]
        .map(|name| property(first.message(), name));
    assert_eq!(
        (
            text(first.message()),
            first.delivery_count(),
            dlq_properties
        ),
        ("m1", 1, [None, None])
    );

    let cause = Cause::failure("E2");
    or_timeout(first.release(Release::DeadLetter { cause }))
        .await
        .unwrap();
    or_timeout(consumer.close()).await.unwrap();
    assert_eq!(drained(&broker, "q").await, first_deliveries(300)[1..]);

    let dead = next(&broker.consumer(Client, &queue("DLQ.q")).await).await;
    assert_eq!(
        property(dead.message(), "dlqDeliveryFailureCause").as_deref(),
        Some("E2")
    );
    broker.stop();
}

#[tokio::test]
async fn retrying_dead_letters_terminates_even_if_the_consumer_keeps_failing() {
    let env = TestEnv::simulated();
    let broker = env.start();
    create_dead_letters(&broker, 300).await;
    let consumer = broker.consumer(Client, &queue("q")).await;
    let failing = tokio::spawn(async move {
        for _ in 0..300 {
            let cause = Cause::failure("again");
            or_timeout(next(&consumer).await.release(Release::DeadLetter { cause }))
                .await
                .unwrap();
        }
    });
    let dlq = broker.broker.queue("DLQ.q").unwrap();
    assert_eq!(or_timeout(dlq.retry(all)).await, Ok(all_done(300)));
    or_timeout(failing).await.unwrap();
    broker
        .wait_for_stats(&queue("DLQ.q"), |counts| counts.pending == 300)
        .await;
    assert_eq!(broker.counts(&queue("q")).pending, 0);
    broker.stop();
}

#[tokio::test]
async fn pause_and_creation_of_a_queue_survive_a_crash_until_they_are_undone() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    broker.send(&queue("q"), 1..=2).await;
    for name in ["empty", "deleted"] {
        broker
            .broker
            .create_destination(&queue(name))
            .await
            .unwrap();
        broker.broker.keep_queue(&queue(name)).await.unwrap();
    }
    for name in ["q", "deleted"] {
        let handle = broker.broker.queue(name).unwrap();
        or_timeout(handle.pause()).await.unwrap();
    }
    broker
        .broker
        .delete_destination(&queue("deleted"))
        .await
        .unwrap();

    let broker = env.restart(broker, Shutdown::PowerCut(1));
    assert!(broker.broker.queue("empty").is_ok() && broker.broker.queue("deleted").is_err());
    assert!(broker.broker.durable_subscriptions().is_empty());
    assert_eq!(
        broker
            .broker
            .destination_status(&queue("q"))
            .unwrap()
            .wait_reasons,
        [WaitReason::Paused]
    );
    assert!(drained(&broker, "q").await.is_empty());
    let handle = broker.broker.queue("q").unwrap();
    or_timeout(handle.resume()).await.unwrap();
    drop(handle);

    let broker = env.restart(broker, Shutdown::PowerCut(2));
    assert_eq!(drained(&broker, "q").await, first_deliveries(2));
    broker.stop();
}

#[tokio::test]
async fn oldest_message_age_is_right_with_priorities_paging_and_a_restart() {
    const MINUTE: Duration = Duration::from_secs(60);
    let age = |broker: &RunningBroker| {
        broker
            .broker
            .destination_status(&queue("q"))
            .unwrap()
            .oldest_message_age
    };
    let mut env = TestEnv::simulated();
    env.config.memory_limit = 8 * 1024;
    let broker = env.start();
    let session = broker.session(Client).await;
    let low = SendOptions::default().with_priority(Priority::new(1).unwrap());
    session
        .send(&queue("q"), &Message::from_text("low"), &low)
        .await
        .unwrap();
    session.close().await.unwrap();
    env.clock.advance(MINUTE);
    broker.send(&queue("q"), 1..=100).await;
    env.clock.advance(MINUTE);
    assert_eq!(age(&broker), Some(2 * MINUTE));

    let broker = env.restart(broker, Shutdown::Stop);
    wait_until("the timestamp is read", || age(&broker) == Some(2 * MINUTE)).await;
    let handle = broker.broker.queue("q").unwrap();
    assert_eq!(
        or_timeout(handle.purge(|message| text(message) == "low")).await,
        Ok(all_done(1))
    );
    wait_until("the next timestamp is read", || {
        age(&broker) == Some(MINUTE)
    })
    .await;
    assert_eq!(or_timeout(handle.purge(all)).await, Ok(all_done(100)));
    assert_eq!(age(&broker), None);
    broker.stop();
}

fn embedded_queue(broker: &RunningBroker) -> Arc<dyn EmbeddedQueue> {
    let found = broker
        .broker
        .embedded_queue(&queue("q"), &SubscriptionKind::Unnamed, None);
    found.unwrap()
}

#[tokio::test]
async fn confirmed_change_of_a_retry_survives_a_crash_and_spares_the_others() {
    for change in [
        QueueChange::EndDelay,
        QueueChange::Delete(QueuePart::Retries),
    ] {
        let mut step = 1;
        while !change_a_retry_and_crash(change, step).await {
            step += 1;
            assert!(
                step < 200,
                "{change:?} did not complete within 200 file operations"
            );
        }
    }
}

/// Returns whether the change was confirmed before the crash at the file operation `step`.
async fn change_a_retry_and_crash(change: QueueChange, step: u64) -> bool {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    broker.send(&queue("q"), 1..=2).await;
    for _ in 0..2 {
        let consumer = broker.consumer(Client, &queue("q")).await;
        let delay = Some(Duration::from_hours(1));
        let cause = Cause::failure("E1");
        let delivery = next(&consumer).await;
        delivery
            .release(Release::Redeliver { delay, cause })
            .await
            .unwrap();
        consumer.close().await.unwrap();
    }

    let (_, id) = embedded_queue(&broker).retry_ids(0, 1).remove(0);
    let ids = [id];
    let files = env.sim_fs().clone();
    files.crash_at(files.operations() + step, step);
    let changed = or_timeout(embedded_queue(&broker).apply(change, &ids, &all)).await;
    let broker = env.restart(broker, Shutdown::Kill);

    let counts = embedded_queue(&broker).counts();
    let found = (counts.retries, counts.due_retries);
    let expected = if change == QueueChange::EndDelay {
        (2, 1)
    } else {
        (1, 0)
    };
    assert!(
        found == expected || (changed.is_err() && found == (2, 0)),
        "{change:?} at {step}: {counts:?}"
    );
    let repeated = embedded_queue(&broker).apply(change, &ids, &all).await;
    assert_eq!(repeated.unwrap(), 0, "an id has outlived its broker");
    if counts.due_retries == 1 {
        assert_eq!(drained(&broker, "q").await, [("m1".to_owned(), 2)]);
    }
    broker.stop();
    changed.is_ok()
}
