//! Limits the memory that a destination keeps after it has been used, in the broker and its store
//! together.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_store::fs::Disk;
use corriere_broker_store::{MessageStore, ScanRange};
use corriere_core::{
    AcknowledgeMode, Clock, Destination, DestinationKind, Message, SendOptions, Timestamp,
};
use corriere_tests::broker_helpers::{start_unique_broker, vm_connection};
use corriere_tests::client_helpers::{next, or_timeout, queue};
use stats_alloc::Region;
use tokio::sync::oneshot;

use crate::{ALLOCATOR, MEASURING};

/// The number of destinations in each of two rounds. The first round fills the broker's bounded
/// caches.
const DESTINATIONS: usize = 2_048;
/// Reused buffers grow to the largest burst that they have seen, which depends on the timing of
/// threads. Small transactions keep that growth from counting as memory of the destinations.
const PER_TRANSACTION: usize = 16;

/// Passes one message through each of many destinations, and returns the bytes that each of them
/// keeps.
async fn bytes_per_destination(kind: DestinationKind) -> usize {
    let directory = tempfile::tempdir().unwrap();
    let mut options = JournalOptions::new(directory.path());
    options.max_file_length = 4 << 20;
    // On a slow machine, a periodic checkpoint would fill its cache between the two measurements.
    options.cleanup_interval = Duration::from_hours(1);
    let store = Arc::new(JournalStore::open(Arc::new(Disk), options).unwrap());
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = start_unique_broker(BrokerConfig::default(), Arc::clone(&store) as _, clock);
    let connection = vm_connection(&broker, "").await;
    let (region, mut used) = (Region::new(ALLOCATOR), [0; 2]);
    for (round, used) in used.iter_mut().enumerate() {
        for first in (0..DESTINATIONS).step_by(PER_TRANSACTION) {
            let session = connection
                .create_session(AcknowledgeMode::Transacted)
                .await
                .unwrap();
            let mut consumers = Vec::new();
            for number in first..first + PER_TRANSACTION {
                let destination =
                    Destination::parse(&format!("tenant.{round}.{number}"), kind).unwrap();
                consumers.push(session.create_consumer(&destination).await.unwrap());
                let mut message = Message::from_text("m");
                message.set_property("JMSXGroupID", "group").unwrap();
                session
                    .send(&destination, &message, &SendOptions::default())
                    .await
                    .unwrap();
            }
            session.commit().await.unwrap();
            for consumer in &consumers {
                next(consumer).await;
            }
            session.commit().await.unwrap();
            session.close().await.unwrap();
        }
        // A read makes the store apply the records that are waiting for its index.
        let (sender, receiver) = oneshot::channel();
        let range = ScanRange {
            recipient: queue("none").into(),
            priority: None,
            sequences: 1..=1,
        };
        MessageStore::scan(&*store, range, Box::new(|result| drop(sender.send(result))));
        or_timeout(receiver).await.unwrap().unwrap();
        let heap = region.change();
        *used = heap.bytes_allocated.saturating_sub(heap.bytes_deallocated);
    }
    assert_eq!(broker.destinations().len(), 2 * DESTINATIONS);
    broker.stop();
    used[1].saturating_sub(used[0]) / DESTINATIONS
}

#[tokio::test]
async fn empty_destinations_stay_within_their_memory_budget() {
    let _alone = MEASURING.lock().await;
    for (kind, budget) in [
        (DestinationKind::Queue, 2_048),
        (DestinationKind::Topic, 512),
    ] {
        let bytes = bytes_per_destination(kind).await;
        println!("{kind:?}: {bytes} bytes (budget: {budget})");
        assert!(bytes <= budget, "{kind:?}: {bytes} bytes");
    }
}
