//! Tests the delivery of scheduled messages from a paged-out backlog.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::fs::SimFileSystem;
use corriere_broker::journal::{JournalOptions, JournalStore};
use corriere_broker::{Broker, BrokerConfig};
use corriere_core::{AcknowledgeMode, Clock, ConnectionFactory, Message, Schedule, SendOptions};

use crate::support::{orders, with_timeout};

#[tokio::test]
async fn scheduled_messages_arrive_in_delivery_time_order_from_a_paged_out_backlog() {
    const MESSAGES: u64 = 4_000;
    const SECONDS_PER_ROUND: u64 = 500;
    let (files, clock) = (SimFileSystem::new(), Clock::manual(Clock::system().now()));
    let mut options = JournalOptions::new("data");
    (options.resident_messages, options.max_file_length) = (32, 4 << 20);
    let store = Arc::new(JournalStore::open(Arc::new(files), options).unwrap());
    let config = BrokerConfig { memory_limit: 256 << 10, index_cache_size: 256, ..BrokerConfig::default() };
    let broker = Broker::start("shuffled", config, store, clock.clone()).unwrap();
    let connection = ConnectionFactory::from_url("vm://shuffled").unwrap().create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(AcknowledgeMode::Transacted).await.unwrap();
    for seconds in (0..MESSAGES).map(|number| 1 + number * 2_221 % MESSAGES) {
        let mut message = Message::text(seconds.to_string());
        Schedule::after(Duration::from_secs(seconds)).apply_to(&mut message);
        session.send(&orders(), &message, &SendOptions::default()).await.unwrap();
    }
    session.commit().await.unwrap();

    let consumer = session.create_consumer(&orders()).await.unwrap();
    for elapsed in (0..MESSAGES).step_by(SECONDS_PER_ROUND as usize) {
        clock.advance(Duration::from_secs(SECONDS_PER_ROUND));
        for seconds in elapsed + 1..=elapsed + SECONDS_PER_ROUND {
            let message = with_timeout(consumer.receive()).await.unwrap().unwrap();
            assert_eq!(message.as_text().unwrap().unwrap(), seconds.to_string());
            session.commit().await.unwrap();
        }
    }
    assert_eq!(broker.schedules(), []);
    broker.stop();
}
