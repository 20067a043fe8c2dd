//! Tests how the broker loads the stored duplicate ids after a restart.

use std::sync::Arc;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_simulation::SimFileSystem;
use corriere_core::message::DUPLICATE_ID;
use corriere_core::{AcknowledgeMode, Clock, ConnectionFactory, Message, SendOptions};

use crate::support::{counting_journal, orders, with_timeout};

#[tokio::test]
async fn broker_recovers_the_duplicate_ids_without_loading_messages() {
    const IDS: u64 = 1_000;
    let files = SimFileSystem::new();
    // The second run repeats the first run's ids, newest first, and then sends a message without an
    // id.
    for (ids, enqueued) in [
        ((0..IDS).collect::<Vec<_>>(), IDS + 1),
        ((0..IDS).rev().collect(), 1),
    ] {
        let store = counting_journal(&files);
        let broker = Broker::start(
            "ids",
            BrokerConfig::default(),
            Arc::clone(&store) as _,
            Clock::system(),
        )
        .unwrap();
        assert_eq!(store.take_reads()[0], 0);
        let connection = ConnectionFactory::from_url("vm://ids")
            .unwrap()
            .create_connection()
            .await
            .unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Transacted)
            .await
            .unwrap();
        for id in ids {
            let mut message = Message::from_text("order");
            message.set_property(DUPLICATE_ID, id.to_string()).unwrap();
            with_timeout(session.send(&orders(), &message, &SendOptions::default()))
                .await
                .unwrap();
        }
        session
            .send(
                &orders(),
                &Message::from_text("no id"),
                &SendOptions::default(),
            )
            .await
            .unwrap();
        with_timeout(session.commit()).await.unwrap();
        assert_eq!(broker.counts(&orders()).unwrap().enqueued, enqueued);
        broker.stop();
    }
}
