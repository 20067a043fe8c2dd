//! What it costs a message when a listener returns it to ActiveMQ or Artemis.
//!
//! A closing consumer can name only one message, and these brokers count an attempt for all
//! messages up to that one.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use corriere::listener::{ListenerDef, ListenerError, Shutdown};
use corriere::listener_container::ListenerContainer;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::internal::SuspendInternals;
use corriere_container::listener::AckMode::{Auto, Client, DupsOk, Individual, Manual, Transacted};
use corriere_container::listener_container::ContainerSettings;
use corriere_core::internal::ConsumerInternals;
use corriere_core::{
    AcknowledgeMode, ConnectionFactory, Delivery, Destination, Message, SendOptions,
};
use corriere_templates::JsonConverter;
use corriere_tests::artemis::Artemis;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::log_capture::LogCapture;
use tokio::sync::mpsc;

use crate::peer::*;

const HOUR: Duration = Duration::from_hours(1);
const ONE_ATTEMPT: &str = "jms.redeliveryPolicy.maximumRedeliveries=0";

/// A listener that does what each message's text says.
struct Service {
    container: ListenerContainer,
    calls: Arc<AtomicUsize>,
}

impl Service {
    fn start(settings: ContainerSettings) -> Self {
        let calls = Arc::new(AtomicUsize::new(0));
        let recorded = Arc::clone(&calls);
        let listener = ListenerDef::new("jobs", move |delivery: Delivery, shutdown: Shutdown| {
            recorded.fetch_add(1, Ordering::Relaxed);
            async move {
                match text(&delivery) {
                    "postpone" => Err(ListenerError::postpone(HOUR, "not ready")),
                    "limit" => Err(ListenerError::rate_limited(HOUR, "too many requests")),
                    "fail" => Err(ListenerError::redeliver("broken")),
                    _ => {
                        shutdown.requested().await;
                        shutdown.check().map_err(ListenerError::from)
                    }
                }
            }
        });
        Self {
            container: ListenerContainer::start(listener, settings).unwrap(),
            calls,
        }
    }

    async fn wait_for_calls(&self, count: usize) {
        wait_until("the handler is called", || {
            self.calls.load(Ordering::Relaxed) >= count
        })
        .await;
    }

    async fn stop_after(self, calls: usize) {
        self.wait_for_calls(calls).await;
        or_timeout(self.container.stop()).await;
    }
}

fn settings(peer: &Peer, queue: &Destination, options: &str) -> ContainerSettings {
    let mut settings = ContainerSettings::new(
        peer.factory(options),
        queue.clone(),
        Arc::new(JsonConverter::new()),
    );
    settings.options.redelivery.initial_delay = Some(HOUR);
    settings.options.redelivery.delay = Some(HOUR);
    settings
}

async fn queue_with(peer: &Peer, name: &str, texts: &[&str]) -> Destination {
    let queue = peer.queue(name);
    let session = peer.session(AcknowledgeMode::Auto).await;
    for text in texts {
        send_text(&session, &queue, text).await;
    }
    queue
}

async fn stop_costs_a_waiting_message_no_attempt(peer: &Peer) {
    // The messages, how many of them run, and their delivery counts after the stop.
    let cases = [
        (["postpone", "postpone"], 2, [1, 1]),
        (["postpone", "fail"], 2, [1, 1]),
        (["postpone", "work"], 2, [1, 1]),
        (["limit", "work"], 1, [1, 1]),
        (["fail", "work"], 1, [2, 1]),
    ];
    for acknowledge in [Auto, Client, DupsOk, Individual, Transacted, Manual] {
        for (texts, calls, expected) in cases {
            let queue = queue_with(
                peer,
                &format!("{acknowledge:?}.{}", texts.join(".")),
                &texts,
            )
            .await;
            let settings = ContainerSettings {
                acknowledge,
                ..settings(peer, &queue, "")
            };
            Service::start(settings).stop_after(calls).await;

            let counts = Vec::from_iter(peer.drain(&queue, 2).await.iter().map(|it| it.count));
            assert_eq!(counts, expected, "{queue}");
        }
    }
}

async fn stop_never_uses_up_the_only_attempt(peer: &Peer) {
    let queue = queue_with(peer, "once", &["work"]).await;
    Service::start(settings(peer, &queue, ONE_ATTEMPT))
        .stop_after(1)
        .await;

    assert_eq!(peer.drain(&queue, 1).await, [first("work")]);
}

/// Each pause closes the consumer, which cannot report the failure behind the postponed message.
async fn failures_behind_a_postponed_message_add_up_through_pauses(peer: &Peer) {
    let queue = queue_with(peer, "paused", &["postpone", "fail"]).await;
    let service = Service::start(settings(
        peer,
        &queue,
        "jms.redeliveryPolicy.maximumRedeliveries=2",
    ));
    let session = peer.session(AcknowledgeMode::Auto).await;
    for calls in [2, 4] {
        service.wait_for_calls(calls).await;
        service.container.pause().unwrap();

        // This consumer only waits for the returned messages, and receives none of them.
        let observer = session.create_consumer(&queue).await.unwrap();
        wait_until("the messages have returned", || observer.buffered() == 2).await;
        observer.close().await.unwrap();
        service.container.resume().unwrap();
    }
    service.stop_after(6).await;

    assert_eq!(peer.drain(&queue, 1).await, [first("postpone")]);
}

async fn dead_letters_that_no_handler_reports_are_logged(peer: &Peer) {
    let (log, _guard) = LogCapture::capture();
    let is_logged = |queue: &Destination| {
        log.text()
            .lines()
            .any(|line| line.contains("dead-lettering a message") && line.contains(queue.name()))
    };

    // These messages arrive without an attempt left, as after crashes.
    for (name, dead_letter_queue) in [("shared", None), ("own", Some(peer.queue("letters")))] {
        let queue = queue_with(peer, name, &["fail"]).await;
        Service::start(settings(peer, &queue, ""))
            .stop_after(1)
            .await;

        let mut settings = settings(peer, &queue, ONE_ATTEMPT);
        settings.dead_letter_queue = dead_letter_queue;
        let service = Service::start(settings);
        wait_until("the dead letter is logged", || is_logged(&queue)).await;
        service.stop_after(0).await;
    }

    let queue = queue_with(peer, "recovered", &["fail"]).await;
    let connection = peer.connect(ONE_ATTEMPT).await;
    let session = connection
        .create_session(AcknowledgeMode::Client)
        .await
        .unwrap();
    let consumer = session.create_consumer(&queue).await.unwrap();
    next(&consumer).await;
    session.recover().await.unwrap();
    assert!(is_logged(&queue), "{}", log.text());
}

/// The stopping listener has never seen a group, because its first message is still in transit.
async fn stop_keeps_the_order_of_a_group_that_has_not_arrived_yet(peer: &Peer) {
    let texts = ["1", "2", "3", "4", "5"];
    let address = peer
        .url()
        .split('?')
        .next()
        .unwrap()
        .replace("localhost", "127.0.0.1");
    for (acknowledge, prefetch) in [(Auto, 2), (Transacted, 2), (Auto, 0)] {
        let queue = peer.queue(&format!("transit.{acknowledge:?}.{prefetch}"));
        let session = peer.session(AcknowledgeMode::Auto).await;
        let predecessor = session.create_consumer(&queue).await.unwrap();
        for text in texts {
            let mut message = Message::from_text(text);
            message.set_property("JMSXGroupID", "group").unwrap();
            session
                .send(&queue, &message, &SendOptions::default())
                .await
                .unwrap();
        }
        wait_until("the predecessor has the group", || {
            predecessor.buffered() == texts.len()
        })
        .await;

        let proxy = FaultProxy::start(&address).await;
        let service = Service::start(ContainerSettings {
            factory: ConnectionFactory::from_url(&proxy.url()).unwrap(),
            acknowledge,
            concurrency: "1-4".parse().unwrap(),
            prefetch: Some(prefetch),
            ..settings(peer, &queue, "")
        });
        wait_until("the worker has subscribed", || {
            service.container.status().subscribed == 1
        })
        .await;

        proxy.set_latency(Duration::from_millis(100));
        predecessor.close().await.unwrap();
        service.stop_after(0).await;

        let order = Vec::from_iter(
            peer.drain(&queue, texts.len())
                .await
                .into_iter()
                .map(|it| it.text),
        );
        assert_eq!(order, texts, "{queue}");
    }
}

/// The listener pulls only the first of the messages that its predecessor has returned.
async fn stop_without_prefetch_keeps_a_retry_ahead_of_later_messages(peer: &Peer) {
    let texts = ["limit", "2", "3", "4", "5"];
    for (group, concurrency) in [(Some("group"), "1-4"), (None, "1-1")] {
        let queue = peer.queue(&format!("pulled.{concurrency}"));
        let session = peer.session(AcknowledgeMode::Auto).await;
        let predecessor = session.create_consumer(&queue).await.unwrap();
        for text in texts {
            let mut message = Message::from_text(text);
            if let Some(group) = group {
                message.set_property("JMSXGroupID", group).unwrap();
            }
            session
                .send(&queue, &message, &SendOptions::default())
                .await
                .unwrap();
        }
        wait_until("the predecessor has the messages", || {
            predecessor.buffered() == texts.len()
        })
        .await;
        predecessor.close().await.unwrap();

        let service = Service::start(ContainerSettings {
            concurrency: concurrency.parse().unwrap(),
            prefetch: Some(0),
            ..settings(peer, &queue, "")
        });
        service.stop_after(1).await;

        let returned = peer.drain(&queue, texts.len()).await;
        assert_eq!(returned, texts.map(first), "{queue}");
    }
}

async fn receive_that_has_timed_out_leaves_later_messages_to_others(peer: &Peer) {
    let queue = peer.queue("timed_out");
    let connection = peer.connect("jms.prefetchPolicy.all=0").await;
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = session.create_consumer(&queue).await.unwrap();
    let received = consumer.receive_timeout(Duration::from_millis(100)).await;
    assert!(received.unwrap().is_none());

    send_text(&session, &queue, "later").await;
    assert_eq!(peer.drain(&queue, 1).await, [first("later")]);
}

/// The order depends on a race between two threads of Artemis, so the test has many rounds.
#[tokio::test]
#[ignore = "needs Java and Artemis; run `cargo xtask release-check versions`"]
async fn stop_on_artemis_keeps_the_order_of_a_group_while_the_connection_sends() {
    let server = Artemis::start();
    let peer = Peer::on_artemis(&server);
    let session = peer.session(AcknowledgeMode::Auto).await;
    let texts = ["1", "2", "3", "4", "5", "6", "7", "8"];
    for round in 0..100 {
        let queue = peer.queue(&format!("sending.{round}"));
        for text in texts {
            let mut message = Message::from_text(text);
            message.set_property("JMSXGroupID", "group").unwrap();
            session
                .send(&queue, &message, &SendOptions::default())
                .await
                .unwrap();
        }

        let (connection_sender, mut connection_receiver) = mpsc::unbounded_channel();
        let listener = ListenerDef::new("jobs", move |delivery: Delivery, shutdown: Shutdown| {
            connection_sender
                .send(delivery.session().connection())
                .unwrap();
            async move {
                shutdown.requested().await;
                shutdown.check().map_err(ListenerError::from)
            }
        });
        let settings = ContainerSettings {
            prefetch: Some(2),
            ..settings(&peer, &queue, "")
        };
        let container = ListenerContainer::start(listener, settings).unwrap();
        let connection = or_timeout(connection_receiver.recv()).await.unwrap();
        let sender = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        let successor = session.create_consumer(&queue).await.unwrap();

        let outputs = peer.queue("outputs");
        let output = Message::from_text("output");
        let options = SendOptions::default();
        let is_stopped = Cell::new(false);
        let keep_sending = async {
            while !is_stopped.get() && sender.send(&outputs, &output, &options).await.is_ok() {}
        };
        let stop = async {
            or_timeout(container.stop()).await;
            is_stopped.set(true);
        };
        tokio::join!(keep_sending, stop);

        for expected in texts {
            let delivery = or_timeout(successor.receive()).await.unwrap().unwrap();
            assert_eq!(text(&delivery), expected, "round {round}");
        }
    }
}

/// Eight stopping workers open 128 browsers. If each searched the backlog, the stop would delay the
/// queue by 128 searches.
#[tokio::test]
#[ignore = "needs Java and Artemis; run `cargo xtask release-check versions`"]
async fn stop_on_artemis_does_not_search_the_backlog() {
    let server = Artemis::start();
    let peer = Peer::on_artemis(&server);
    let queue = peer.queue("backlog");
    let session = peer.session(AcknowledgeMode::Transacted).await;
    for _ in 0..40 {
        for _ in 0..1_000 {
            send_text(&session, &queue, "work").await;
        }
        session.commit().await.unwrap();
    }

    let service = Service::start(ContainerSettings {
        concurrency: "8-8".parse().unwrap(),
        prefetch: Some(1),
        ..settings(&peer, &queue, "")
    });
    service.wait_for_calls(8).await;

    let search = async |count| {
        for _ in 0..count {
            let mut browser = session
                .create_browser_with_selector(&queue, "1 = 0")
                .await
                .unwrap();
            assert!(or_timeout(browser.next()).await.unwrap().is_none());
        }
    };
    let start = Instant::now();
    search(40).await;
    let limit = start.elapsed();

    let start = Instant::now();
    or_timeout(service.container.stop()).await;
    // A queue runs one search at a time, so this one waits for any that the stop has left behind.
    search(1).await;
    let delay = start.elapsed();
    println!("the stop took {delay:?}, and 40 searches took {limit:?}");
    assert!(delay < limit);
}

/// A closing worker must read the backlog that it has collected before it gets the broker's answer.
#[tokio::test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn stop_on_a_slow_link_waits_until_the_connection_has_closed() {
    let (log, _guard) = LogCapture::capture();
    let peer = Peer::activemq();
    let large = "x".repeat(200_000);
    let queue = queue_with(&peer, "slow_link", &[large.as_str(); 20]).await;
    let proxy = FaultProxy::start(&peer.url().replace("localhost", "127.0.0.1")).await;
    // The proxy then passes 1 MB/s.
    proxy.set_latency(Duration::from_millis(16));
    let service = Service::start(ContainerSettings {
        factory: ConnectionFactory::from_url(&proxy.url()).unwrap(),
        prefetch: Some(20),
        ..settings(&peer, &queue, "")
    });

    service.stop_after(1).await;
    // The process would exit now.
    proxy.cut();
    assert_eq!(log.lines_with("has not closed in time"), 0);
    let returned = peer.drain(&queue, 20).await;
    assert!(returned[1..].iter().all(|it| *it == first(&large)));
}

#[tokio::test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn close_that_the_broker_does_not_answer_is_logged() {
    let (log, _guard) = LogCapture::capture();
    let peer = Peer::activemq();
    let proxy = FaultProxy::start(&peer.url().replace("localhost", "127.0.0.1")).await;
    let url = format!("{}?jms.closeTimeout=100", proxy.url());
    let factory = ConnectionFactory::from_url(&url).unwrap();
    let connection = factory.create_connection().await.unwrap();

    proxy.blackhole();
    connection.close().await.unwrap();
    assert_eq!(log.lines_with("has not closed in time"), 1);
}

macro_rules! on_both_brokers {
    ($($name:ident,)*) => {
        mod activemq {
            $(#[tokio::test]
            #[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
            async fn $name() {
                super::$name(&super::Peer::activemq()).await;
            })*
        }

        #[tokio::test]
        #[ignore = "needs Java and Artemis; run `cargo xtask release-check versions`"]
        async fn artemis_behaves_like_activemq() {
            let server = Artemis::start();
            $($name(&Peer::on_artemis(&server)).await;)*
        }
    };
}

on_both_brokers! {
    stop_costs_a_waiting_message_no_attempt,
    stop_never_uses_up_the_only_attempt,
    failures_behind_a_postponed_message_add_up_through_pauses,
    dead_letters_that_no_handler_reports_are_logged,
    stop_keeps_the_order_of_a_group_that_has_not_arrived_yet,
    stop_without_prefetch_keeps_a_retry_ahead_of_later_messages,
    receive_that_has_timed_out_leaves_later_messages_to_others,
}
