//! Tests for `Consumer::set_message_listener`.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{Connection, Consumer, Delivery, JmsError};
use tokio::sync::{Notify, Semaphore};

use crate::support::{
    DeliverySummary, TestBroker, first, first_deliveries, nth, or_timeout, queue, run_other_tasks,
    text,
};

/// Installs a listener that records each delivery. The listener fails whenever `failure_for`
/// returns an error message for the delivery.
fn record_deliveries(
    consumer: &Consumer,
    failure_for: impl Fn(&DeliverySummary) -> Option<&'static str> + Send + Sync + 'static,
) -> Arc<Mutex<Vec<DeliverySummary>>> {
    let seen: Arc<Mutex<Vec<DeliverySummary>>> = Arc::default();
    let recorded = Arc::clone(&seen);
    consumer
        .set_message_listener(move |delivery| {
            let current = DeliverySummary::of(&delivery);
            let failure = failure_for(&current);
            recorded.lock().unwrap().push(current);
            async move {
                match failure {
                    Some("panic") => panic!("the handler panics"),
                    Some(text) => Err(text.into()),
                    None => Ok(()),
                }
            }
        })
        .unwrap();
    seen
}

#[tokio::test]
async fn consumer_with_a_listener_rejects_receive_calls_and_a_second_listener() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&queue("q")).await.unwrap();
    consumer.set_message_listener(|_| async { Ok(()) }).unwrap();
    for error in [
        consumer.receive().await.unwrap_err(),
        consumer.receive_no_wait().await.unwrap_err(),
        consumer
            .receive_timeout(std::time::Duration::MAX)
            .await
            .unwrap_err(),
        consumer.receive_unacked().await.unwrap_err(),
        consumer
            .set_message_listener(|_| async { Ok(()) })
            .unwrap_err(),
    ] {
        assert!(matches!(&error, JmsError::IllegalState { .. }), "{error:?}");
        assert!(
            error.to_string().contains("has a message listener"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn setting_a_listener_on_a_pull_consumer_fails() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    let consumer = session
        .create_consumer_with_prefetch(&queue("q"), 0)
        .await
        .unwrap();
    let error = consumer
        .set_message_listener(|_| async { Ok(()) })
        .unwrap_err();
    assert!(error.to_string().contains("prefetch is 0"), "{error}");
    assert!(
        consumer.receive_no_wait().await.unwrap().is_none(),
        "the consumer is still usable"
    );
}

#[tokio::test]
async fn auto_ack_waits_for_listener_to_return() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let (started, gate) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
    let (listener_started, listener_gate) = (Arc::clone(&started), Arc::clone(&gate));
    consumer
        .set_message_listener(move |_| {
            let (listener_started, listener_gate) =
                (Arc::clone(&listener_started), Arc::clone(&listener_gate));
            async move {
                listener_started.add_permits(1);
                listener_gate.acquire().await?.forget();
                Ok(())
            }
        })
        .unwrap();
    broker.send_numbered(&q, 1).await;
    or_timeout(started.acquire()).await.unwrap().forget();
    assert_eq!(
        (broker.stats(&q).acknowledged, broker.stats(&q).in_flight),
        (0, 1)
    );
    gate.add_permits(1);
    broker.wait_until(&q, |stats| stats.acknowledged == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listeners_of_one_session_run_one_at_a_time() {
    let broker = TestBroker::start();
    let (q, other) = (queue("q"), queue("other"));
    let session = broker.session(Auto).await;
    let consumers = [
        session.create_consumer(&q).await.unwrap(),
        session.create_consumer(&other).await.unwrap(),
    ];
    let running = Arc::new(AtomicUsize::new(0));
    let overlapped = Arc::new(AtomicBool::new(false));
    for consumer in &consumers {
        let (running, overlapped) = (Arc::clone(&running), Arc::clone(&overlapped));
        consumer
            .set_message_listener(move |_| {
                let (running, overlapped) = (Arc::clone(&running), Arc::clone(&overlapped));
                async move {
                    if running.fetch_add(1, Ordering::SeqCst) > 0 {
                        overlapped.store(true, Ordering::SeqCst);
                    }
                    run_other_tasks().await;
                    running.fetch_sub(1, Ordering::SeqCst);
                    Ok(())
                }
            })
            .unwrap();
    }

    broker.send_numbered(&q, 50).await;
    broker.send_numbered(&other, 50).await;
    broker
        .wait_until(&q, |stats| stats.acknowledged == 50)
        .await;
    broker
        .wait_until(&other, |stats| stats.acknowledged == 50)
        .await;
    assert!(!overlapped.load(Ordering::SeqCst));
}

/// Two client-ack sessions consume from one queue, and the second message is acknowledged before
/// the first.
#[tokio::test]
async fn sessions_sharing_a_queue_can_ack_out_of_dispatch_order() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.connect().await;
    let second_done = Arc::new(Notify::new());
    let mut consumers = Vec::new();
    for _ in 0..2 {
        let session = connection.create_session(Client).await.unwrap();
        let consumer = session.create_consumer_with_prefetch(&q, 1).await.unwrap();
        let second_done = Arc::clone(&second_done);
        consumer
            .set_message_listener(move |delivery| {
                let second_done = Arc::clone(&second_done);
                async move {
                    if text(&delivery) == "m1" {
                        second_done.notified().await;
                        delivery.acknowledge().await?;
                    } else {
                        delivery.acknowledge().await?;
                        second_done.notify_one();
                    }
                    Ok(())
                }
            })
            .unwrap();
        consumers.push(consumer);
    }

    broker.send_numbered(&q, 2).await;
    broker
        .wait_until(&q, |stats| stats.acknowledged == 2 && stats.pending == 0)
        .await;
    assert!(connection.is_open());
}

#[tokio::test]
async fn failed_message_is_redelivered_before_later_ones() {
    for failure in ["no luck", "panic"] {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 3).await;
        let session = broker.session(Auto).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        let seen = record_deliveries(&consumer, move |current| {
            (*current == first("m1")).then_some(failure)
        });
        broker.wait_until(&q, |stats| stats.acknowledged == 3).await;
        assert_eq!(
            *seen.lock().unwrap(),
            [first("m1"), nth("m1", 2), first("m2"), first("m3")],
            "{failure}"
        );
    }
}

#[tokio::test]
async fn poison_message_is_dead_lettered_and_later_messages_are_delivered() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 3).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let seen = record_deliveries(&consumer, |current| (current.text == "m2").then_some("E1"));
    broker.wait_until(&q, |stats| stats.pending == 0).await;
    assert_eq!(broker.stats(&q).dead_lettered, 1);
    assert_eq!(
        *seen.lock().unwrap(),
        [
            first("m1"),
            first("m2"),
            nth("m2", 2),
            nth("m2", 3),
            first("m3")
        ]
    );
}

#[tokio::test]
async fn listener_failure_leaves_the_message_unacked_in_client_and_transacted_modes() {
    for mode in [Client, Transacted] {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 2).await;
        let session = broker.session(mode).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        let seen = record_deliveries(&consumer, |current| (current.text == "m1").then_some("E1"));
        or_timeout(async {
            while seen.lock().unwrap().len() < 2 {
                tokio::task::yield_now().await;
            }
        })
        .await;
        run_other_tasks().await;
        assert_eq!(
            (broker.stats(&q).acknowledged, broker.stats(&q).in_flight),
            (0, 2),
            "{mode:?}"
        );
        session.close().await.unwrap();
        assert_eq!(broker.drain(&q).await, [nth("m1", 2), nth("m2", 2)]);
    }
}

#[tokio::test]
async fn dropping_a_consumer_stops_its_listener_and_requeues_prefetched_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let (started, gate) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
    let (listener_started, listener_gate) = (Arc::clone(&started), Arc::clone(&gate));
    let alive = Arc::new(());
    let in_listener = Arc::clone(&alive);
    consumer
        .set_message_listener(move |_| {
            let (listener_started, listener_gate) =
                (Arc::clone(&listener_started), Arc::clone(&listener_gate));
            let _captured = &in_listener;
            async move {
                listener_started.add_permits(1);
                listener_gate.acquire().await?.forget();
                Ok(())
            }
        })
        .unwrap();
    broker.send_numbered(&q, 3).await;
    or_timeout(started.acquire()).await.unwrap().forget();
    drop((consumer, session));
    gate.add_permits(1);
    broker.wait_until(&q, |stats| stats.acknowledged == 1).await;
    assert_eq!(broker.drain(&q).await, first_deliveries(2..=3));

    or_timeout(async {
        while Arc::strong_count(&alive) > 1 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Two listeners that share a session. Each has one pending message. The first listener blocks on
/// `gate`, so the second must wait.
struct BlockedListeners {
    connection: Connection,
    first: Consumer,
    second: Consumer,
    gate: Arc<Semaphore>,
    second_ran: Arc<AtomicBool>,
}

impl BlockedListeners {
    async fn start(broker: &TestBroker) -> Self {
        let connection = broker.connect().await;
        let session = connection.create_session(Auto).await.unwrap();
        let first = session.create_consumer(&queue("first")).await.unwrap();
        let second = session.create_consumer(&queue("second")).await.unwrap();
        let (started, gate) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let second_ran = Arc::new(AtomicBool::new(false));
        let (listener_started, listener_gate) = (Arc::clone(&started), Arc::clone(&gate));
        first
            .set_message_listener(move |_| {
                let (listener_started, listener_gate) =
                    (Arc::clone(&listener_started), Arc::clone(&listener_gate));
                async move {
                    listener_started.add_permits(1);
                    listener_gate.acquire().await?.forget();
                    Ok(())
                }
            })
            .unwrap();
        broker.send(&queue("first"), ["m1"]).await;
        or_timeout(started.acquire()).await.unwrap().forget();
        let ran = Arc::clone(&second_ran);
        second
            .set_message_listener(move |_: Delivery| {
                ran.store(true, Ordering::SeqCst);
                async { Ok(()) }
            })
            .unwrap();
        broker.send(&queue("second"), ["m2"]).await;
        run_other_tasks().await;
        Self {
            connection,
            first,
            second,
            gate,
            second_ran,
        }
    }
}

#[tokio::test]
async fn closing_the_connection_requeues_a_message_whose_listener_has_not_run_yet() {
    let broker = TestBroker::start();
    let listeners = BlockedListeners::start(&broker).await;
    let close = tokio::spawn({
        let connection = listeners.connection.clone();
        async move { connection.close().await }
    });
    run_other_tasks().await;
    assert!(!close.is_finished(), "the close must wait for the handler");
    listeners.gate.add_permits(1);
    or_timeout(close).await.unwrap().unwrap();
    run_other_tasks().await;
    assert!(!listeners.second_ran.load(Ordering::SeqCst));
    assert_eq!(broker.stats(&queue("first")).acknowledged, 1);
    assert_eq!(broker.drain(&queue("second")).await, [first("m2")]);
}

#[tokio::test]
async fn closing_the_consumer_requeues_a_message_whose_listener_has_not_run_yet() {
    let broker = TestBroker::start();
    let listeners = BlockedListeners::start(&broker).await;
    let close = async {
        listeners.second.close().await.unwrap();
    };
    let open_gate = async {
        run_other_tasks().await;
        listeners.gate.add_permits(1);
    };
    or_timeout(async { tokio::join!(close, open_gate) }).await;
    assert!(!listeners.second_ran.load(Ordering::SeqCst));
    assert_eq!(broker.drain(&queue("second")).await, [first("m2")]);
    listeners.first.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_can_be_closed_while_another_listener_of_its_session_is_busy() {
    let broker = TestBroker::start();
    let (busy, idle) = (queue("busy"), queue("idle"));
    let session = broker.session(Auto).await;
    let (busy_consumer, closing) = (
        session.create_consumer(&busy).await.unwrap(),
        session.create_consumer(&idle).await.unwrap(),
    );
    closing.set_message_listener(|_| async { Ok(()) }).unwrap();

    // The listener sends a new message for each one it receives, so it never goes idle.
    let sender = broker.session(Auto).await;
    let to = busy.clone();
    busy_consumer
        .set_message_listener(move |_| {
            let (sender, to) = (sender.clone(), to.clone());
            async move {
                sender
                    .send(
                        &to,
                        &corriere_core::Message::from_text("m"),
                        &Default::default(),
                    )
                    .await?;
                Ok(())
            }
        })
        .unwrap();
    broker.send_numbered(&busy, 3).await;
    broker
        .wait_until(&busy, |stats| stats.acknowledged > 10)
        .await;
    or_timeout(closing.close()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
}

#[tokio::test]
async fn failure_to_acknowledge_after_the_listener_returns_is_logged() {
    let (log, _guard) = crate::support::Log::capture();
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.connect().await;
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let stop = broker.broker.clone();
    consumer
        .set_message_listener(move |_| {
            stop.stop();
            async { Ok(()) }
        })
        .unwrap();
    broker.send_numbered(&q, 1).await;
    crate::support::eventually("the log", || {
        let lines = log.lines_with(&ProviderError::ConnectionLost.to_string());
        if lines > 0 {
            Ok(())
        } else {
            Err("nothing".to_owned())
        }
    })
    .await;
}

#[tokio::test]
async fn listener_with_a_backlog_does_not_starve_other_listeners_of_its_session() {
    let broker = TestBroker::start();
    let (busy, idle) = (queue("busy"), queue("idle"));
    let session = broker.session(Auto).await;
    let busy_consumer = session.create_consumer(&busy).await.unwrap();
    let idle_consumer = session.create_consumer(&idle).await.unwrap();
    broker.send_numbered(&busy, 12).await;
    let handled = Arc::new(AtomicUsize::new(0));
    let (count, observer) = (Arc::clone(&handled), Arc::clone(&handled));
    let (count_tx, count_rx) = tokio::sync::oneshot::channel();
    let count_tx = Mutex::new(Some(count_tx));
    let gate = Arc::new(Semaphore::new(0));
    let listener_gate = Arc::clone(&gate);
    busy_consumer
        .set_message_listener(move |_| {
            let (count, listener_gate) = (Arc::clone(&count), Arc::clone(&listener_gate));
            async move {
                listener_gate.acquire().await?.forget();
                count.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        })
        .unwrap();
    idle_consumer
        .set_message_listener(move |_| {
            if let Some(count_tx) = count_tx.lock().unwrap().take() {
                let _ = count_tx.send(observer.load(Ordering::Relaxed));
            }
            async { Ok(()) }
        })
        .unwrap();

    // The busy listener blocks on its first message while the other waits for the listener lock.
    run_other_tasks().await;
    broker.send(&idle, ["x"]).await;
    run_other_tasks().await;
    gate.add_permits(12);
    assert_eq!(
        or_timeout(count_rx).await.unwrap(),
        1,
        "the other listener must run after one message"
    );

    or_timeout(async {
        while handled.load(Ordering::Relaxed) < 12 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn repeated_recover_calls_dead_letter_a_message_in_individual_auto_and_dups_ok_modes() {
    use corriere_core::AcknowledgeMode::{DupsOk, Individual};
    for mode in [Individual, Auto, DupsOk] {
        let mut settings = crate::support::broker_config();
        settings.redelivery.maximum_redeliveries = Some(6);
        let broker = TestBroker::with_config(settings);
        let q = queue("q");
        broker.send_numbered(&q, 1).await;
        let session = broker.session(mode).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        let delivery_counts: Arc<Mutex<Vec<u32>>> = Arc::default();
        let (seen, listener_session) = (Arc::clone(&delivery_counts), session.clone());
        consumer
            .set_message_listener(move |delivery| {
                seen.lock().unwrap().push(delivery.delivery_count());
                let listener_session = listener_session.clone();
                async move { Ok(listener_session.recover().await?) }
            })
            .unwrap();
        broker
            .wait_until(&q, |stats| stats.dead_lettered == 1)
            .await;
        assert_eq!(
            *delivery_counts.lock().unwrap(),
            [1, 2, 3, 4, 5, 6, 7],
            "{mode:?}"
        );
        consumer.close().await.unwrap();
    }
}
