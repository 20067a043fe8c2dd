//! Tests the delivery and cancellation of scheduled messages in a paged-out backlog.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig, all};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_simulation::{FakeStore, SimFileSystem};
use corriere_core::provider::ProviderError;
use corriere_core::schedule::{MANAGEMENT_TOPIC, SchedulerAction, SchedulerRequest};
use corriere_core::{
    AcknowledgeMode, Clock, Connection, ConnectionFactory, Destination, JmsError, Message,
    Priority, Schedule, SendOptions, Session,
};
use corriere_tests::short_or_full;

use crate::support::{
    connect_sender, counting_journal, message, orders, send, start, with_timeout,
};

/// A broker that keeps few messages and few index entries in memory.
struct PagingBroker {
    broker: Broker,
    store: Arc<FakeStore>,
    connection: Connection,
}

impl PagingBroker {
    async fn start(name: &str, files: &SimFileSystem, clock: &Clock) -> Self {
        let store = counting_journal(files);
        let config = BrokerConfig {
            memory_limit: 256 << 10,
            index_cache_size: 256,
            ..BrokerConfig::default()
        };
        let broker = Broker::start(name, config, Arc::clone(&store) as _, clock.clone()).unwrap();
        let factory = ConnectionFactory::from_url(&format!("vm://{name}")).unwrap();
        let connection = factory.create_connection().await.unwrap();
        connection.start().unwrap();
        Self {
            broker,
            store,
            connection,
        }
    }

    async fn session(&self, mode: AcknowledgeMode) -> Session {
        self.connection.create_session(mode).await.unwrap()
    }

    /// Schedules one message for each delay of 1 to `count` seconds, in shuffled order. Returns
    /// their ids.
    async fn schedule_shuffled(&self, count: u64) -> Vec<String> {
        let (session, mut ids) = (self.session(AcknowledgeMode::Transacted).await, Vec::new());
        for seconds in (0..count).map(|number| 1 + number * 2_221 % count) {
            let mut message = Message::from_text(seconds.to_string());
            Schedule::after(Duration::from_secs(seconds)).apply_to(&mut message);
            let priority = Priority::new(4 + (seconds % 2) as u8).ok();
            let options = SendOptions::default().with_priority(priority);
            ids.push(
                session
                    .send(&orders(), &message, &options)
                    .await
                    .unwrap()
                    .to_string(),
            );
        }
        session.commit().await.unwrap();
        ids
    }

    /// Cancels a message with a management request. Returns whether the broker found the message.
    async fn cancel(&self, destination: Option<Destination>, id: &str) -> bool {
        let mut request =
            SchedulerRequest::new(SchedulerAction::Remove(id.to_owned()), destination);
        request.must_exist = true;
        let (session, topic) = (
            self.session(AcknowledgeMode::Auto).await,
            Destination::topic(MANAGEMENT_TOPIC),
        );
        match with_timeout(session.send(
            &topic.unwrap(),
            &request.to_message(),
            &SendOptions::default(),
        ))
        .await
        {
            Ok(_) => true,
            Err(JmsError::Provider(ProviderError::NotScheduled)) => false,
            Err(error) => panic!("{error}"),
        }
    }

    fn take_reads(&self) -> [u64; 2] {
        self.store.take_reads()
    }
}

#[tokio::test]
async fn cancelling_a_scheduled_message_reads_only_that_message() {
    const CANCELLED_PER_RUN: u64 = 60;
    let messages = short_or_full(1_500, 3_000);
    let (files, clock) = (SimFileSystem::new(), Clock::manual(Clock::system().now()));
    let mut running = PagingBroker::start("cancel", &files, &clock).await;
    let ids = running.schedule_shuffled(messages).await;
    for run in 0..2 {
        // The first request after a restart waits for the index, which needs no message.
        assert!(!running.cancel(None, "ID:unknown:1").await);
        assert!(running.take_reads()[0] <= 1);
        let step = (messages / CANCELLED_PER_RUN) as usize;
        for (number, id) in ids.iter().skip(run).step_by(step).enumerate() {
            if number % 3 == 0 {
                let jobs = running
                    .broker
                    .scheduled(&orders())
                    .unwrap()
                    .with_ids([id.clone()]);
                assert_eq!(jobs.purge(all).await.unwrap().done, 1);
            } else {
                assert!(running.cancel((number % 3 == 1).then(orders), id).await);
            }
            assert!(!running.cancel(Some(orders()), id).await);
        }
        // The allowance covers collisions of hashes.
        let reads = running.take_reads();
        assert!(
            reads.iter().all(|count| *count <= CANCELLED_PER_RUN + 10),
            "{reads:?}"
        );
        running.broker.stop();
        running = PagingBroker::start("cancel", &files, &clock).await;
    }

    let remaining = messages - 2 * CANCELLED_PER_RUN;
    assert_eq!(running.broker.schedules(), [(orders(), remaining)]);
    clock.advance(Duration::from_secs(messages));
    let consumer = running
        .session(AcknowledgeMode::DupsOk)
        .await
        .create_consumer(&orders())
        .await
        .unwrap();
    for _ in 0..remaining {
        with_timeout(consumer.receive()).await.unwrap().unwrap();
    }

    assert!(
        !running.cancel(None, &ids[2]).await,
        "the message has been delivered"
    );
    running.broker.stop();
}

#[tokio::test]
async fn cancellation_spares_a_later_message_with_the_same_id() {
    let broker = start("reschedule");
    let (connection, _) = connect_sender("reschedule").await;
    let reminder = || {
        let mut reminder = message(1);
        reminder.headers_mut().preserved_id = Some("reminder".into());
        Schedule::after(Duration::from_hours(1)).apply_to(&mut reminder);
        send(reminder)
    };
    let mut cancel =
        SchedulerRequest::new(SchedulerAction::Remove("reminder".to_owned()), None).to_message();
    cancel.headers_mut().destination = Destination::topic(MANAGEMENT_TOPIC).ok();
    cancel.headers_mut().message_id = message(1).headers().message_id.clone();

    for receipt in [reminder(), send(cancel), reminder()].map(|command| connection.submit(command))
    {
        with_timeout(receipt).await.unwrap();
    }
    assert_eq!(broker.schedules(), [(orders(), 1)]);
}

#[tokio::test]
async fn overdue_messages_are_delivered_in_order_even_if_they_do_not_fit_in_memory() {
    let messages = short_or_full(1_500, 5_000);
    let (files, clock) = (SimFileSystem::new(), Clock::manual(Clock::system().now()));
    let running = PagingBroker::start("overdue", &files, &clock).await;
    running.schedule_shuffled(messages).await;
    running.broker.stop();
    clock.advance(Duration::from_secs(messages));
    let running = PagingBroker::start("overdue", &files, &clock).await;
    let consumer = running
        .session(AcknowledgeMode::DupsOk)
        .await
        .create_consumer(&orders())
        .await
        .unwrap();

    // The delays of the two priorities are even and odd.
    let mut last_seconds = [0; 2];
    for _ in 0..messages {
        let message = with_timeout(consumer.receive()).await.unwrap().unwrap();
        let seconds: usize = message.as_text().unwrap().unwrap().parse().unwrap();
        assert!(
            std::mem::replace(&mut last_seconds[seconds % 2], seconds) < seconds,
            "{seconds} is late"
        );
    }
    running.broker.stop();
}

#[tokio::test]
async fn scheduled_messages_arrive_in_delivery_time_order_from_a_paged_out_backlog() {
    // More than the 1,024 entries of an index page, and many times the caches.
    check_shuffled_backlog("shuffled", 1_500).await;
}

#[tokio::test]
#[ignore = "repeats a smaller test at scale; run `cargo xtask release-check slow`"]
async fn scheduled_messages_arrive_in_delivery_time_order_from_many_index_pages() {
    check_shuffled_backlog("shuffled-pages", 4_000).await;
}

async fn check_shuffled_backlog(name: &str, messages: u64) {
    const SECONDS_PER_ROUND: u64 = 500;
    let (files, clock) = (SimFileSystem::new(), Clock::manual(Clock::system().now()));
    let mut options = JournalOptions::new("data");
    (options.resident_messages, options.max_file_length) = (32, 4 << 20);
    let store = Arc::new(JournalStore::open(Arc::new(files), options).unwrap());
    let config = BrokerConfig {
        memory_limit: 256 << 10,
        index_cache_size: 256,
        ..BrokerConfig::default()
    };
    let broker = Broker::start(name, config, store, clock.clone()).unwrap();
    let connection = ConnectionFactory::from_url(&format!("vm://{name}"))
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    for seconds in (0..messages).map(|number| 1 + number * 2_221 % messages) {
        let mut message = Message::from_text(seconds.to_string());
        Schedule::after(Duration::from_secs(seconds)).apply_to(&mut message);
        session
            .send(&orders(), &message, &SendOptions::default())
            .await
            .unwrap();
    }
    session.commit().await.unwrap();

    let consumer = session.create_consumer(&orders()).await.unwrap();
    for elapsed in (0..messages).step_by(SECONDS_PER_ROUND as usize) {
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

#[tokio::test]
async fn schedule_follows_a_step_while_idle_and_its_correction_during_a_restart() {
    let (start, hour) = (Clock::system().now(), Duration::from_hours(1));
    let (files, clock) = (SimFileSystem::new(), Clock::manual(start));
    let running = PagingBroker::start("clock-step", &files, &clock).await;
    let (session, mut message) = (
        running.session(AcknowledgeMode::Client).await,
        Message::from_text("tick"),
    );
    let consumer = session.create_consumer(&orders()).await.unwrap();
    Schedule::cron("0 * * * *").apply_to(&mut message);
    session
        .send(&orders(), &message, &SendOptions::default())
        .await
        .unwrap();
    clock.set(start.saturating_add(1_000_000 * hour));
    with_timeout(consumer.receive())
        .await
        .unwrap()
        .unwrap()
        .acknowledge()
        .await
        .unwrap();
    running.broker.stop();

    clock.set(start);
    let running = PagingBroker::start("clock-step", &files, &clock).await;
    let consumer = running
        .session(AcknowledgeMode::Auto)
        .await
        .create_consumer(&orders())
        .await
        .unwrap();
    // The job gets its new time only when it has been paged in.
    with_timeout(async {
        while consumer.receive_no_wait().await.unwrap().is_none() {
            clock.advance(hour);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}
