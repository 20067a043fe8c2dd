//! Tests the conditions under which the client sends `MarkDelivered` to the broker.

use std::sync::{Arc, Mutex};

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::Destination;
use corriere_core::internal::ConsumerInternals;

use crate::recorder::{self, Entry, connect};
use crate::support::{
    TestBroker, eventually, next, or_timeout, queue, receive_summaries, run_other_tasks,
};

fn record_marker(broker: &str, entry: String) {
    recorder::record(broker, Entry::Marker(entry));
}

/// Returns the recorded commands as strings: `+n` means that message `n` was marked as delivered,
/// and `-n` that it was acknowledged. Markers inserted by the test appear unchanged.
fn trace(broker: &TestBroker) -> Vec<String> {
    let entries = recorder::take(broker)
        .into_iter()
        .filter_map(|entry| match entry {
            Entry::Delivered(number) => Some(format!("+{number}")),
            Entry::Acknowledged { first, last, .. } if first == last => Some(format!("-{first}")),
            Entry::Acknowledged { first, last, .. } => Some(format!("-{first}..{last}")),
            Entry::Marker(entry) => Some(entry),
            Entry::Committed | Entry::RolledBack | Entry::Closed => None,
        });
    entries.collect()
}

/// Sends `count` messages and receives them without acknowledging them, so that the next consumer
/// gets them as redeliveries.
async fn send_redelivered(broker: &TestBroker, destination: &Destination, count: usize) {
    broker.send_numbered(destination, count).await;
    let session = broker.session(Client).await;
    receive_summaries(&session.create_consumer(destination).await.unwrap(), count).await;
    session.close().await.unwrap();
}

#[tokio::test]
async fn redelivered_message_is_marked_delivered_before_receive_returns() {
    for mode in [Client, Transacted] {
        let broker = TestBroker::start();
        let q = queue("q");
        send_redelivered(&broker, &q, 3).await;
        let (_connection, session) = connect(&broker, mode).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        for _ in 0..3 {
            next(&consumer).await;
            record_marker(broker.broker.name(), "returned".to_owned());
        }
        session.acknowledge().await.unwrap();
        if mode == Transacted {
            session.commit().await.unwrap();
        }
        let expected = [
            "+1", "returned", "+2", "returned", "+3", "returned", "-1..3",
        ];
        assert_eq!(trace(&broker), expected, "{mode:?}");
    }
}

#[tokio::test]
async fn consumer_in_auto_ack_mode_sends_acks_but_no_mark_delivered_commands() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let (_connection, session) = connect(&broker, Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    receive_summaries(&consumer, 2).await;
    assert_eq!(trace(&broker), ["-1", "-2"]);
}

#[tokio::test]
async fn receive_unacked_marks_a_redelivered_message_as_delivered_in_auto_mode() {
    let broker = TestBroker::start();
    let q = queue("q");
    send_redelivered(&broker, &q, 1).await;
    let (_connection, session) = connect(&broker, Auto).await;
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    let delivery = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(trace(&broker), ["+1"]);
    delivery.acknowledge().await.unwrap();
    assert_eq!(trace(&broker), ["-1"]);
}

#[tokio::test]
async fn redelivered_message_is_marked_delivered_before_the_listener_runs() {
    for mode in [Auto, Client, Transacted] {
        let broker = TestBroker::start();
        let q = queue("q");
        send_redelivered(&broker, &q, 2).await;
        let (_connection, session) = connect(&broker, mode).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        let name = broker.broker.name().to_owned();
        let (handled, delivery_counts) =
            (Arc::new(Mutex::new(0)), Arc::new(Mutex::new(Vec::new())));
        let (count, recorded) = (Arc::clone(&handled), Arc::clone(&delivery_counts));
        consumer
            .set_message_listener(move |delivery| {
                record_marker(&name, "began".to_owned());
                recorded.lock().unwrap().push(delivery.delivery_count());
                let count = Arc::clone(&count);
                async move {
                    *count.lock().unwrap() += 1;
                    Ok(())
                }
            })
            .unwrap();
        eventually("the number of handled messages", || {
            match *handled.lock().unwrap() {
                2 => Ok(()),
                other => Err(other.to_string()),
            }
        })
        .await;
        run_other_tasks().await;
        let expected: &[&str] = match mode {
            Auto => &["+1", "began", "-1", "+2", "began", "-2"],
            _ => &["+1", "began", "+2", "began"],
        };
        assert_eq!(trace(&broker), expected, "{mode:?}");
        assert_eq!(*delivery_counts.lock().unwrap(), [2, 2]);
    }
}

#[tokio::test]
async fn client_marks_new_messages_as_delivered_only_to_extend_the_prefetch_window() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 10).await;
    let (_connection, session) = connect(&broker, Client).await;
    let consumer = session.create_consumer_with_prefetch(&q, 4).await.unwrap();
    for expected in [&[][..], &["+2"], &[], &["+4"]] {
        next(&consumer).await;
        assert_eq!(trace(&broker), expected);
    }
    let (_connection, session) = connect(&broker, Auto).await;
    let consumer = session.create_consumer_with_prefetch(&q, 4).await.unwrap();
    or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    or_timeout(consumer.receive_unacked_timeout(std::time::Duration::ZERO))
        .await
        .unwrap();
    assert_eq!(trace(&broker), [""; 0]);
}

#[tokio::test]
async fn cancelled_receive_does_not_mark_a_message_as_delivered() {
    let broker = TestBroker::start();
    let q = queue("q");
    let (_connection, session) = connect(&broker, Client).await;
    let consumer = session.create_consumer_with_prefetch(&q, 1).await.unwrap();
    {
        let receive = consumer.receive();
        tokio::pin!(receive);
        tokio::select! {
            biased;
            _ = &mut receive => panic!("there is nothing to receive"),
            () = run_other_tasks() => {}
        }
        broker.send_numbered(&q, 1).await;
    }
    run_other_tasks().await;
    assert_eq!(trace(&broker), [""; 0]);
    next(&consumer).await;
    assert_eq!(trace(&broker), ["+1"]);
}

#[tokio::test]
async fn releasing_a_message_does_not_requeue_messages_received_after_it() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 5).await;
    let (_connection, session) = connect(&broker, Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let first = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    let second = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    let cause = corriere_core::provider::Cause::failure("no");
    first
        .release(corriere_core::Release::Redeliver { delay: None, cause })
        .await
        .unwrap();
    assert_eq!(trace(&broker), ["+2", "-1"]);

    second.acknowledge().await.unwrap();
    let delivery_counts: Vec<u32> = [next(&consumer).await, next(&consumer).await]
        .iter()
        .map(corriere_core::Delivery::delivery_count)
        .collect();
    assert_eq!(delivery_counts, [2, 1]);
    assert_eq!(broker.stats(&q).acknowledged, 3);
}
