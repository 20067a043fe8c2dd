//! Tests that a slow-consumer event is sent only to the connection that owns the consumer.

use std::sync::{Arc, Mutex};

use corriere_core::AcknowledgeMode::{Auto, Client};
use corriere_core::Session;
use corriere_core::SlowConsumer;

use crate::support::{TestBroker, eventually, next, or_timeout, queue};

/// Registers a slow-consumer callback on the session's connection. Returns the list in which the
/// callback stores the events.
fn collect_events(session: &Session) -> Arc<Mutex<Vec<SlowConsumer>>> {
    let events = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&events);
    session
        .connection()
        .on_slow_consumer(move |slow| recorded.lock().unwrap().push(slow.clone()))
        .unwrap();
    events
}

async fn wait_for_events(events: &Mutex<Vec<SlowConsumer>>, count: usize) {
    eventually("a slow consumer", || {
        let events = events.lock().unwrap();
        if events.len() >= count {
            Ok(())
        } else {
            Err(format!("{events:?}"))
        }
    })
    .await;
}

#[tokio::test]
async fn slow_consumer_is_reported_once_per_stall() {
    let broker = TestBroker::start();
    let (q, session) = (queue("q"), broker.session(Client).await);
    let other_session = broker.session(Auto).await;
    let (events, other_events) = (collect_events(&session), collect_events(&other_session));
    // The window holds six messages: a prefetch of 4 plus an extension of 2.
    let consumer = session.create_consumer_with_prefetch(&q, 4).await.unwrap();
    broker.send_numbered(&q, 6).await;
    for _ in 0..6 {
        next(&consumer).await;
    }

    assert!(
        events.lock().unwrap().is_empty(),
        "a full window without a backlog is not a stall"
    );
    broker.send_numbered(&q, 1).await;
    wait_for_events(&events, 1).await;
    broker.send_numbered(&q, 1).await;
    or_timeout(session.acknowledge()).await.unwrap();
    for _ in 0..2 {
        next(&consumer).await;
    }

    broker.send_numbered(&q, 4).await;
    for _ in 0..4 {
        next(&consumer).await;
    }
    assert_eq!(events.lock().unwrap().len(), 1, "one event per stall");

    broker.send_numbered(&q, 2).await;
    wait_for_events(&events, 2).await;
    or_timeout(session.acknowledge()).await.unwrap();
    for _ in 0..2 {
        next(&consumer).await;
    }

    or_timeout(session.acknowledge()).await.unwrap();
    broker.wait_until(&q, |stats| stats.pending == 0).await;
    let events: Vec<_> = events
        .lock()
        .unwrap()
        .iter()
        .map(|slow| (slow.destination.clone(), slow.unacknowledged))
        .collect();
    assert_eq!(events, [(q.clone(), 6), (q, 6)]);
    assert!(other_events.lock().unwrap().is_empty());
}
