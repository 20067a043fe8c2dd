//! Tests that deleted data does not reappear after a power failure. Covers deleted destinations,
//! deleted offline durable subscriptions, and messages dropped from a full destination.

use std::sync::Arc;
use std::time::Duration;

use corriere::core::{AcknowledgeMode, Clock, ConnectionFactory, Destination, Session, Timestamp};
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig, DestinationPolicy, FullPolicy};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_core::DestinationPattern;
use corriere_tests::client_helpers::{eventually, next, queue, send_text, text, wait_until};

struct Fixture {
    files: SimFileSystem,
    clock: Clock,
    broker: Broker,
    session: Session,
}

impl Fixture {
    async fn new(name: &str) -> Self {
        Self::start(
            name,
            SimFileSystem::new(),
            Clock::manual(Timestamp(1_000_000)),
        )
        .await
    }

    async fn start(name: &str, files: SimFileSystem, clock: Clock) -> Self {
        let mut options = JournalOptions::new(std::path::Path::new("/data"));
        options.max_file_length = 256 * 1024;
        let store = Arc::new(JournalStore::open(Arc::new(files.clone()), options).unwrap());
        let mut ring = DestinationPolicy::new(DestinationPattern::queue("ring").unwrap());
        (ring.limits.max_messages, ring.limits.full_policy) = (Some(50), FullPolicy::DropOldest);
        let config = BrokerConfig {
            policies: vec![ring],
            memory_limit: 4_000,
            index_cache_size: 4,
            offline_subscription_timeout: Some(Duration::from_secs(3_600)),
            ..BrokerConfig::default()
        };
        let broker = Broker::start(name, config, store, clock.clone()).unwrap();
        let factory =
            ConnectionFactory::from_url(&format!("vm://{name}?jms.clientID=shop")).unwrap();
        let connection = factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        Self {
            files,
            clock,
            broker,
            session,
        }
    }

    async fn crash(self) -> Self {
        let files = self.files.crash(CrashMode::OnlySynced);
        self.broker.stop();
        Self::start(self.broker.name(), files, self.clock.clone()).await
    }

    async fn pass_minutes(&self, minutes: u32) {
        for _ in 0..minutes {
            self.clock.advance(Duration::from_secs(60));
            // Any request fires the timers that are due.
            self.broker
                .delete_destination(&queue("missing"))
                .await
                .unwrap();
        }
        let is_stored = || {
            (self.broker.pending_writes() == 0)
                .then_some(())
                .ok_or_else(String::new)
        };
        eventually("pending writes", is_stored).await;
    }

    async fn subscribe(&self, topic: &Destination, name: &str) {
        self.session
            .create_durable_consumer(topic, name)
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn deleted_and_recreated_destination_contains_no_old_messages() {
    let mut fixture = Fixture::new("deletion-explicit").await;
    let (orders, prices) = (queue("orders"), Destination::topic("prices").unwrap());
    for _ in 0..3 {
        fixture.subscribe(&prices, "audit").await;
        for to in [&orders, &prices, &queue("gone")] {
            send_text(&fixture.session, to, "old").await;
            fixture.broker.delete_destination(to).await.unwrap();
        }
        assert_eq!(
            (fixture.broker.destinations(), fixture.broker.memory_used()),
            (vec![], 0)
        );
        send_text(&fixture.session, &orders, "new").await;
        fixture = fixture.crash().await;
        assert_eq!(fixture.broker.destinations(), std::slice::from_ref(&orders));
        assert_eq!(fixture.broker.totals(&orders).unwrap().enqueued, 1);
        let mut messages = fixture.broker.browse(&orders);
        assert_eq!(text(&messages.next().await.unwrap().unwrap()), "new");
        assert!(messages.next().await.is_none());
    }
}

#[tokio::test]
async fn idle_queues_are_removed_from_memory_and_store() {
    let fixture = Fixture::new("deletion-idle").await;
    for number in 0..600 {
        let to = queue(&format!("q{number}"));
        let consumer = fixture.session.create_consumer(&to).await.unwrap();
        if number % 2 == 0 {
            send_text(&fixture.session, &to, "once").await;
            next(&consumer).await;
        }
        consumer.close().await.unwrap();
    }

    send_text(&fixture.session, &queue("backlog"), "kept").await;
    fixture.pass_minutes(15).await;
    // So many queues take several steps.
    let is_done =
        || fixture.broker.destinations().len() <= 1 && fixture.broker.pending_writes() == 0;
    wait_until("the idle queues are removed", is_done).await;
    assert_eq!(fixture.broker.destinations(), [queue("backlog")]);
    assert_eq!(
        fixture.crash().await.broker.destinations(),
        [queue("backlog")]
    );
}

#[tokio::test]
async fn offline_subscriber_timeout_counts_from_the_last_disconnect_even_after_a_restart() {
    let (fixture, prices) = (
        Fixture::new("deletion-offline").await,
        Destination::topic("prices").unwrap(),
    );
    fixture.subscribe(&prices, "abandoned").await;
    fixture.subscribe(&prices, "returning").await;
    fixture.pass_minutes(40).await;
    fixture.subscribe(&prices, "returning").await;
    send_text(&fixture.session, &prices, "m").await;
    let fixture = fixture.crash().await;
    fixture.pass_minutes(19).await;
    assert_eq!(fixture.broker.durable_subscriptions().len(), 2);

    fixture.pass_minutes(3).await;
    let remaining = fixture.crash().await.broker.durable_subscriptions();
    assert_eq!(
        remaining
            .iter()
            .map(|it| (&*it.name, it.counts.pending))
            .collect::<Vec<_>>(),
        [("returning", 1)]
    );
}

#[tokio::test]
async fn drop_oldest_policy_keeps_the_newest_messages_across_broker_crashes() {
    let (mut fixture, ring) = (Fixture::new("deletion-overflow").await, queue("ring"));
    for number in 1..=200 {
        send_text(&fixture.session, &ring, &number.to_string()).await;
        if number % 70 == 0 {
            fixture = fixture.crash().await;
        }
    }
    let is_trimmed = || {
        (fixture.broker.counts(&ring).unwrap().pending == 50)
            .then_some(())
            .ok_or_else(String::new)
    };
    eventually("the queue to be trimmed", is_trimmed).await;
    let consumer = fixture.session.create_consumer(&ring).await.unwrap();
    for number in 151..=200 {
        let delivery = next(&consumer).await;
        assert_eq!(text(&delivery), number.to_string());
    }
}
