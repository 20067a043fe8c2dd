//! Tests acknowledging messages late and out of order in the `Individual` ack mode.

use std::sync::{Arc, Mutex};

use corriere_core::AcknowledgeMode::Individual;
use corriere_core::JmsError;
use tokio::sync::Notify;

use crate::support::{TestBroker, nth, or_timeout, queue, run_other_tasks, text};

#[tokio::test]
async fn ack_from_another_thread_fails_after_the_connection_is_closed() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send(&q, ["m5"]).await;
    let session = broker.session(Individual).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let m5 = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    session.connection().close().await.unwrap();
    let acknowledged = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async move { or_timeout(m5.acknowledge()).await })
    });
    let error = acknowledged.join().unwrap().unwrap_err();
    assert!(matches!(error, JmsError::IllegalState { .. }), "{error:?}");
    assert_eq!(broker.drain(&q).await, [nth("m5", 2)]);
}

#[tokio::test]
async fn listeners_can_ack_out_of_order() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.connect().await;
    let second_done = Arc::new(Notify::new());
    let finished = Arc::new(Mutex::new(Vec::new()));
    let mut consumers = Vec::new();
    for _ in 0..2 {
        let session = connection.create_session(Individual).await.unwrap();
        let consumer = session.create_consumer_with_prefetch(&q, 1).await.unwrap();
        let (second_done, finished) = (Arc::clone(&second_done), Arc::clone(&finished));
        consumer
            .set_message_listener(move |delivery| {
                let (second_done, finished) = (Arc::clone(&second_done), Arc::clone(&finished));
                async move {
                    let is_first = text(&delivery) == "m1";
                    if is_first {
                        second_done.notified().await;
                    }
                    let outcome = delivery.acknowledge().await;
                    finished
                        .lock()
                        .unwrap()
                        .push((text(&delivery).to_owned(), outcome));
                    if !is_first {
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
    run_other_tasks().await;
    assert_eq!(
        *finished.lock().unwrap(),
        [("m2".to_owned(), Ok(())), ("m1".to_owned(), Ok(()))]
    );
    assert!(connection.is_open());
}
