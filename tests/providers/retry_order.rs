//! Tests which messages of a listener wait behind one that awaits its retry.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::corriere::listener::{AckMode, ListenerDef, ListenerError};
use ::corriere::listener_container::{ContainerSettings, ListenerContainer};
use corriere_core::message::GROUP_ID;
use corriere_core::{AcknowledgeMode, Delivery, Destination, Message, SendOptions};
use corriere_templates::JsonConverter;

use crate::peer::*;

/// A delay that outlasts the test, but not RabbitMQ's consumer timeout.
const LONG_DELAY: &str = "jms.redeliveryPolicy.initialRedeliveryDelay=600000";

type Calls = Arc<Mutex<Vec<String>>>;

/// Sends each text, in the group of its first word if `is_grouped`.
async fn send(peer: &Peer, to: &Destination, texts: &[String], is_grouped: bool) {
    let session = peer.session(AcknowledgeMode::Auto).await;
    for text in texts {
        let mut message = Message::from_text(text);
        if is_grouped {
            message.set_property(GROUP_ID, text.split(' ').next().unwrap()).unwrap();
        }
        or_timeout(session.send(to, &message, &SendOptions::default())).await.unwrap();
    }
}

/// Starts a listener that fails the first attempt of each message whose text starts with "down", or every attempt if
/// `options` is [`LONG_DELAY`].
fn start(
    peer: &Peer,
    from: &Destination,
    options: &str,
    configure: impl FnOnce(&mut ContainerSettings),
) -> (ListenerContainer, Calls) {
    let calls = Calls::default();
    let (log, stays_down) = (Arc::clone(&calls), options == LONG_DELAY);
    let listener = ListenerDef::new("webhooks", move |delivery: Delivery| {
        let text = text(&delivery).to_owned();
        let fails = text.starts_with("down") && (stays_down || delivery.delivery_count() == 1);
        log.lock().unwrap().push(text);
        async move { if fails { Err(ListenerError::redeliver("down")) } else { Ok(()) } }
    });
    let mut settings =
        ContainerSettings::new(peer.factory(options), from.clone(), Arc::new(JsonConverter::new()));
    configure(&mut settings);
    (ListenerContainer::start(listener, settings).unwrap(), calls)
}

/// Returns 30 messages for an endpoint that is down, between 60 for healthy ones.
fn webhooks() -> Vec<String> {
    (0..30).flat_map(|n| [format!("down {n}"), format!("up{} {n}", n % 7), format!("up7 {n}")]).collect()
}

fn starting_with(calls: &Calls, prefix: &str) -> Vec<String> {
    calls.lock().unwrap().iter().filter(|text| text.starts_with(prefix)).cloned().collect()
}

async fn failed_message_holds_back_only_its_group(peer: &Peer) {
    let cases = [
        ("1", AckMode::Auto, None, None),
        ("1", AckMode::Auto, Some(0), None),
        ("1", AckMode::Transacted, Some(1), Some(false)),
        ("1", AckMode::Transacted, None, Some(true)),
        ("2-8", AckMode::Auto, None, None),
    ];
    for (index, case @ (concurrency, mode, prefetch, non_blocking)) in cases.into_iter().enumerate() {
        let queue = peer.queue(&format!("grouped{index}"));
        send(peer, &queue, &webhooks(), true).await;
        let (container, calls) = start(peer, &queue, LONG_DELAY, |settings| {
            (settings.concurrency, settings.acknowledge) = (concurrency.parse().unwrap(), mode);
            (settings.prefetch, settings.options.redelivery.non_blocking) = (prefetch, non_blocking);
        });
        wait_until(&format!("the healthy groups pass: {case:?}"), || starting_with(&calls, "up").len() >= 60)
            .await;
        or_timeout(container.stop()).await;
        // On ActiveMQ, the first delay is lost if the worker has closed its consumer to share out the groups.
        let limit = if peer.kind == Kind::ActiveMq && concurrency != "1" { 2 } else { 1 };
        let down = starting_with(&calls, "down");
        assert!(
            (1..=limit).contains(&down.len()) && down.iter().all(|it| it == "down 0"),
            "{case:?}: {down:?}"
        );
    }
}

async fn group_continues_in_order_after_each_retry(peer: &Peer) {
    for non_blocking in [false, true] {
        let queue = peer.queue(&format!("retried{non_blocking}"));
        send(peer, &queue, &webhooks(), true).await;
        let options =
            format!("jms.redeliveryPolicy.initialRedeliveryDelay=5&jms.nonBlockingRedelivery={non_blocking}");
        let (container, calls) = start(peer, &queue, &options, |_| {});
        wait_until("all messages are handled", || calls.lock().unwrap().len() >= 120).await;
        or_timeout(container.stop()).await;
        let expected: Vec<_> = (0..60).map(|call| format!("down {}", call / 2)).collect();
        assert_eq!(starting_with(&calls, "down"), expected);
    }
}

async fn ungrouped_messages_pass_a_failed_one_if_there_are_several_workers(peer: &Peer) {
    let queue = peer.queue("concurrent");
    send(peer, &queue, &webhooks(), false).await;
    let (container, calls) =
        start(peer, &queue, LONG_DELAY, |settings| settings.concurrency = "1-2".parse().unwrap());
    wait_until("the healthy messages pass", || starting_with(&calls, "up").len() == 60).await;
    or_timeout(container.stop()).await;
}

async fn single_worker_waits_for_an_ungrouped_message_and_reports_it(peer: &Peer) {
    let queue = peer.queue("sequential");
    send(peer, &queue, &["down".to_owned(), "up".to_owned()], false).await;
    let (container, calls) =
        start(peer, &queue, "jms.redeliveryPolicy.initialRedeliveryDelay=1500", |settings| {
            settings.options.stall_threshold = Duration::from_millis(50);
        });
    wait_until("the status reports the wait", || container.status().held_up.is_some()).await;
    let problem = container.status().held_up.unwrap();
    assert!(problem.contains("`concurrency`") && problem.contains("non_blocking"), "{problem}");
    wait_until("the wait has ended", || {
        container.status().handled == 2 && container.status().problem().is_none()
    })
    .await;
    assert_eq!(*calls.lock().unwrap(), ["down", "down", "up"]);
    or_timeout(container.stop()).await;
}

/// Our broker keeps the waiting messages itself, so it has no such limit.
async fn status_reports_a_window_that_is_full_of_retries(peer: &Peer) {
    let queue = peer.queue("overflowing");
    let session = peer.session(AcknowledgeMode::Transacted).await;
    for text in ["down"; 1_200].into_iter().chain(["up"]) {
        let mut message = Message::from_text(text);
        if peer.kind != Kind::RabbitMq {
            message.set_property(GROUP_ID, text).unwrap();
        }
        session.send(&queue, &message, &SendOptions::default()).await.unwrap();
    }
    or_timeout(session.commit()).await.unwrap();
    let (container, calls) = start(peer, &queue, LONG_DELAY, |settings| {
        (settings.prefetch, settings.options.redelivery.non_blocking) = (Some(10), Some(true));
    });
    if matches!(peer.kind, Kind::ActiveMq | Kind::RabbitMq) {
        let is_reported =
            || container.status().problem().is_some_and(|it| it.contains("filled the provider's window"));
        wait_until("the status reports the window", is_reported).await;
    } else {
        wait_until("the healthy group passes", || !starting_with(&calls, "up").is_empty()).await;
        assert_eq!(container.status().problem(), None);
    }
    or_timeout(container.stop()).await;
}

async fn non_blocking_subscriber_keeps_the_order_of_a_group(peer: &Peer) {
    let topic = peer.topic("events");
    let options = "jms.redeliveryPolicy.initialRedeliveryDelay=50&jms.nonBlockingRedelivery=true";
    let (container, calls) = start(peer, &topic, options, |_| {});
    or_timeout(container.ready()).await;
    send(peer, &topic, &["down 0".to_owned(), "down 1".to_owned()], true).await;
    wait_until("both messages are handled", || calls.lock().unwrap().len() == 4).await;
    assert_eq!(*calls.lock().unwrap(), ["down 0", "down 0", "down 1", "down 1"]);
    or_timeout(container.stop()).await;
}

async fn failed_message_holds_back_only_its_group_of_a_subscription(peer: &Peer) {
    let topic = peer.topic("hooks");
    let (container, calls) = start(peer, &topic, LONG_DELAY, |_| {});
    or_timeout(container.ready()).await;
    send(peer, &topic, &webhooks(), true).await;
    wait_until("the healthy groups pass", || starting_with(&calls, "up").len() >= 60).await;
    assert_eq!(starting_with(&calls, "down"), ["down 0"]);
    or_timeout(container.stop()).await;
}

over_each_peer! {
    failed_message_holds_back_only_its_group_of_a_subscription except RabbitMq "MessageGroups",
    failed_message_holds_back_only_its_group except RabbitMq "MessageGroups",
    group_continues_in_order_after_each_retry except RabbitMq "MessageGroups",
    non_blocking_subscriber_keeps_the_order_of_a_group except RabbitMq "MessageGroups",
    ungrouped_messages_pass_a_failed_one_if_there_are_several_workers,
    single_worker_waits_for_an_ungrouped_message_and_reports_it,
    status_reports_a_window_that_is_full_of_retries,
}

#[test]
fn policy_that_outlasts_the_consumer_timeout_of_rabbitmq_fails_startup() {
    let check = |options: &str, redelivery: &str| {
        let text = format!(
            "connection_factories.default.url = 'rabbitmq://127.0.0.1:1{options}'\n\
             listeners.hooks.redelivery = {redelivery}"
        );
        let document = ::corriere::config::Document::from_text("config.toml", &text).unwrap();
        let listener = ListenerDef::new("hooks", async |_: Delivery| {}).queue("hooks");
        let builder = ::corriere::Application::from_document(document).listeners([listener]);
        builder.check().map(drop).map_err(|error| error.to_string())
    };
    for redelivery in
        ["'patient'", "{ delay = '10m' }", "{ maximum_redeliveries = -1, backoff_multiplier = 2 }"]
    {
        let error = check("", redelivery).unwrap_err();
        assert!(error.contains("`hooks`") && error.contains("rabbitmq.consumerTimeout"), "{error}");
    }
    check("", "{ maximum_redeliveries = -1, delay = '10m' }").unwrap();
    check("?rabbitmq.consumerTimeout=172800000", "'patient'").unwrap();
}
