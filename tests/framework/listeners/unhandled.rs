//! A message is acknowledged if, and only if, something has dealt with it.

use std::collections::BTreeMap;

use corriere::core::Cause;
use corriere::core::{Release, Session};
use corriere::listener::Outcome;
use corriere::listener_container::HoldReason;
use corriere::middleware::{Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_tests::application_helpers::{DeadLettersOf, application_builder};
use corriere_tests::client_helpers::next;
use corriere_tests::log_capture::LogCapture;
use tracing::Level;

use crate::listeners::support::{Log, UnackedDeliveries, queue, text_of, wait_until};

fn pending(app: &RunningTestApp, name: &str) -> u64 {
    app.broker()
        .counts(&queue(name))
        .unwrap_or_default()
        .pending
}

/// Releases the row `bad` as a dead letter the first time that it sees the row.
#[jms_listener(queue = "in", idempotent)]
async fn import(rows: Batch<String>, log: Bean<Log>) {
    for (row, delivery) in rows.iter().zip(rows.deliveries()) {
        if row == "bad" && !log.all().contains(row) {
            let cause = Cause::failure("bad row");
            let release = delivery.release(Release::DeadLetter { cause });
            release.await.unwrap();
        }
        log.add(row);
    }
}

#[tokio::test]
async fn idempotent_listener_stores_no_key_for_a_released_row() {
    let app = application_builder("broker.name = 'released-row'");
    let app = app.listeners([import::DEF]).bean(Log::default());
    let app = app.start().await.unwrap();
    let log: Bean<Log> = app.bean_by_type().unwrap();
    let template = app.template().unwrap();
    let send = async |rows: &[&str]| {
        let keyed = template.to("in").property("corriereMessageKey", "7");
        keyed.convert_and_send_batch(rows).await.unwrap();
    };
    send(&["good", "bad"]).await;
    log.wait_for(2).await;

    app.service().dead("import").retry().await.unwrap();
    assert_eq!(log.all(), ["good", "bad", "bad"]);
    send(&["good", "last"]).await;
    assert_eq!(log.wait_for(4).await[3], "last", "`good` has its key");
    app.stop().await;
}

#[corriere::test]
async fn failed_conversion_keeps_its_message_although_the_handler_goes_on(app: TestApp) {
    let handler = async |_: String, template: Bean<JmsTemplate>| {
        let received = template.receive_and_convert_from::<u32>("stock").await;
        received.unwrap_err();
    };
    let listener = ListenerDef::new("ignores", handler)
        .queue("in")
        .set("ack", "transacted")
        .set("redelivery.maximum_redeliveries", 0);
    let app = app.listeners([listener]).start().await;
    app.send("stock", "no number").await;
    app.send("in", "order").await;

    assert_eq!(pending(app.idle().await, "stock"), 1);
    let letter = app.dead_letters("in").await.remove(0);
    let cause = letter.property::<String>("dlqDeliveryFailureCause");
    assert!(cause.unwrap().unwrap().contains("`receive_and_convert`"));
}

#[corriere::test]
async fn failed_conversion_keeps_its_message_although_execute_goes_on(app: TestApp) {
    let app = app.config("templates.jms_template.transacted = true");
    let app = app.listeners([]).start().await;
    app.send("stock", "no number").await;
    let template: JmsTemplate = app.bean("jms_template");
    let executed = template.execute(async |_| {
        let received = template.receive_and_convert_from::<u32>("stock").await;
        received.unwrap_err();
        Ok(())
    });
    executed.await.unwrap_err();
    assert_eq!(pending(&app, "stock"), 1);
}

#[corriere::test]
async fn acknowledging_another_consumer_leaves_the_input_of_the_handler(app: TestApp) {
    let handler = async |_: String, session: Session| {
        let consumer = session.create_consumer(&queue("stock")).await?;
        next(&consumer).await;
        next(&consumer).await.acknowledge().await?;
        Err::<(), _>(ListenerError::dead_letter("on purpose"))
    };
    let listener = ListenerDef::new("reserves", handler).queue("in");
    let app = app.listeners([listener.set("ack", "client")]);
    let app = app.start().await;
    for (destination, text) in [("stock", "a"), ("stock", "b"), ("in", "order")] {
        app.send(destination, text).await;
    }

    assert_eq!(app.idle().await.dead_letters("in").await.len(), 1);
    assert_eq!(pending(&app, "stock"), 0);
}

#[jms_listener(queue = "in", ack = "client", send_to = "out")]
async fn acknowledges(
    text: String,
    delivery: Delivery,
    log: Bean<Log>,
) -> Result<String, ListenerError> {
    log.add(&text);
    match text.as_str() {
        "durably" => delivery.acknowledge_durably().await?,
        "session" => delivery.session().acknowledge().await?,
        _ => delivery.acknowledge().await?,
    }
    match text.as_str() {
        "fails" => return Err(ListenerError::redeliver("on purpose")),
        "releases" => {
            let cause = Cause::failure("too late");
            delivery.release(Release::DeadLetter { cause }).await?;
        }
        _ => {}
    }
    Ok(text)
}

async fn start(app: TestApp, listener: ListenerDef) -> RunningTestApp {
    app.listeners([listener]).bean(Log::default()).start().await
}

fn calls(app: &RunningTestApp) -> usize {
    app.bean_by_type::<Bean<Log>>().all().len()
}

/// Returns when the reply to the acknowledged message `text` waits for its full queue.
async fn block_reply(app: TestApp, text: &str) -> RunningTestApp {
    let full = "broker.policies.out = { queue = 'out', max_messages = 1, full_policy = 'fail' }";
    let discard = |_: &ListenerError, _: &Invocation| Disposition::Discard;
    let app = app.config(full);
    let app = app.customize(move |app| app.error_handler(discard));
    let app = start(app, acknowledges::DEF).await;
    app.send("out", "old").await;
    app.send("in", text).await;

    let container = app.application().listener_registry().get("acknowledges");
    let container = container.unwrap();
    wait_until("the reply waits or is lost", || {
        let status = container.status();
        status.hold.is_some() || status.failed > 0
    })
    .await;
    let hold = container.status().hold;
    assert_eq!(hold.map(|it| it.reason), Some(HoldReason::BackPressure));
    app
}

#[tokio::test]
async fn reply_to_an_acknowledged_message_waits_for_its_full_queue() {
    for (mode, text, unacknowledged) in [
        ("client", "reply", 1),
        ("client", "session", 1),
        ("client", "releases", 1),
        ("manual", "reply", 1),
        ("client", "durably", 0),
    ] {
        let app = TestApp::new().set("listeners.acknowledges.ack", mode);
        let app = block_reply(app, text).await;
        assert_eq!(pending(&app, "in"), unacknowledged, "{mode} {text}");
        assert_eq!(app.take_one::<String>("out").await, "old");
        assert_eq!(app.take_one::<String>("out").await, text);
        app.idle().await.assert_empty("in").assert_empty("DLQ.in");
        assert_eq!(calls(&app), 1);
    }
}

#[corriere::test]
async fn reply_to_an_acknowledged_message_survives_a_lost_connection(app: TestApp) {
    let app = block_reply(app, "reply").await;
    app.drop_connections();
    wait_until("the handler runs again", || {
        app.advance(secs(1));
        calls(&app) == 2
    })
    .await;
    assert_eq!(app.take_one::<String>("out").await, "old");
    assert_eq!(app.take_one::<String>("out").await, "reply");
}

#[corriere::test]
async fn acknowledged_message_returns_if_its_reply_misses_the_deadline(app: TestApp) {
    let app = app.set("listener_containers.default.shutdown_timeout", "50ms");
    let app = block_reply(app, "reply").await;
    let container = app.application().listener_registry().get("acknowledges");
    assert_eq!(container.unwrap().stop().await.abandoned.len(), 1);
    assert_eq!(pending(&app, "in"), 1);
}

#[corriere::test]
async fn rejected_reply_to_an_acknowledged_message_is_sent_again(app: TestApp) {
    let app = start(app, acknowledges::DEF).await;
    app.fail_next_send("out");
    app.send("in", "reply").await;
    app.idle().await.assert_empty("in");
    assert_eq!((pending(&app, "out"), calls(&app)), (1, 1));
}

#[corriere::test]
async fn acknowledged_message_is_dead_lettered_if_its_reply_is_never_accepted(app: TestApp) {
    let app = start(app, acknowledges::DEF).await;
    for _ in 0..20 {
        app.fail_next_send("out");
    }
    app.send("in", "reply").await;
    assert_eq!(app.idle().await.dead_letters("in").await.len(), 1);
    assert_eq!(calls(&app), 1);
}

#[corriere::test]
async fn acknowledged_message_is_dead_lettered_if_its_reply_cannot_be_encoded(app: TestApp) {
    let handler = async |delivery: Delivery| {
        delivery.acknowledge().await.unwrap();
        // JSON has no such keys.
        BTreeMap::from([((1, 2), 3)])
    };
    let listener = ListenerDef::new("encodes", handler).queue("in");
    let app = start(app, listener.set("send_to", "out")).await;
    app.send("in", "reply").await;
    assert_eq!(app.idle().await.dead_letters("in").await.len(), 1);
}

#[corriere::test]
async fn failure_of_a_replying_handler_does_not_undo_its_acknowledgement(app: TestApp) {
    let app = start(app, acknowledges::DEF).await;
    app.send("in", "fails").await;
    app.idle().await.assert_empty("in").assert_empty("DLQ.in");
    assert_eq!(calls(&app), 1);
}

#[corriere::test]
async fn rejected_reply_to_a_durably_acknowledged_message_is_reported_as_lost(app: TestApp) {
    let log = LogCapture::global(Level::INFO);
    let app = start(app, acknowledges::DEF.with_id("rejected")).await;
    app.fail_next_send("out");
    app.send("in", "durably").await;
    app.idle().await;
    let errors = log.lines_containing(&["ERROR", "reply is lost", "rejected"]);
    assert_eq!(errors.len(), 1);
}

/// Skips every message, and keeps the deliveries of those with the text `later`.
struct Skip;

#[async_trait]
impl Middleware for Skip {
    async fn handle(&self, invocation: &mut Invocation, _: Next<'_>) -> Outcome {
        if text_of(invocation.message()) == "later" {
            let kept = invocation.bean::<UnackedDeliveries>().unwrap();
            kept.0.lock().unwrap().push(invocation.delivery().clone());
        }
        invocation.bean::<Log>().unwrap().add("skipped");
        Outcome::DONE
    }
}

#[corriere::test]
async fn manual_listener_acknowledges_a_skipped_message_unless_middleware_keeps_it(app: TestApp) {
    let listener = ListenerDef::new("manual", async |_: Delivery| {}).queue("in");
    let app = app.listeners([listener.set("ack", "manual")]);
    let app = app.bean(UnackedDeliveries::default()).bean(Log::default());
    let app = app.customize(|app| app.middleware(Skip)).start().await;
    for text in ["later", "skipped", "skipped"] {
        app.send("in", text).await;
    }
    app.bean_by_type::<Bean<Log>>().wait_for(3).await;
    wait_until("two are acknowledged", || pending(&app, "in") == 1).await;

    let kept: Bean<UnackedDeliveries> = app.bean_by_type();
    let delivery = kept.0.lock().unwrap().remove(0);
    delivery.acknowledge_durably().await.unwrap();
    assert_eq!(pending(&app, "in"), 0);
}

struct Events;

#[jms_listener(queue = "in", ack = "manual")]
impl Events {
    #[jms_handler(type_id = "placed")]
    async fn placed(delivery: Delivery) {
        delivery.acknowledge().await.unwrap();
    }

    #[jms_handler(default)]
    async fn other(_message: Message) {
        tokio::task::yield_now().await;
    }
}

#[test]
fn each_method_of_a_manual_listener_must_be_able_to_acknowledge() {
    let builder = application_builder("").listeners([Events::DEF]);
    let error = builder.check().unwrap_err().to_string();
    assert!(error.contains("cannot acknowledge"), "{error}");
}
