//! Tests that a template used inside a transacted handler joins the handler's transaction.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use corriere::broker::Broker;
use corriere::core::Destination;
use corriere::listener::ListenerDef;
use corriere::prelude::*;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::application;

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Two connection factories for the same broker, each with a template.
const CONFIG: &str = r#"
    [broker]
    [broker.redelivery]
    maximum_redeliveries = 2
    initial_delay = "0s"
    delay = "0s"
    [connection_factories.main]
    url = "vm://${broker.name}"
    [connection_factories.other]
    url = "vm://${broker.name}"
    [templates.joined]
    connection_factory = "main"
    [templates.apart]
    connection_factory = "other"
    [listener_containers.default]
    connection_factory = "main"
"#;

/// Samples how many messages are visible in the `audit` and `replies` queues.
#[derive(Clone, Debug, Default)]
struct QueueProbe {
    broker: Arc<OnceLock<Broker>>,
    /// The number of messages in `audit` and in `replies` at the start of each delivery.
    seen: Arc<Mutex<Vec<(u64, u64)>>>,
}

impl QueueProbe {
    fn enqueued(&self, name: &str) -> u64 {
        let broker = self
            .broker
            .get()
            .expect("broker is set before any message is sent");
        broker
            .counts(&Destination::queue(name).unwrap())
            .unwrap_or_default()
            .enqueued
    }

    fn sample(&self) {
        let now = (self.enqueued("audit"), self.enqueued("replies"));
        self.seen.lock().unwrap().push(now);
    }
}

#[jms_listener(queue = "q", ack = "transacted")]
async fn joins(
    text: String,
    message: Message,
    delivery: Delivery,
    joined: Bean<JmsTemplate>,
    probe: Bean<QueueProbe>,
) -> Result<(), ListenerError> {
    probe.sample();
    send_and_fail(&text, &message, &delivery, &joined).await
}

#[jms_listener(queue = "q", ack = "transacted")]
async fn sends_independently(
    text: String,
    message: Message,
    delivery: Delivery,
    apart: Bean<JmsTemplate>,
    probe: Bean<QueueProbe>,
) -> Result<(), ListenerError> {
    probe.sample();
    send_and_fail(&text, &message, &delivery, &apart).await
}

#[jms_listener(queue = "q", ack = "transacted")]
async fn detaches(
    text: String,
    message: Message,
    delivery: Delivery,
    joined: Bean<JmsTemplate>,
    probe: Bean<QueueProbe>,
) -> Result<(), ListenerError> {
    probe.sample();
    send_and_fail(&text, &message, &delivery, &joined.detached()).await
}

/// Sends one message to the `audit` queue and one to the request's `JMSReplyTo` destination. Then
/// fails if this is the first or second delivery. A request with the text `poison` fails on every
/// delivery.
async fn send_and_fail(
    text: &str,
    message: &Message,
    delivery: &Delivery,
    template: &JmsTemplate,
) -> Result<(), ListenerError> {
    template
        .convert_and_send_to("audit", text)
        .await
        .or_redeliver()?;
    let reply_to = message
        .headers()
        .reply_to
        .clone()
        .ok_or_else(|| ListenerError::dead_letter("no address"))?;
    template
        .convert_and_send_to(reply_to, text)
        .await
        .or_redeliver()?;
    if text == "poison" || delivery.delivery_count() < 3 {
        Err(ListenerError::redeliver("not yet"))
    } else {
        Ok(())
    }
}

/// Sends one message to `listener` and returns `(queue_depths, dead_letter_count)`. The depths of
/// the `audit` and `replies` queues are sampled before each delivery attempt and after the last
/// attempt.
async fn run_scenario(listener: ListenerDef, text: &str) -> (Vec<(u64, u64)>, u64) {
    let probe = QueueProbe::default();
    let app = application(CONFIG)
        .set("broker.name", format!("{}-{text}", listener.id))
        .named_bean("looks", probe.clone())
        .listeners([listener.clone()])
        .start()
        .await
        .unwrap();
    let broker = app.broker().unwrap().clone();
    probe.broker.set(broker.clone()).unwrap();
    let template: JmsTemplate = app.bean("apart").unwrap();
    template
        .to("q")
        .reply_to("replies")
        .convert_and_send(text)
        .await
        .unwrap();
    let q = Destination::queue("q").unwrap();
    let settled = async {
        while broker.counts(&q).is_none_or(|counts| counts.pending > 0) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TEST_TIMEOUT, settled)
        .await
        .unwrap_or_else(|_| panic!("{}: {text} was never settled", listener.id));
    probe.sample();
    let dead = broker
        .counts(&Destination::queue("DLQ.q").unwrap())
        .map_or(0, |counts| counts.moved_in);
    app.stop().await;
    let seen = probe.seen.lock().unwrap().clone();
    (seen, dead)
}

#[tokio::test]
async fn messages_sent_by_a_template_in_a_transacted_handler_are_visible_only_after_commit() {
    let (seen, dead) = run_scenario(joins::DEF, "third-time").await;
    assert_eq!(
        (seen.as_slice(), dead),
        (&[(0, 0), (0, 0), (0, 0), (1, 1)][..], 0)
    );
}

/// Every delivery attempt is rolled back, so none of the handler's sends may be published. A
/// typical Spring Boot setup would publish them once per failed attempt.
#[tokio::test]
async fn messages_sent_in_a_transacted_handler_are_discarded_if_the_request_is_dead_lettered() {
    let (seen, dead) = run_scenario(joins::DEF, "poison").await;
    assert_eq!((seen.as_slice(), dead), (&[(0, 0); 4][..], 1));
}

/// A template does not join the listener's transaction if it is detached or uses another connection
/// factory.
#[tokio::test]
async fn messages_sent_outside_the_listener_transaction_are_not_rolled_back() {
    for listener in [sends_independently::DEF, detaches::DEF] {
        let (seen, dead) = run_scenario(listener.clone(), "third-time").await;
        let expected = [(0, 0), (1, 1), (2, 2), (3, 3)];
        assert_eq!(
            (seen.as_slice(), dead),
            (&expected[..], 0),
            "{}",
            listener.id
        );
    }
}

#[jms_listener(queue = "ending", ack = "transacted")]
async fn commits_explicitly(
    text: String,
    session: Session,
    any: Bean<JmsTemplate>,
    delivery: Delivery,
) -> Result<(), ListenerError> {
    any.convert_and_send_to("before", &text)
        .await
        .or_redeliver()?;
    session.commit().await?;
    any.convert_and_send_to("after", &text)
        .await
        .or_redeliver()?;
    if text == "fails" && delivery.delivery_count() == 1 {
        Err(ListenerError::redeliver("after the commit"))
    } else {
        Ok(())
    }
}

#[corriere::test]
async fn message_sent_after_an_explicit_commit_belongs_to_the_next_transaction(app: TestApp) {
    let app = app
        .config("[templates.any]")
        .listeners([commits_explicitly::DEF])
        .start()
        .await;
    app.send("ending", "succeeds").await;
    app.settled(commits_explicitly::DEF).await.failed().times(0);
    assert_eq!(app.take_one::<String>("before").await, "succeeds");
    assert_eq!(app.take_one::<String>("after").await, "succeeds");
    app.send("ending", "fails").await;
    app.settled(commits_explicitly::DEF).await.failed().times(1);
    assert_eq!(
        app.take_one::<String>("before").await,
        "fails",
        "committed send should remain"
    );
    app.assert_empty("after").assert_empty("ending");
}

#[derive(Clone, Debug, Default)]
struct StartSignal(Arc<Notify>);

#[jms_listener(queue = "patient", ack = "transacted")]
async fn receives_indefinitely(
    _text: String,
    endless: Bean<JmsTemplate>,
    started: Bean<StartSignal>,
) -> Result<(), ListenerError> {
    started.0.notify_one();
    endless.from("never").receive().await.or_redeliver()?;
    Ok(())
}

/// A handler that is blocked in a receive with no timeout must not prevent shutdown. In Spring,
/// such a handler blocks shutdown forever.
#[corriere::test]
async fn handler_blocked_in_receive_is_aborted_when_the_shutdown_timeout_expires(app: TestApp) {
    let started = StartSignal::default();
    let text = "[templates.endless]\nreceive_timeout = 0\n[listener_containers.default]\nshutdown_timeout = \"50ms\"";
    let app = app
        .config(text)
        .bean(started.clone())
        .listeners([receives_indefinitely::DEF])
        .start()
        .await;
    app.send("patient", "one").await;
    timeout(TEST_TIMEOUT, started.0.notified()).await.unwrap();
    let container = app
        .application()
        .listener_registry()
        .get("receives_indefinitely")
        .unwrap();
    let report = timeout(TEST_TIMEOUT, container.stop()).await.unwrap();
    assert_eq!(report.abandoned.len(), 1);

    app.advance(Duration::from_secs(1));
    assert_eq!(
        app.take_message("patient").await.headers().delivery_count,
        2,
        "message should be redelivered"
    );
}

/// The error message that the handler returns.
#[derive(Clone, Debug, Default)]
struct Reason(Arc<Mutex<String>>);

#[jms_listener(queue = "orders")]
async fn fails_with_cause(_text: String, reason: Bean<Reason>) -> Result<(), ListenerError> {
    Err(ListenerError::redeliver(reason.0.lock().unwrap().clone()))
}

#[corriere::test]
async fn new_failure_cause_is_recorded_when_a_message_is_dead_lettered_again(app: TestApp) {
    let reason = Reason::default();
    "E1".clone_into(&mut reason.0.lock().unwrap());
    let app = app
        .set("broker.redelivery.maximum_redeliveries", 2)
        .bean(reason.clone());
    let app = app.listeners([fails_with_cause::DEF]).start().await;
    app.send("orders", "one").await;
    let mut ids = Vec::new();
    for cause in ["E1", "E2"] {
        for failed in 1..=3 {
            app.settled(fails_with_cause::DEF).await;
            if failed < 3 {
                app.advance(Duration::from_secs(1));
            }
        }
        let letter = app.dead_letters("orders").await.remove(0);
        let property = |name| letter.property::<String>(name).unwrap().unwrap_or_default();
        assert_eq!(property("dlqDeliveryFailureCause"), cause);
        assert_eq!(property("dlqOriginalDestination"), "queue://orders");
        assert_eq!(property("dlqListener"), "fails_with_cause");
        assert_eq!(property("JMSXDeliveryCount"), "3");
        ids.push(letter.headers().message_id.clone());
        if cause == "E1" {
            "E2".clone_into(&mut reason.0.lock().unwrap());
            app.send_message("orders", &letter).await;
        }
    }
    assert_ne!(ids[0], ids[1], "resent message should get a new id");
}
