//! Tests the cost of listing the backlogs for a service's console.

use std::sync::Arc;

use corriere_broker::BrokerConfig;
use corriere_broker_simulation::SimFileSystem;
use corriere_core::provider::Provider;
use corriere_core::{AcknowledgeMode, Clock, Message, SendOptions};
use corriere_tests::broker_helpers::{start_unique_broker, vm_connection};
use corriere_tests::client_helpers::queue;

use crate::support::counting_journal;

#[tokio::test]
async fn listing_ten_thousand_queues_reads_nothing_from_the_store() {
    const QUEUES: usize = 10_000;
    let files = SimFileSystem::new();
    let start = || {
        let store = counting_journal(&files);
        let shared = Arc::clone(&store) as _;
        let broker = start_unique_broker(BrokerConfig::default(), shared, Clock::system());
        (broker, store)
    };

    let (broker, _) = start();
    let connection = vm_connection(&broker, "").await;
    let session = connection.create_session(AcknowledgeMode::Transacted);
    let session = session.await.unwrap();
    let message = Message::from_text("order");
    for number in 0..QUEUES {
        let tenant = queue(&format!("tenant.{number}"));
        let options = SendOptions::default();
        session.send(&tenant, &message, &options).await.unwrap();
    }
    session.commit().await.unwrap();
    broker.stop();

    // After a restart, no body is in memory.
    let (broker, store) = start();
    _ = store.take_reads();
    let backlogs = broker.embedded_backlogs().unwrap().backlogs;
    assert_eq!(backlogs.len(), QUEUES);
    for backlog in backlogs {
        let found = broker.embedded_queue(&backlog.destination, &backlog.subscription, None);
        assert_eq!((backlog.pending, found.unwrap().counts().waiting), (1, 1));
    }
    assert_eq!(store.take_reads(), [0, 0]);
    broker.stop();
}
