//! Tests delayed and repeated delivery on a manual clock, across restarts and crashes.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{BrokerConfig, all};
use corriere_broker_store::MemoryStore;
use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::message::REPLACE_KEY;
use corriere_core::provider::Provider;
use corriere_core::{Clock, Destination, Message, Schedule, SendOptions, Timestamp};

use crate::durability::support::*;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Waits until all scheduled messages that are due have been enqueued, then asserts that
/// `destination` has `count` pending messages.
async fn expect_pending(broker: &RunningBroker, destination: &Destination, count: u64) {
    wait_until("the due messages have fired", || {
        !broker.broker.fire_scheduled(destination)
    })
    .await;
    assert_eq!(broker.counts(destination).pending, count, "{destination}");
}

/// The memory limit and index cache are small, so most of the messages are paged out.
#[tokio::test]
async fn delayed_messages_arrive_once_and_in_time_order_across_restarts() {
    // More than the 1,024 entries of an index page.
    check_delayed_messages(1_200).await;
}

#[tokio::test]
#[ignore = "repeats a smaller test at scale; run `cargo xtask release-check slow`"]
async fn delayed_messages_of_several_index_pages_arrive_in_time_order_across_restarts() {
    check_delayed_messages(2_400).await;
}

/// Schedules `count` messages, one per millisecond in shuffled order, and restarts the broker while
/// they fall due.
async fn check_delayed_messages(count: u64) {
    let (due_before_restart, due_after_restart) = (count * 7 / 24, count * 2 / 3);
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(1)] {
        let (mut env, q) = (TestEnv::simulated(), queue("q"));
        env.config.memory_limit = 64 * 1024;
        let broker = env.start();
        let session = broker.session(Transacted).await;
        for millis in (0..count).map(|number| 1 + number * 7 % count) {
            schedule(
                &session,
                &q,
                &format!("m{millis}"),
                &Schedule::after(Duration::from_millis(millis)),
            )
            .await;
        }
        session.commit().await.unwrap();
        expect_pending(&broker, &q, 0).await;
        for (millis, due) in [(1, 1), (due_before_restart - 1, due_before_restart)] {
            env.clock.advance(Duration::from_millis(millis));
            expect_pending(&broker, &q, due).await;
        }
        env.shutdown(broker, shutdown);
        env.clock.advance(Duration::from_millis(
            due_after_restart - due_before_restart,
        ));
        let broker = env.start();
        expect_pending(&broker, &q, due_after_restart).await;
        assert_eq!(
            broker.broker.schedules(),
            [(q.clone(), count - due_after_restart)]
        );
        env.clock.advance(SECOND);
        expect_pending(&broker, &q, count).await;
        assert_eq!(
            broker.drain(&q).await,
            first_deliveries(1..=usize::try_from(count).unwrap())
        );
        assert_eq!(
            (broker.broker.schedules(), broker.broker.memory_used()),
            (vec![], 0)
        );
        broker.stop();
    }
}

/// The keyed messages are behind more than an index page of others, in the queue and among the
/// scheduled messages.
#[tokio::test]
async fn replace_key_reaches_waiting_and_delayed_messages_across_paging_and_restarts() {
    const OTHERS: u64 = 1_100;
    let send = async |broker: &RunningBroker, messages: &[(&str, &str, Duration)]| {
        let session = broker.session(Auto).await;
        for (text, key, delay) in messages {
            let mut message = Message::from_text(*text);
            message.set_property(REPLACE_KEY, *key).unwrap();
            let options = SendOptions::default().with_delivery_delay(*delay);
            or_timeout(session.send(&queue("q"), &message, &options))
                .await
                .unwrap();
        }
    };
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let (mut env, q, now) = (TestEnv::simulated(), queue("q"), Duration::ZERO);
        env.config.memory_limit = 64 * 1024;
        let broker = env.start();
        let session = broker.session(Transacted).await;
        for _ in 0..OTHERS {
            send_text(&session, &q, "other").await;
            schedule(&session, &q, "tomorrow", &Schedule::after(1_440 * MINUTE)).await;
        }
        session.commit().await.unwrap();
        send(
            &broker,
            &[
                ("old", "a", now),
                ("old", "b", now),
                ("old", "c", MINUTE),
                ("old", "d", MINUTE),
            ],
        )
        .await;
        let broker = env.restart(broker, shutdown);
        send(
            &broker,
            &[
                ("a", "a", now),
                ("c", "c", now),
                ("b", "b", MINUTE),
                ("d", "d", 2 * MINUTE),
            ],
        )
        .await;
        let broker = env.restart(broker, shutdown);
        env.clock.advance(2 * MINUTE);
        wait_until("only the other scheduled messages are left", || {
            broker.broker.schedules() == [(q.clone(), OTHERS)]
        })
        .await;
        let mut texts: Vec<_> = broker
            .drain(&q)
            .await
            .into_iter()
            .map(|delivery| delivery.text)
            .collect();
        assert_eq!(texts.split_off(OTHERS as usize), ["a", "c", "b", "d"]);
        broker.stop();
    }
}

#[tokio::test]
async fn repeating_schedule_delivers_each_message_exactly_once_despite_a_crash_at_any_point() {
    for step in 1..=500 {
        let (mut env, q) = (TestEnv::simulated(), queue("q"));
        env.options.cleanup_interval = Duration::from_millis(2);
        let mut broker = env.start();
        let id = schedule(
            &broker.session(Auto).await,
            &q,
            "tick",
            &Schedule::after(SECOND).repeat(3, SECOND),
        )
        .await;
        env.sim_fs()
            .crash_at(env.sim_fs().operations() + step, step);
        let mut has_crashed = false;
        for slot in 1..=4 {
            env.clock.advance(SECOND);
            let has_failed = tokio::select! {
                _ = broker.broker.failed() => true,
                () = broker.wait_for_stats(&q, |stats| stats.pending >= slot) => false,
            };
            if has_failed || slot == 4 {
                broker = env.restart(
                    broker,
                    if step % 2 == 0 {
                        Shutdown::Kill
                    } else {
                        Shutdown::PowerCut(step)
                    },
                );
                expect_pending(&broker, &q, slot).await;
            }
            has_crashed |= has_failed;
        }
        assert_eq!(broker.broker.schedules(), [], "step {step}");
        let consumer = broker.consumer(Auto, &q).await;
        for slot in 1..=4 {
            assert_eq!(
                next(&consumer)
                    .await
                    .headers()
                    .message_id
                    .as_ref()
                    .unwrap()
                    .to_string(),
                format!("{id}:{slot}")
            );
        }
        broker.stop();
        if !has_crashed {
            return assert!(step > 4, "too few crash points were tested");
        }
    }
    panic!("the schedule never completed");
}

#[tokio::test]
async fn clock_jump_does_not_cause_extra_deliveries_of_a_recurring_message() {
    let (mut env, bursts, ticks) = (TestEnv::simulated(), queue("bursts"), queue("ticks"));
    let start = Timestamp(1_800_000_000_000);
    env.clock = Clock::manual(start);
    let broker = env.start();
    let session = broker.session(Auto).await;
    schedule(
        &session,
        &bursts,
        "b",
        &Schedule::cron("* * * * *").repeat(2, SECOND),
    )
    .await;
    schedule(&session, &ticks, "t", &Schedule::every(SECOND)).await;
    for (tick, (seconds, burst)) in
        (1..).zip([(59, 0), (1, 1), (1, 2), (1, 3), (57, 3), (1, 4), (7_200, 5)])
    {
        env.clock.advance(seconds * SECOND);
        expect_pending(&broker, &bursts, burst).await;
        expect_pending(&broker, &ticks, tick).await;
    }

    env.clock = Clock::manual(start);
    let broker = env.restart(broker, Shutdown::Kill);
    for (seconds, burst) in [(0, 5), (60, 5), (7_260, 5), (1, 6), (1, 6)] {
        env.clock.advance(seconds * SECOND);
        expect_pending(&broker, &bursts, burst).await;
    }

    assert_eq!(
        broker
            .broker
            .scheduled(&ticks)
            .unwrap()
            .purge(all)
            .await
            .unwrap()
            .done,
        1
    );
    assert_eq!(
        env.restart(broker, Shutdown::Kill).broker.schedules(),
        [(bursts, 1)]
    );
}

#[tokio::test]
async fn scheduled_message_survives_deletion_of_its_queue_unless_the_queue_is_temporary() {
    let (env, q) = (TestEnv::simulated(), queue("a/%2F"));
    let broker = env.start();
    let session = broker.session(Auto).await;
    let temporary = session.create_temporary_queue().await.unwrap();
    schedule(&session, &temporary, "m", &Schedule::every(60 * MINUTE)).await;
    schedule(&session, &q, "m", &Schedule::after(60 * MINUTE)).await;
    temporary.delete().await.unwrap();
    for destination in [&q, &queue("idle")] {
        broker.broker.create_destination(destination).await.unwrap();
    }

    for _ in 0..2 {
        env.clock.advance(20 * MINUTE);
        sync_with_broker(&session).await;
    }
    assert_eq!(broker.broker.destinations(), std::slice::from_ref(&q));

    broker.broker.delete_destination(&q).await.unwrap();
    env.clock.advance(20 * MINUTE);
    expect_pending(&broker, &q, 1).await;
    wait_until("no schedule remains", || {
        broker.broker.schedules().is_empty()
    })
    .await;
}

#[tokio::test]
async fn scheduled_messages_that_fill_the_memory_or_the_store_are_still_delivered() {
    let (mut env, q) = (TestEnv::simulated(), queue("q"));
    env.options.store_limit = Some(16 * env.options.max_file_length);
    let config = BrokerConfig {
        memory_limit: 64 * 1024,
        ..broker_config()
    };
    let in_memory = RunningBroker(TestBroker::crashable(
        config,
        Arc::new(MemoryStore),
        env.clock.clone(),
    ));
    for broker in [in_memory, env.start()] {
        let (session, message) = (
            broker.session(Auto).await,
            Message::from_text("x".repeat(10_000)),
        );
        let options = SendOptions::default()
            .with_delivery_delay(SECOND)
            .with_timeout(Duration::ZERO);
        let mut count = 0;
        let error = loop {
            if let Err(error) = session.send(&q, &message, &options).await {
                break error.to_string();
            }
            count += 1;
            assert!(count < 1_000, "the broker never became full");
        };
        assert!(error.contains("queue://q"), "{error}");
        assert!(count > 1);
        env.with_clock_running(receive_summaries(&broker.consumer(Auto, &q).await, count))
            .await;
    }
}

#[tokio::test]
async fn message_that_is_run_now_arrives_exactly_once_despite_a_crash_at_any_point() {
    for step in 1..=200 {
        let (mut env, q) = (TestEnv::simulated(), queue("q"));
        let broker = env.start();
        let session = broker.session(Auto).await;
        let id = schedule(&session, &q, "early", &Schedule::after(MINUTE)).await;
        schedule(&session, &q, "late", &Schedule::after(MINUTE)).await;

        let files = env.sim_fs().clone();
        files.crash_at(files.operations() + step, step);
        let jobs = broker.broker.embedded_schedule(&q).unwrap();
        let changed = or_timeout(jobs.run_now(&[id.to_string()], &all)).await;
        drop(jobs);
        let has_crashed = tokio::select! {
            _ = broker.broker.failed() => true,
            () = broker.wait_for_stats(&q, |stats| stats.pending == 1) => false,
        };

        let broker = env.restart(broker, Shutdown::Kill);
        if let Ok(changed) = changed {
            assert_eq!(changed, 1);
            expect_pending(&broker, &q, 1).await;
        }
        env.clock.advance(MINUTE);
        expect_pending(&broker, &q, 2).await;
        assert_eq!(broker.broker.schedules(), [], "step {step}");
        broker.stop();
        if !has_crashed {
            return assert!(step > 1, "no crash point was tested");
        }
    }
    panic!("the message never arrived");
}

#[tokio::test]
async fn run_now_reaches_unloaded_messages_and_spares_the_others() {
    let (mut env, q) = (TestEnv::simulated(), queue("q"));
    env.config.memory_limit = 64 * 1024;
    let broker = env.start();
    let session = broker.session(Transacted).await;
    let mut ids = Vec::new();
    for _ in 0..1_200 {
        let id = schedule(&session, &q, "m", &Schedule::after(10 * MINUTE)).await;
        ids.push(id.to_string());
    }
    session.commit().await.unwrap();

    let broker = env.restart(broker, Shutdown::Stop);
    let jobs = broker.broker.embedded_schedule(&q).unwrap();
    let chosen = Vec::from_iter(ids.into_iter().step_by(3));
    assert_eq!(or_timeout(jobs.run_now(&chosen, &all)).await, Ok(400));
    expect_pending(&broker, &q, 400).await;
    assert_eq!(jobs.count(), 800);
    env.clock.advance(10 * MINUTE);
    expect_pending(&broker, &q, 1_200).await;
    broker.stop();
}

#[tokio::test]
async fn repeating_schedule_continues_from_the_delivery_that_was_run_now() {
    let (env, q) = (TestEnv::simulated(), queue("q"));
    let broker = env.start();
    let thrice = Schedule::after(MINUTE).repeat(2, MINUTE);
    let id = schedule(&broker.session(Auto).await, &q, "tick", &thrice).await;
    let ids = [id.to_string()];
    let jobs = broker.broker.embedded_schedule(&q).unwrap();
    for delivered in 1..=2 {
        env.clock.advance(20 * SECOND);
        assert_eq!(or_timeout(jobs.run_now(&ids, &all)).await, Ok(1));
        expect_pending(&broker, &q, delivered).await;
    }

    env.clock.advance(59 * SECOND);
    expect_pending(&broker, &q, 2).await;
    env.clock.advance(SECOND);
    expect_pending(&broker, &q, 3).await;
    assert_eq!(jobs.count(), 0);
    broker.stop();
}
