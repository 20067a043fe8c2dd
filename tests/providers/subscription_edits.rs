//! Editing a listener never deletes the backlog of its subscription, or hides its dead letters. One
//! table of edits runs on every broker.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::listener::ListenerDef;
use corriere::listener_container::ListenerContainer;
use corriere::prelude::*;
use corriere::service::Causes;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::provider::SubscriptionKind;
use corriere_core::{ConnectionFactory, Destination};
use corriere_templates::JsonConverter;
use corriere_tests::application_helpers::{DeadLettersOf, application_builder};
use corriere_tests::client_helpers::{eventually, or_timeout, wait_until, with_timeout};
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;
use futures_util::future::join_all;

use crate::peer::Peer;

/// A listener's id, topic and selector in one release.
type Release = (&'static str, &'static str, &'static str);

const EU: &str = "region = 'eu'";
const EU_RESPACED: &str = "region='eu'";
const EU_OR_US: &str = "region IN ('eu', 'us')";

const TOPICS: [&str; 3] = ["orders.created", "orders.shipped", "refunds.created"];

/// The text of an event that the handler gives up on, and the cause that it gives.
const POISON: &str = "poison";
/// The number of dead letters that each release leaves behind.
const LEFT_LETTERS: usize = 2;

/// Each edit lists the releases that are deployed one after the other.
const EDITS: &[(&str, &[Release])] = &[
    (
        "selector-widened",
        &[
            ("a", "orders.created", EU),
            ("a", "orders.created", EU_OR_US),
        ],
    ),
    (
        "selector-respaced",
        &[
            ("a", "orders.created", EU),
            ("a", "orders.created", EU_RESPACED),
        ],
    ),
    (
        "selector-narrowed",
        &[
            ("a", "orders.created", EU_OR_US),
            ("a", "orders.created", EU),
        ],
    ),
    (
        "topic-widened",
        &[("a", "orders.created", ""), ("a", "orders.*", "")],
    ),
    (
        "topic-narrowed",
        &[("a", "orders.*", ""), ("a", "orders.created", "")],
    ),
    (
        "topic-changed",
        &[("a", "orders.created", ""), ("a", "orders.shipped", "")],
    ),
    (
        "topic-changed-to-a-wildcard",
        &[("a", "orders.created", ""), ("a", "refunds.>", "")],
    ),
    (
        "wildcards-that-overlap",
        &[("a", "orders.*", ""), ("a", "*.created", "")],
    ),
    (
        "rollback",
        &[
            ("a", "orders.created", ""),
            ("a", "orders.shipped", ""),
            ("a", "orders.created", ""),
            ("a", "orders.created", ""),
        ],
    ),
    (
        "other-service",
        &[("a", "orders.created", ""), ("b", "refunds.created", "")],
    ),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broker {
    Corriere,
    Postgres,
    RabbitMq,
    /// The new selector also applies to the backlog.
    Nats,
    /// As on NATS. A subscription also has a position in each topic that it has ever read.
    Kafka,
    /// The broker itself deletes the backlog.
    ActiveMq,
}

impl Broker {
    fn supports(self, (_, topic, selector): Release) -> bool {
        match self {
            Self::RabbitMq => selector.is_empty(),
            Self::Kafka => !topic.contains(['*', '>']),
            _ => true,
        }
    }
}

#[derive(Clone, Debug)]
struct Event {
    topic: &'static str,
    region: &'static str,
    text: String,
}

impl Event {
    fn has_topic_of(&self, (_, topic, _): Release) -> bool {
        let [pattern, own] = [topic, self.topic].map(|name| Destination::topic(name).unwrap());
        pattern.includes(&own)
    }

    fn is_selected_by(&self, (_, _, selector): Release) -> bool {
        self.region == "eu" || ![EU, EU_RESPACED].contains(&selector)
    }
}

/// The deployments of one edit.
struct Service {
    broker: Broker,
    config: String,
    /// The name of the subscription, and the first segment of the topics.
    name: String,
    handled: Arc<Mutex<Vec<String>>>,
    rejects_poison: Arc<AtomicBool>,
    /// Whether a release has set `dead_letter_queue`. The later releases keep that setting.
    has_named_queue: AtomicBool,
}

impl Service {
    fn new(broker: Broker, name: String, config: String) -> Self {
        Self {
            broker,
            config,
            name,
            handled: Arc::default(),
            rejects_poison: Arc::default(),
            has_named_queue: AtomicBool::new(false),
        }
    }

    async fn start(&self, release: Option<Release>) -> Application {
        let listener = release.map(|(id, topic, selector)| {
            let handled = Arc::clone(&self.handled);
            let rejects_poison = Arc::clone(&self.rejects_poison);
            let handler = move |text: String| {
                let result = if text == POISON && rejects_poison.load(Ordering::SeqCst) {
                    Err(ListenerError::dead_letter(POISON))
                } else {
                    handled.lock().unwrap().push(text);
                    Ok(())
                };
                async move { result }
            };
            let mut listener = ListenerDef::new(id, handler)
                .topic(format!("{}.{topic}", self.name))
                .set("subscription", self.name.as_str());
            if !selector.is_empty() {
                listener = listener.set("selector", selector);
            }
            // These brokers cannot list the default dead-letter queues of a wildcard.
            if topic.contains(['*', '>']) && matches!(self.broker, Broker::Corriere | Broker::Nats)
            {
                self.has_named_queue.store(true, Ordering::SeqCst);
            }
            if self.has_named_queue.load(Ordering::SeqCst) {
                listener =
                    listener.set("dead_letter_queue", format!("{}-dead", self.name).as_str());
            }
            if self.broker == Broker::ActiveMq {
                listener.set("client_id", self.name.as_str())
            } else {
                listener.set("shared", true)
            }
        });
        let builder = application_builder(&self.config).listeners(listener);
        let app = or_timeout(builder.start()).await.unwrap();
        for container in app.listener_registry().all() {
            or_timeout(container.ready()).await;
        }
        app
    }

    /// Publishes two events for each topic and region.
    async fn publish(&self, app: &Application, label: &str) -> Vec<Event> {
        let template = app.template().unwrap();
        let mut events = Vec::new();
        for topic in TOPICS {
            for (number, region) in ["us", "eu", "us", "eu"].into_iter().enumerate() {
                let text = format!("{label} {topic} {region} {number}");
                let to = format!("topic://{}.{topic}", self.name);
                let send = template.to(to.as_str()).property("region", region);
                or_timeout(send.convert_and_send(&text)).await.unwrap();
                events.push(Event {
                    topic,
                    region,
                    text,
                });
            }
        }
        events
    }

    /// Waits until the handler has got exactly `events` since the last call.
    async fn expect_handled(&self, events: &[Event]) {
        let mut expected = Vec::from_iter(events.iter().map(|event| event.text.clone()));
        expected.sort();
        eventually(&self.name, || {
            let mut handled = self.handled.lock().unwrap().clone();
            handled.sort();
            if handled == expected {
                Ok(())
            } else {
                Err(format!("handled {handled:?}, expected {expected:?}"))
            }
        })
        .await;
        self.handled.lock().unwrap().clear();
    }

    /// Waits until the listener has `own` dead letters. A broker that cannot list them also counts
    /// the `foreign` letters in the same queues.
    async fn wait_for_dead(
        &self,
        app: &Application,
        id: &str,
        own: usize,
        foreign: usize,
    ) -> Causes {
        let letters = app.service();
        let description = format!("{} has {own} dead letters", self.name);
        with_timeout(&description, async {
            loop {
                let summary = letters.dead(id).causes().await.unwrap();
                let expected = if summary.can_list { own } else { own + foreign };
                if summary.messages == expected as u64 {
                    return summary;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await
    }

    /// Makes the listener give up on some events. Returns these events.
    async fn leave_letters(&self, app: &Application, release: Release) -> Vec<Event> {
        let mut events = TOPICS.into_iter().map(|topic| Event {
            topic,
            region: "eu",
            text: POISON.to_owned(),
        });
        let event = events.find(|it| it.has_topic_of(release)).unwrap();
        self.rejects_poison.store(true, Ordering::SeqCst);
        let template = app.template().unwrap();
        let to = format!("topic://{}.{}", self.name, event.topic);
        for _ in 0..LEFT_LETTERS {
            let send = template.to(to.as_str()).property("region", event.region);
            or_timeout(send.convert_and_send(&event.text))
                .await
                .unwrap();
        }
        self.wait_for_dead(app, release.0, LEFT_LETTERS, 0).await;
        self.rejects_poison.store(false, Ordering::SeqCst);
        vec![event; LEFT_LETTERS]
    }

    /// Checks that `events` are the listener's dead letters, and that a retry runs them. If the
    /// oldest is a letter of the previous release, it is deleted instead.
    async fn expect_dead(&self, app: &Application, id: &str, mut events: &[Event], foreign: usize) {
        let letters = app.service();
        let summary = self.wait_for_dead(app, id, events.len(), foreign).await;
        for group in &summary.groups {
            let is_of_change = group.cause.contains("has since changed to");
            assert!(is_of_change || group.cause == POISON, "{group:?}");
        }

        if events.first().is_some_and(|event| event.text == POISON) {
            if summary.can_list {
                let listed = letters.dead(id).cause(POISON).list().await.unwrap();
                assert_eq!(listed.messages.len(), LEFT_LETTERS, "{}", self.name);
                let letter = letters.dead(id).get(&listed.messages[0].id).await.unwrap();
                let topic = Destination::topic(&format!("{}.{}", self.name, events[0].topic));
                assert_eq!(letter.message.headers().destination, topic.ok());
            }
            let deleted = letters.dead(id).limit(1).delete().await.unwrap();
            assert_eq!(deleted.succeeded, 1, "{}", self.name);
            events = &events[1..];
        }

        let retried = letters.dead(id).retry().await.unwrap();
        assert_eq!(retried.succeeded, events.len() as u64, "{}", self.name);
        self.expect_handled(events).await;
        self.wait_for_dead(app, id, 0, foreign).await;
    }

    async fn deploy(&self, releases: &[Release]) {
        // ActiveMQ needs a named queue for a wildcard too. It keeps no history of topics, so the
        // earlier releases must use the same queue.
        if self.broker == Broker::ActiveMq && releases.iter().any(|it| it.1.contains(['*', '>'])) {
            self.has_named_queue.store(true, Ordering::SeqCst);
        }
        let app = self.start(Some(releases[0])).await;
        // The dead letters of the previous release.
        let mut left = Vec::new();
        if self.broker != Broker::Kafka {
            left = self.leave_letters(&app, releases[0]).await;
        }
        drop(app.stop().await);
        // The events that the broker has for the subscription.
        let mut stored = Vec::new();
        for (step, &new) in releases.iter().enumerate().skip(1) {
            let old = releases[step - 1];
            let collects = |event: &Event, latest: usize| match self.broker {
                Broker::Kafka => releases[..=latest].iter().any(|it| event.has_topic_of(*it)),
                Broker::Nats => event.has_topic_of(releases[latest]),
                _ => event.has_topic_of(releases[latest]) && event.is_selected_by(releases[latest]),
            };

            let publisher = self.start(None).await;
            let backlog = self.publish(&publisher, &format!("backlog {step}")).await;
            stored.extend(backlog.into_iter().filter(|it| collects(it, step - 1)));
            drop(publisher.stop().await);
            if self.broker == Broker::ActiveMq && new != old {
                stored.clear();
            }

            let app = self.start(Some(new)).await;
            let fresh = self.publish(&app, &format!("fresh {step}")).await;
            stored.extend(fresh.into_iter().filter(|it| collects(it, step)));
            let mut delivered = Vec::from_iter(stored.extract_if(.., |it| it.has_topic_of(new)));
            if matches!(self.broker, Broker::Nats | Broker::Kafka) {
                delivered.retain(|event| event.is_selected_by(new));
            }
            self.expect_handled(&delivered).await;
            if self.broker != Broker::Kafka {
                let mut dead = std::mem::take(&mut left);
                let foreign = if new.0 == old.0 {
                    0
                } else {
                    dead.drain(..).count()
                };
                dead.append(&mut stored);
                self.expect_dead(&app, new.0, &dead, foreign).await;
                if step + 1 < releases.len() {
                    left = self.leave_letters(&app, new).await;
                }
            }
            assert!(app.stop().await.is_clean());
            self.expect_handled(&[]).await;
        }
    }
}

/// Runs the edits that `broker` supports. `config` returns the configuration for a unique name.
async fn run_edits(broker: Broker, config: impl Fn(&str) -> String) {
    let edits = EDITS
        .iter()
        .filter(|(_, releases)| releases.iter().all(|it| broker.supports(*it)));
    join_all(edits.map(|(edit, releases)| {
        let name = format!("{edit}-{broker:?}");
        let service = Service::new(broker, name.clone(), config(&name));
        Box::pin(async move { service.deploy(releases).await })
    }))
    .await;
}

async fn run_edits_at(broker: Broker, url: &str) {
    run_edits(broker, |_| {
        format!("connection_factories.default.url = '{url}'")
    })
    .await;
}

/// The new instance subscribes once the old instance has stopped, and gets what that has left.
async fn change_waits_for_the_old_instance(url: &str) {
    let name = "rolling";
    let handled = Arc::new(Mutex::new(Vec::new()));
    let start = |topic: &str| {
        let factory = ConnectionFactory::from_url(url).unwrap();
        let topic = Destination::topic(&format!("{name}.{topic}")).unwrap();
        let mut settings = ContainerSettings::new(factory, topic, Arc::new(JsonConverter::new()));
        settings.subscription = SubscriptionKind::SharedDurable(name.into());
        let handled = Arc::clone(&handled);
        let handler = move |number: u32| {
            handled.lock().unwrap().push(number);
            async {}
        };
        ListenerContainer::start(ListenerDef::new("rolling", handler), settings).unwrap()
    };

    let config = format!("connection_factories.default.url = '{url}'");
    let publisher = application_builder(&config).start().await.unwrap();
    let template = publisher.template().unwrap();
    let created = format!("topic://{name}.created");
    let mut old = start("created");
    or_timeout(old.ready()).await;
    // The second deployment is a rollback.
    for (topic, numbers) in [("*", 0..50), ("created", 50..100)] {
        let new = start(topic);
        wait_until("the new instance is refused", || {
            let error = new.status().connection_error;
            error.is_some_and(|error| error.contains("is in use"))
        })
        .await;

        let publish = async {
            for number in numbers.clone() {
                let sent = template.convert_and_send_to(created.as_str(), &number);
                or_timeout(sent).await.unwrap();
            }
        };
        let (report, ()) = tokio::join!(old.stop(), publish);
        assert!(report.is_clean());
        or_timeout(new.ready()).await;
        wait_until("all events are handled", || {
            handled.lock().unwrap().len() >= numbers.end as usize
        })
        .await;
        old = new;
    }

    assert!(old.stop().await.is_clean());
    drop(publisher.stop().await);
    let mut handled = handled.lock().unwrap().clone();
    handled.sort_unstable();
    assert_eq!(handled, Vec::from_iter(0..100));
}

/// Each deployment restarts the broker.
#[tokio::test(flavor = "multi_thread")]
async fn edits_on_the_journal() {
    let directory = tempfile::tempdir().unwrap();
    run_edits(Broker::Corriere, |name| {
        format!(
            "[broker]\nname = '{name}'\ndata_directory = '{}'\nstore.max_file_length = '256KiB'",
            directory.path().display()
        )
    })
    .await;
}

/// Returns the configuration of a service that collects its dead letters in `directory`.
fn collecting(url: &str, directory: &Path, name: &str) -> String {
    format!(
        "connection_factories.default.url = '{url}'\n[data_sources.db]\n\
         url = 'sqlite:{}/{name}.db'\ncollect_dead_letters = true",
        directory.display()
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_with_collected_letters() {
    let peer = Peer::corriere().await;
    let directory = tempfile::tempdir().unwrap();
    run_edits(Broker::Corriere, |name| {
        collecting(peer.url(), directory.path(), name)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_on_a_corriere_server() {
    let peer = Peer::corriere().await;
    run_edits_at(Broker::Corriere, peer.url()).await;
    change_waits_for_the_old_instance(peer.url()).await;
    peer.assert_conserved();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn edits_on_postgres() {
    let url = crate::peer::shared_postgres().create_unique();
    run_edits_at(Broker::Postgres, &url).await;
    change_waits_for_the_old_instance(&url).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn edits_on_rabbitmq() {
    let peer = Peer::rabbitmq();
    run_edits_at(Broker::RabbitMq, peer.url()).await;
    change_waits_for_the_old_instance(peer.url()).await;
}

/// RabbitMQ reports a queue's topic only in an error text, which has no room for these names.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn edits_with_long_names_on_rabbitmq() {
    let peer = Peer::rabbitmq();
    let config = format!("connection_factories.default.url = '{}'", peer.url());
    let (_, releases) = EDITS.iter().find(|(edit, _)| *edit == "rollback").unwrap();
    // The longest name leaves no room for a suffix in the name of the subscription's queue.
    let names = ["n".repeat(50), "é".repeat(30), "n".repeat(225)];
    join_all(names.map(|name| {
        let service = Service::new(Broker::RabbitMq, name, config.clone());
        // The name of the default dead-letter queue would be too long for a consumer.
        let is_longest = service.name.len() > 200;
        service.has_named_queue.store(is_longest, Ordering::SeqCst);
        Box::pin(async move { service.deploy(releases).await })
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn edits_on_nats() {
    let nats = Nats::start(1, "");
    run_edits_at(Broker::Nats, &nats.url()).await;
    change_waits_for_the_old_instance(&nats.url()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Kafka; run `cargo xtask interop`"]
async fn edits_on_kafka() {
    let url = format!("{}?kafka.partitions=1", Kafka::shared().url());
    run_edits_at(Broker::Kafka, &url).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn edits_on_activemq() {
    let peer = Peer::activemq();
    run_edits_at(Broker::ActiveMq, peer.url()).await;

    // ActiveMQ does not know a subscription's former topics.
    let directory = tempfile::tempdir().unwrap();
    let config = collecting(peer.url(), directory.path(), "collected");
    let service = Service::new(Broker::ActiveMq, "collected-edit".to_owned(), config);
    let releases = [("a", "orders.created", ""), ("a", "orders.shipped", "")];
    Box::pin(service.deploy(&releases)).await;
}
