//! Test fixture: an in-memory broker with a manual clock, and helpers for starting containers.

use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::Bean;
use corriere::beans::Beans;
use corriere::core::{
    AcknowledgeMode, Clock, ConnectionFactory, Delivery, Destination, Message, Properties,
    SendOptions, Session,
};
use corriere::listener::{Concurrency, ListenerDef};
use corriere::listener_container::{DeliveryOutcome, ListenerContainer};
use corriere_broker::internal::{BrokerInternals, DestinationStatsInternals};
use corriere_broker::{Broker, BrokerConfig, DestinationStats};
use corriere_broker_store::MemoryStore;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener_container::{ContainerSettings, DeliveryObserver, DeliveryReport};
use corriere_templates::{JsonConverter, MessageConverter};
use corriere_tests::client_helpers::receive_available;
use tokio::sync::{Semaphore, watch};

pub(crate) use corriere_tests::broker_helpers::*;
pub(crate) use corriere_tests::client_helpers::{queue, wait_until, with_timeout};

/// A [`TestBroker`], a session for sending and receiving, and the recorded delivery reports.
pub(crate) struct Fixture {
    test_broker: TestBroker,
    pub(crate) factory: ConnectionFactory,
    pub(crate) session: Session,
    pub(crate) log: Bean<Log>,
    pub(crate) reports: Arc<ReportLog>,
}

impl Deref for Fixture {
    type Target = TestBroker;

    fn deref(&self) -> &TestBroker {
        &self.test_broker
    }
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        Self::with_config(BrokerConfig::default()).await
    }

    pub(crate) async fn with_config(settings: BrokerConfig) -> Self {
        let test_broker = TestBroker::unchecked(settings, Arc::new(MemoryStore));
        let factory = test_broker.factory("");
        let connection = factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        Self {
            test_broker,
            factory,
            session,
            log: Bean::new(Log::default()),
            reports: Arc::default(),
        }
    }

    pub(crate) fn settings(&self, listener: &ListenerDef) -> ContainerSettings {
        let destination = match listener.setting("topic") {
            Some(name) => Destination::topic(name).unwrap(),
            None => queue(listener.setting("queue").unwrap()),
        };
        let mut beans = Beans::new();
        beans.add("log", self.log.clone()).unwrap();
        beans
            .add("factory", Bean::new(self.factory.clone()))
            .unwrap();
        let converter = Arc::new(JsonConverter::default());
        ContainerSettings {
            acknowledge: listener
                .setting("ack")
                .map_or_default(|mode| mode.parse().unwrap()),
            concurrency: listener
                .setting("concurrency")
                .map_or(Concurrency::ONE, |range| range.parse().unwrap()),
            send_to: listener.setting("send_to").map(queue),
            beans: Arc::new(beans),
            clock: self.clock.clone(),
            observer: Some(self.reports.clone()),
            recovery_interval: Duration::from_millis(10),
            maximum_recovery_interval: Duration::from_millis(50),
            ..ContainerSettings::new(self.factory.clone(), destination, converter)
        }
    }

    pub(crate) async fn start(&self, listener: ListenerDef) -> ListenerContainer {
        self.start_with(listener, |_| {}).await
    }

    pub(crate) async fn start_with(
        &self,
        listener: ListenerDef,
        configure: impl FnOnce(&mut ContainerSettings),
    ) -> ListenerContainer {
        let mut settings = self.settings(&listener);
        configure(&mut settings);
        let container = ListenerContainer::start(listener, settings).unwrap();
        with_timeout("the container to be ready", container.ready()).await;
        container
    }

    /// Sends `text` as a JSON string.
    pub(crate) async fn send(&self, to: &str, text: &str) {
        self.send_message(to, &json(text)).await;
    }

    pub(crate) async fn send_message(&self, to: &str, message: &Message) {
        self.session
            .send(&queue(to), message, &SendOptions::default())
            .await
            .unwrap();
    }

    pub(crate) fn counts(&self, name: &str) -> DestinationStats {
        self.stats(&queue(name))
    }

    pub(crate) async fn wait_until_empty(&self, name: &str) {
        self.wait_until(&queue(name), |stats| stats.pending == 0)
            .await;
        assert!(self.counts(name).are_conserved());
    }

    /// Receives all available messages from a queue.
    pub(crate) async fn drain(&self, name: &str) -> Vec<Delivery> {
        let consumer = self.session.create_consumer(&queue(name)).await.unwrap();
        receive_available(&consumer).await
    }

    /// Drains a queue and returns the text and delivery count of each message.
    pub(crate) async fn drain_texts(&self, name: &str) -> Vec<(String, u32)> {
        self.drain(name)
            .await
            .iter()
            .map(|delivery| (text_of(delivery), delivery.delivery_count()))
            .collect()
    }

    /// Repeatedly advances the manual clock to trigger delayed redeliveries. Returns once the
    /// observer has recorded `count` delivery reports.
    pub(crate) async fn advance_until_reports(&self, count: usize) {
        while self.reports.all().len() < count {
            let before = self.reports.all().len();
            self.clock.advance(Duration::from_secs(2));
            self.reports.wait_for(before + 1).await;
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Release blocked handlers, which would otherwise keep a failed test's runtime from
        // shutting down.
        self.log.gate.close();
    }
}

pub(crate) fn start_broker(name: &str, clock: &Clock) -> Broker {
    Broker::start(
        name,
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        clock.clone(),
    )
    .unwrap()
}

pub(crate) fn json(text: &str) -> Message {
    JsonConverter::default().to_message(&text).unwrap()
}

pub(crate) fn text_of(message: &Message) -> String {
    let converter: &dyn MessageConverter = &JsonConverter::default();
    converter.decode(message).unwrap()
}

pub(crate) fn text_property(properties: &Properties, name: &str) -> String {
    match properties.get(name) {
        Some(corriere::core::Value::String(text)) => text.to_string(),
        other => panic!("{name} is {other:?}"),
    }
}

/// State shared between a test and its handlers. Handlers record events here, and can block on
/// `gate` until the test releases them.
#[derive(Debug)]
pub(crate) struct Log {
    seen: watch::Sender<Vec<String>>,
    pub(crate) gate: Semaphore,
}

impl Default for Log {
    fn default() -> Self {
        Self {
            seen: watch::Sender::new(Vec::new()),
            gate: Semaphore::new(0),
        }
    }
}

impl Log {
    pub(crate) fn add(&self, text: impl Into<String>) {
        self.seen.send_modify(|seen| seen.push(text.into()));
    }

    pub(crate) fn all(&self) -> Vec<String> {
        self.seen.borrow().clone()
    }

    pub(crate) async fn wait_for(&self, count: usize) -> Vec<String> {
        let mut seen = self.seen.subscribe();
        with_timeout("the listeners", seen.wait_for(|seen| seen.len() >= count))
            .await
            .unwrap()
            .clone()
    }

    /// Suspends the calling handler until the test releases it by adding a semaphore permit.
    pub(crate) async fn pass_gate(&self) {
        self.gate
            .acquire()
            .await
            .expect("gate closed because the test ended")
            .forget();
    }
}

/// An observer that records all delivery reports.
#[derive(Debug)]
pub(crate) struct ReportLog(watch::Sender<Vec<DeliveryReport>>);

impl Default for ReportLog {
    fn default() -> Self {
        Self(watch::Sender::new(Vec::new()))
    }
}

impl DeliveryObserver for ReportLog {
    fn on_delivery(&self, report: &DeliveryReport) {
        self.0.send_modify(|reports| reports.push(report.clone()));
    }
}

impl ReportLog {
    pub(crate) fn all(&self) -> Vec<DeliveryReport> {
        self.0.borrow().clone()
    }

    pub(crate) fn outcomes(&self) -> Vec<DeliveryOutcome> {
        self.all().iter().map(|report| report.outcome).collect()
    }

    pub(crate) async fn wait_for(&self, count: usize) -> Vec<DeliveryReport> {
        let mut reports = self.0.subscribe();
        with_timeout(
            "delivery reports",
            reports.wait_for(|reports| reports.len() >= count),
        )
        .await
        .unwrap()
        .clone()
    }
}

/// Deliveries that a handler has stored for later acknowledgement.
#[derive(Debug, Default)]
pub(crate) struct UnackedDeliveries(pub(crate) Mutex<Vec<Delivery>>);
