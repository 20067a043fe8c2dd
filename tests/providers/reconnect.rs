//! Tests that templates and listener containers recover from broker restarts and network failures.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use corriere::listener_container::{HoldReason, ListenerContainer};
use corriere::prelude::*;
use corriere::templates::JsonConverter;
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig, DestinationStats};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_broker_simulation::SimFileSystem;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::provider::SubscriptionKind;
use corriere_core::{AcknowledgeMode, Clock, ConnectionFactory, Destination, RedeliveryPolicy};
use corriere_templates::JmsTemplate;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::log_capture::LogCapture;
use tokio::net::TcpListener;
use tracing::Level;

use crate::peer::{eventually, or_timeout, queue};

/// A broker whose journal survives restarts.
struct RestartableBroker {
    files: SimFileSystem,
    running: Option<(Broker, Acceptor)>,
}

impl RestartableBroker {
    fn new() -> Self {
        Self {
            files: SimFileSystem::new(),
            running: None,
        }
    }

    /// Starts the broker and returns its new URL.
    async fn start(&mut self) -> String {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        let name = format!("reconnect-{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let options = JournalOptions::new(PathBuf::from("/data/broker"));
        let store = JournalStore::open(Arc::new(self.files.clone()), options).unwrap();
        let redelivery = RedeliveryPolicy::default()
            .with_initial_delay(Duration::ZERO)
            .with_delay(Duration::ZERO);
        let settings = BrokerConfig {
            redelivery,
            ..BrokerConfig::default()
        };
        let broker = Broker::start(&name, settings, Arc::new(store), Clock::system()).unwrap();
        let provider = Arc::new(broker.clone());
        let acceptor = Acceptor::bind("tcp://127.0.0.1:0", provider, AcceptorOptions::default())
            .await
            .unwrap();
        let url = acceptor.url();
        self.running = Some((broker, acceptor));
        url
    }

    async fn stop(&mut self) {
        let (broker, acceptor) = self.running.take().unwrap();
        or_timeout(acceptor.stop()).await;
        broker.stop();
    }

    fn stats(&self, name: &str) -> DestinationStats {
        self.running
            .as_ref()
            .unwrap()
            .0
            .counts(&queue(name))
            .unwrap_or_default()
    }
}

#[jms_listener(
    id = "on_polled_work",
    queue = "work",
    ack = "transacted",
    send_to = "results"
)]
#[jms_listener(
    id = "on_pushed_work",
    queue = "work",
    ack = "transacted",
    send_to = "results"
)]
async fn on_work(number: u32) -> u32 {
    number
}

#[jms_listener(
    topic = "prices",
    subscription = "audit",
    client_id = "auditor",
    ack = "transacted",
    send_to = "results"
)]
async fn on_price(number: u32) -> u32 {
    number
}

/// Sends consecutive numbers through a template and records which sends succeeded.
struct Sender {
    template: JmsTemplate,
    next: u32,
    confirmed: Vec<u32>,
}

impl Sender {
    async fn send(&mut self) -> bool {
        self.next += 1;
        let sent = or_timeout(self.template.convert_and_send_to("work", &self.next)).await;
        if sent.is_ok() {
            self.confirmed.push(self.next);
        }
        sent.is_ok()
    }

    async fn send_all(&mut self, count: usize) {
        for _ in 0..count {
            assert!(self.send().await);
        }
    }

    /// Asserts that the template recovers from an outage: a send must succeed within two attempts.
    async fn assert_recovers(&mut self) {
        assert!(self.send().await || self.send().await);
    }
}

/// Covers a broker that is down at startup, a restart under load and a dropped connection.
#[tokio::test]
async fn template_and_container_resume_after_outages_without_duplicates() {
    let lines = LogCapture::global(Level::WARN);
    for (listener, prefetch) in [(on_work::ON_POLLED_WORK, 0), (on_work::ON_PUSHED_WORK, 10)] {
        let mut server = RestartableBroker::new();
        let proxy = FaultProxy::start(&server.start().await).await;
        proxy.go_offline();
        let factory = ConnectionFactory::from_url(&proxy.url()).unwrap();
        let template = JmsTemplate::builder(factory.clone())
            .session_pool_size(5)
            .build()
            .unwrap();
        let mut sender = Sender {
            template,
            next: 0,
            confirmed: Vec::new(),
        };
        let container = ListenerContainer::start(
            listener.clone(),
            ContainerSettings {
                acknowledge: listener.setting("ack").unwrap().parse().unwrap(),
                send_to: Some(queue("results")),
                prefetch: Some(prefetch),
                recovery_interval: Duration::from_millis(5),
                maximum_recovery_interval: Duration::from_millis(50),
                ..ContainerSettings::new(factory, queue("work"), Arc::new(JsonConverter::default()))
            },
        )
        .unwrap();
        for _ in 0..5 {
            assert!(!sender.send().await, "a send must fail during the outage");
        }
        eventually("the container to report a connection error", || {
            container
                .status()
                .connection_error
                .map(drop)
                .ok_or_else(|| "none".to_owned())
        })
        .await;
        let warnings = || {
            lines
                .lines_containing(&[listener.id, "listener cannot receive messages; retrying"])
                .len()
        };
        assert!(
            warnings() > 0,
            "{}: the failure must be logged as a warning",
            listener.id
        );

        proxy.set_target(server.running.as_ref().unwrap().1.url().as_str());
        sender.assert_recovers().await;
        or_timeout(container.ready()).await;
        assert_eq!(container.status().connection_error, None);
        for outage in ["restart", "cut", "restart", "cut"] {
            sender.send_all(20).await;
            if outage == "restart" {
                proxy.go_offline();
                server.stop().await;
                for _ in 0..10 {
                    assert!(!sender.send().await, "a send must fail during the outage");
                }
                // Attempts 1, 2, 4 and 8 are logged. By then the retry interval has reached its
                // maximum.
                let before = warnings();
                eventually("more reconnect attempts", || {
                    let more = warnings() - before;
                    if more >= 3 {
                        Ok(())
                    } else {
                        Err(format!("{more} warnings"))
                    }
                })
                .await;
                proxy.set_target(&server.start().await);
            } else {
                proxy.cut();
            }
            sender.assert_recovers().await;
            eventually("the container to reconnect", || {
                let status = container.status();
                if status.subscribed == 1 {
                    Ok(())
                } else {
                    Err(format!("{status:?}"))
                }
            })
            .await;
        }
        sender.send_all(20).await;
        eventually("all messages to be handled", || {
            let stats = server.stats("work");
            if stats.pending == 0 {
                Ok(())
            } else {
                Err(format!("{stats:?}"))
            }
        })
        .await;
        assert!(or_timeout(container.stop()).await.is_clean());
        let results = results(&server).await;
        for number in 1..=sender.next {
            let times = results.iter().filter(|result| **result == number).count();
            // An unconfirmed send is handled at most once.
            let is_valid = if sender.confirmed.contains(&number) {
                times == 1
            } else {
                times <= 1
            };
            assert!(is_valid, "{number} was handled {times} times");
        }
        assert_eq!(server.stats("DLQ.work").pending, 0);
        server.stop().await;
    }
}

/// The worker learns of the lost connection from its commit, and not from its consumer.
#[tokio::test]
async fn listener_that_loses_its_connection_in_a_commit_is_unhealthy_while_it_reconnects() {
    let mut server = RestartableBroker::new();
    let url = server.start().await;
    let direct = ConnectionFactory::from_url(&url).unwrap();
    let template = JmsTemplate::builder(direct).build().unwrap();
    template.convert_and_send_to("work", &1).await.unwrap();

    let proxy = Arc::new(FaultProxy::start(&url).await);
    let network = Arc::clone(&proxy);
    let first_call = Arc::new(Once::new());
    let listener = ListenerDef::new("silenced", async move |_: u32| {
        first_call.call_once(|| network.silence_open_connections());
    });
    let factory = ConnectionFactory::from_url(&proxy.url()).unwrap();
    let settings = ContainerSettings {
        acknowledge: "transacted".parse().unwrap(),
        ..ContainerSettings::new(factory, queue("work"), Arc::new(JsonConverter::default()))
    };
    let container = ListenerContainer::start(listener, settings).unwrap();
    let hold = || container.status().hold.map(|hold| hold.reason);
    eventually("the commit to wait", || match hold() {
        Some(HoldReason::BackPressure) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;

    let silent_broker = TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy.set_target(&format!("tcp://{}", silent_broker.local_addr().unwrap()));
    proxy.cut();
    let _attempt = or_timeout(silent_broker.accept()).await.unwrap();
    assert_eq!(hold(), Some(HoldReason::Disconnected));

    proxy.set_target(&url);
    proxy.cut();
    eventually("the listener to recover", || {
        match (hold(), server.stats("work").pending) {
            (None, 0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert!(or_timeout(container.stop()).await.is_clean());
    server.stop().await;
}

/// Publishes `number` to the `prices` topic. Connects over `vm:`, so that outages simulated by the
/// proxy do not affect the send.
async fn publish(server: &RestartableBroker, number: u32) {
    let name = server.running.as_ref().unwrap().0.name().to_owned();
    let factory = ConnectionFactory::from_url(&format!("vm://{name}")).unwrap();
    let template = JmsTemplate::builder(factory).build().unwrap();
    let prices = Destination::topic("prices").unwrap();
    or_timeout(template.convert_and_send_to(&prices, &number))
        .await
        .unwrap();
}

#[tokio::test]
async fn container_with_durable_subscription_gets_each_message_once_across_outages() {
    let mut server = RestartableBroker::new();
    let proxy = FaultProxy::start(&server.start().await).await;
    let factory = ConnectionFactory::from_url(&proxy.url())
        .unwrap()
        .with_client_id("auditor");
    let listener = on_price::DEF;
    let container = ListenerContainer::start(
        listener.clone(),
        ContainerSettings {
            subscription: SubscriptionKind::Durable(
                listener.setting("subscription").unwrap().into(),
            ),
            acknowledge: listener.setting("ack").unwrap().parse().unwrap(),
            send_to: Some(queue("results")),
            recovery_interval: Duration::from_millis(5),
            maximum_recovery_interval: Duration::from_millis(50),
            ..ContainerSettings::new(
                factory,
                Destination::topic("prices").unwrap(),
                Arc::new(JsonConverter::default()),
            )
        },
    )
    .unwrap();
    or_timeout(container.ready()).await;
    let mut numbers = 0..;
    for outage in ["cut", "restart", "restart with backlog", "cut"] {
        for number in numbers.by_ref().take(20) {
            publish(&server, number).await;
        }
        // Some of these messages are in flight when the outage begins.
        if outage == "cut" {
            proxy.cut();
        } else {
            proxy.go_offline();
            if outage == "restart with backlog" {
                for number in numbers.by_ref().take(20) {
                    publish(&server, number).await;
                }
            }
            server.stop().await;
            let url = server.start().await;
            for number in numbers.by_ref().take(20) {
                publish(&server, number).await;
            }
            proxy.set_target(&url);
        }
        eventually("the backlog to be handled", || {
            let subscriptions = server.running.as_ref().unwrap().0.durable_subscriptions();
            match &subscriptions[..] {
                [audit] if audit.is_active && audit.counts.pending == 0 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    assert!(or_timeout(container.stop()).await.is_clean());
    let mut results = results(&server).await;
    results.sort_unstable();
    assert_eq!(results, (0..numbers.start).collect::<Vec<_>>());
    server.stop().await;
}

async fn results(server: &RestartableBroker) -> Vec<u32> {
    let name = server.running.as_ref().unwrap().0.name().to_owned();
    let connection = ConnectionFactory::from_url(&format!("vm://{name}"))
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = session.create_consumer(&queue("results")).await.unwrap();
    let mut results = Vec::new();
    while let Some(result) = or_timeout(consumer.receive_no_wait()).await.unwrap() {
        results.push(result.as_text().unwrap().unwrap().parse().unwrap());
    }
    results
}
