//! Tests that concurrent sessions on one connection neither lose nor duplicate messages.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::{DeliveryMode, Message, SendOptions};

use crate::peer::{Peer, UNLIMITED_REDELIVERY, or_timeout, text};

const WORKERS: usize = 6;
const MESSAGES_PER_WORKER: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn messages_are_delivered_exactly_once_across_concurrent_sessions_on_corriere() {
    run_concurrent_sessions(&Peer::corriere().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn messages_are_delivered_exactly_once_across_concurrent_sessions_on_activemq() {
    run_concurrent_sessions(&Peer::activemq()).await;
}

async fn run_concurrent_sessions(peer: &Peer) {
    let q = peer.queue("q");
    let connection = peer.connect(UNLIMITED_REDELIVERY).await;
    let seen = Arc::new(Mutex::new(BTreeSet::new()));
    let mut tasks = tokio::task::JoinSet::new();
    for worker in 0..WORKERS {
        let (connection, q) = (connection.clone(), q.clone());
        tasks.spawn(async move {
            let session = or_timeout(connection.create_session(Auto)).await.unwrap();
            for number in 0..MESSAGES_PER_WORKER {
                let mode = if number % 2 == 0 {
                    DeliveryMode::Persistent
                } else {
                    DeliveryMode::NonPersistent
                };
                let options = SendOptions::default().with_delivery_mode(mode);
                let message = Message::from_text(format!("{worker}/{number}"));
                or_timeout(session.send(&q, &message, &options))
                    .await
                    .unwrap();
            }
        });
    }

    for worker in 0..WORKERS {
        let (connection, q, seen) = (connection.clone(), q.clone(), Arc::clone(&seen));
        tasks.spawn(async move {
            let mode = [Auto, Client, Transacted][worker % 3];
            let session = or_timeout(connection.create_session(mode)).await.unwrap();
            let consumer = or_timeout(session.create_consumer_with_prefetch(&q, worker as u32 * 3))
                .await
                .unwrap();
            while seen.lock().unwrap().len() < WORKERS * MESSAGES_PER_WORKER {
                let wait = std::time::Duration::from_millis(20);
                let Some(delivery) = or_timeout(consumer.receive_timeout(wait)).await.unwrap()
                else {
                    continue;
                };
                match mode {
                    Auto => {}
                    Client => or_timeout(delivery.acknowledge()).await.unwrap(),
                    _ => or_timeout(session.commit()).await.unwrap(),
                }
                assert!(
                    seen.lock().unwrap().insert(text(&delivery).to_owned()),
                    "{} was received twice",
                    text(&delivery)
                );
            }
            or_timeout(session.close()).await.unwrap();
        });
    }

    while let Some(done) = or_timeout(tasks.join_next()).await {
        done.unwrap();
    }
    assert_eq!(peer.drain(&q, 0).await, []);
}
