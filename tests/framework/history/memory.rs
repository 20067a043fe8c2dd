//! Tests what the history records and links, without a data source and with a manual clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere::ApplicationBuilder;
use corriere::listener::Outcome;
use corriere::middleware::{Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere::service::{ServiceError, State, Timeline};
use corriere::testing::{RunningTestApp, TestApp};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::log_capture::LogCapture;
use serde_json::{Value, json};
use tracing::Level;

use super::{all_attempts, history, outline, wait_for_attempts};

/// Fails as often as the order asks for. Each attempt first sends a copy to `audit`.
#[jms_listener(
    queue = "orders",
    ack = "transacted",
    send_to = "emails",
    history = "1h"
)]
async fn take_order(
    order: Value,
    delivery: Delivery,
    template: Bean<JmsTemplate>,
) -> Result<String, ListenerError> {
    template.convert_and_send_to("audit", &order).await?;
    if order["invalid"] == true {
        return Err(ListenerError::dead_letter("no such customer"));
    }
    if u64::from(delivery.delivery_count()) <= order["failures"].as_u64().unwrap_or(0) {
        return Err(ListenerError::redeliver("the warehouse is down"));
    }
    Ok("Thank you".to_owned())
}

#[jms_listener(queue = "emails", history = "1h")]
async fn send_email(_text: String) {}

fn recording(listener: ListenerDef) -> ListenerDef {
    listener.set("history", "1h")
}

async fn shop(app: TestApp) -> RunningTestApp {
    app.listeners([take_order::DEF, send_email::DEF])
        .start()
        .await
}

/// Sends `payload`, waits until nothing is left to do, and returns the id of the send.
async fn send(app: &RunningTestApp, queue: &str, payload: &Value) -> String {
    let template = app.application().template().unwrap();
    let id = template.convert_and_send_to(queue, payload).await.unwrap();
    app.idle().await;
    id.to_string()
}

async fn timeline(app: &RunningTestApp, key: &str) -> Timeline {
    app.application().service().timeline(key).await.unwrap()
}

#[corriere::test]
async fn search_finds_a_handled_order_and_its_timeline_leads_to_its_email(app: TestApp) {
    let app = shop(app).await;
    send(&app, "orders", &json!({ "id": 1 })).await;
    let id = send(&app, "orders", &json!({ "id": 4711, "failures": 1 })).await;
    app.advance(secs(1));
    app.idle().await;

    let orders = history(app.application(), "take_order");
    for found in [
        orders.clone().search("4711"),
        orders.clone().search(&id),
        orders.field("/id", 4711),
    ] {
        let [second, first] = &*found.list().await.unwrap().attempts else {
            panic!("expected two attempts");
        };
        assert_eq!((first.number, second.number), (1, 2));
        assert_eq!(first.error.as_deref(), Some("the warehouse is down"));
        assert_eq!(second.ended_at.since(first.ended_at), secs(1));
        assert_eq!(first.key.as_ref(), Some(&id));
    }

    // The first attempt's copy for `audit` was rolled back.
    let expected = [
        "0 take_order retrying",
        "0 take_order handled",
        "1 sent queue://audit",
        "1 send_email handled",
    ];
    assert_eq!(outline(&timeline(&app, &id).await), expected);
}

#[corriere::test]
async fn outputs_of_a_failed_attempt_appear_if_one_of_them_ran(app: TestApp) {
    let without_transaction = take_order::DEF.set("ack", "auto");
    let audit = recording(ListenerDef::new("audit", async |_: Value| {}).queue("audit"));
    let app = app.listeners([without_transaction, audit]).start().await;
    let id = send(&app, "orders", &json!({ "invalid": true })).await;

    let expected = ["0 take_order dead_lettered", "1 audit handled"];
    assert_eq!(outline(&timeline(&app, &id).await), expected);
}

/// Calls the handler a second time, if the first call fails.
struct TryAgain;

#[async_trait]
impl Middleware for TryAgain {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        match next.run(invocation).await {
            Outcome::Failed(_) => next.run(invocation).await,
            outcome => outcome,
        }
    }
}

#[tokio::test]
async fn send_of_a_call_that_middleware_repeats_appears_only_if_it_was_not_discarded() {
    for (ack, sends) in [("transacted", 1), ("auto", 2)] {
        let has_failed = Arc::new(AtomicBool::new(false));
        let fails_once = move |_: u32, template: Bean<JmsTemplate>| {
            let is_first_call = !has_failed.swap(true, Ordering::Relaxed);
            async move {
                template.convert_and_send_to("audit", &1).await?;
                anyhow::ensure!(!is_first_call, "the first call fails");
                Ok(())
            }
        };
        let listener = ListenerDef::new("twice", fails_once).queue("orders");
        let app = application_builder("")
            .listeners([recording(listener).set("ack", ack)])
            .middleware(TryAgain);
        let mut expected = vec!["0 twice handled"];
        expected.extend(vec!["1 sent queue://audit"; sends]);
        assert_eq!(outline_of_an_order(app, "twice").await, expected, "{ack}");
    }
}

#[tokio::test]
async fn send_of_a_failed_execute_does_not_appear() {
    let handler = async |_: u32, template: Bean<JmsTemplate>| {
        for (queue, fails) in [("discarded", true), ("committed", false)] {
            let template = &template;
            let work = async move |_| {
                template.convert_and_send_to(queue, &1).await?;
                if fails {
                    return Err(TemplateError::callback("out of stock"));
                }
                Ok(())
            };
            assert_eq!(template.execute(work).await.is_err(), fails);
        }
    };
    let listener = ListenerDef::new("executes", handler).queue("orders");
    let app =
        application_builder("templates.shop.transacted = true").listeners([recording(listener)]);
    let expected = ["0 executes handled", "1 sent queue://committed"];
    assert_eq!(outline_of_an_order(app, "executes").await, expected);
}

async fn outline_of_an_order(app: ApplicationBuilder, listener: &str) -> Vec<String> {
    let app = app.start().await.unwrap();
    let template = app.template().unwrap();
    let id = template.convert_and_send_to("orders", &1).await.unwrap();
    wait_for_attempts(&history(&app, listener), 1).await;
    let timeline = app.service().timeline(&id.to_string()).await.unwrap();
    app.stop().await;
    outline(&timeline)
}

/// A full queue rejects the replies of several calls. Each reply then gets a new id to be sent
/// again.
#[tokio::test]
async fn resent_replies_with_one_correlation_id_keep_their_own_timelines() {
    let config =
        "[broker]\nname = 'resent'\npolicies.full = { queue = 'emails', max_messages = 3 }";
    let forward = recording(ListenerDef::new("forward", async |text: String| text));
    let listeners = [
        forward.queue("orders").set("send_to", "emails"),
        send_email::DEF,
    ];
    let app = application_builder(config)
        .listeners(listeners)
        .start()
        .await
        .unwrap();
    let texts = Vec::from_iter((0..50).map(|number| format!("order {number}")));
    let template = app.template().unwrap();
    let orders = template.to("orders").correlation_id("customer-7");
    let ids = orders.convert_and_send_batch(&texts).await.unwrap();
    for listener in ["forward", "send_email"] {
        wait_for_attempts(&history(&app, listener), texts.len()).await;
    }

    for id in ids {
        let timeline = app.service().timeline(&id.to_string()).await.unwrap();
        assert_eq!(
            outline(&timeline),
            ["0 forward handled", "1 send_email handled"]
        );
        let bodies = Vec::from_iter(timeline.attempts().map(|it| it.message.body()));
        assert_eq!(bodies[0], bodies[1]);
    }
    app.stop().await;
}

#[corriere::test]
async fn key_of_a_reminder_finds_it_while_it_is_scheduled(app: TestApp) {
    let app = shop(app).await;
    let template = app.application().template().unwrap();
    let reminder = template.to("emails").delay(secs(60));
    let key = reminder
        .convert_and_send("Reminder")
        .await
        .unwrap()
        .to_string();

    let listener = app.application().service().listener("send_email").unwrap();
    let found = listener
        .messages(State::Scheduled)
        .search(&key)
        .list()
        .await;
    assert_eq!(found.unwrap().messages.len(), 1);
    app.advance(secs(60));
    app.idle().await;
    assert_eq!(
        outline(&timeline(&app, &key).await),
        ["0 send_email handled"]
    );
}

#[corriere::test]
async fn retried_dead_letter_continues_its_timeline(app: TestApp) {
    let app = shop(app).await;
    let id = send(&app, "orders", &json!({ "invalid": true })).await;
    let listener = app.application().service().listener("take_order").unwrap();
    listener.messages(State::Dead).retry().await.unwrap();

    let timeline = timeline(&app, &id).await;
    let marks = Vec::from_iter(timeline.attempts().map(|it| it.is_dead_letter));
    assert_eq!(marks, [false, true]);
}

#[tokio::test]
async fn records_equal_the_log_of_outcomes() {
    let (log, _guard) = LogCapture::capture_at(Level::DEBUG);
    let listener = take_order::DEF.set("redelivery.initial_delay", "1ms");
    let app = Application::without_config()
        .listeners([listener])
        .start()
        .await
        .unwrap();
    let orders = [
        json!({}),
        json!({ "invalid": true }),
        json!({ "failures": 2 }),
    ];
    let template = app.template().unwrap();
    template
        .to("orders")
        .convert_and_send_batch(&orders)
        .await
        .unwrap();
    wait_for_attempts(&history(&app, "take_order"), 5).await;

    let lines = log.lines_containing(&["attempt ended", "take_order"]);
    let mut attempts = all_attempts(&history(&app, "take_order").limit(2)).await;
    attempts.reverse();
    assert_eq!((lines.len(), attempts.len()), (5, 5));
    for (line, attempt) in lines.iter().zip(attempts) {
        for field in [
            format!("message_id={:?}", attempt.key.unwrap()),
            format!("attempt={} ", attempt.number),
            format!("duration_ms={} ", attempt.duration.as_millis()),
            format!("outcome={:?}", attempt.outcome),
        ] {
            assert!(line.contains(&field), "{line} lacks {field}");
        }
    }
    app.stop().await;
}

#[corriere::test]
async fn answer_says_what_an_expiry_or_a_restart_has_erased(app: TestApp) {
    let app = shop(app).await;
    let id = send(&app, "orders", &json!({})).await;
    let fresh = timeline(&app, &id).await;
    let handled_at = fresh.attempts().next().unwrap().ended_at;
    assert!(fresh.coverage.since <= handled_at && fresh.coverage.only_instance.is_some());
    assert_eq!(fresh.coverage.listeners, ["take_order", "send_email"]);

    app.advance(secs(3_601));
    let expired = timeline(&app, &id).await;
    assert!(expired.entries.is_empty());
    assert_eq!(expired.coverage.since.since(handled_at), secs(1));

    let id = send(&app, "orders", &json!({})).await;
    app.advance(secs(5));
    let app = app.crash().await;
    let restarted = timeline(&app, &id).await;
    assert!(restarted.entries.is_empty());
    assert_eq!(restarted.coverage.since.since(handled_at), secs(3_606));
}

#[corriere::test]
async fn full_ring_drops_its_oldest_records_and_says_so(app: TestApp) {
    const SENT: usize = 1_500;
    let app = shop(app).await;
    let first = send(&app, "emails", &json!("first")).await;
    app.advance(secs(1));
    let template = app.application().template().unwrap();
    let texts = vec!["x".repeat(15_000); SENT - 1];
    template
        .to("emails")
        .convert_and_send_batch(&texts)
        .await
        .unwrap();
    app.idle().await;

    let kept = all_attempts(&history(app.application(), "send_email")).await;
    assert!(
        kept.len() * 15_000 <= 16 << 20 && kept.len() > 1_000,
        "{}",
        kept.len()
    );
    let Timeline {
        entries, coverage, ..
    } = timeline(&app, &first).await;
    let [gap] = *coverage.gaps else {
        panic!("{coverage:?}")
    };
    assert!(entries.is_empty() && coverage.since > gap.from);
    assert_eq!(gap.records as usize + kept.len(), SENT);
}

#[corriere::test]
async fn large_payload_is_dropped_as_a_whole(app: TestApp) {
    let app = shop(app).await;
    let id = send(
        &app,
        "orders",
        &json!({ "id": 4711, "notes": "x".repeat(17_000) }),
    )
    .await;

    let orders = history(app.application(), "take_order");
    let by_text = orders.clone().search("4711").list().await.unwrap();
    assert_eq!(
        (by_text.attempts.len(), by_text.coverage.dropped_payloads),
        (0, 1)
    );
    let attempt = orders.search(&id).list().await.unwrap().attempts.remove(0);
    assert!(attempt.dropped_payload_bytes.unwrap() > 17_000);
    assert_eq!(attempt.message.body().size(), 0);
    assert!(outline(&timeline(&app, &id).await).contains(&"1 send_email handled".to_owned()));
}

#[corriere::test]
async fn sends_of_a_blocking_handler_are_linked_up_to_a_limit(app: TestApp) {
    #[jms_listener(queue = "newsletters", send_to = "emails", history = "1h")]
    #[expect(
        clippy::needless_pass_by_value,
        reason = "a handler takes its arguments by value"
    )]
    fn fan_out(count: u32, template: Bean<JmsTemplate>) -> Result<String, ListenerError> {
        for _ in 0..count {
            let sent = template.convert_and_send_to("emails", "News");
            tokio::runtime::Handle::current().block_on(sent)?;
        }
        Ok("Done".to_owned())
    }

    let app = app.listeners([fan_out::DEF, send_email::DEF]).start().await;
    let timeline = timeline(&app, &send(&app, "newsletters", &json!(40)).await).await;
    let attempts = Vec::from_iter(timeline.attempts());
    assert_eq!(
        (attempts.len(), attempts[0].omitted_outputs),
        (1 + 32 + 1, 8)
    );
}

#[corriere::test]
async fn messages_of_a_batch_share_their_outputs(app: TestApp) {
    #[jms_listener(queue = "events", batch(size = 2, linger = "1h"), history = "1h")]
    async fn digest(_events: Batch<u32>, template: Bean<JmsTemplate>) -> Result<(), ListenerError> {
        template.convert_and_send_to("emails", "Digest").await?;
        Ok(())
    }

    let app = app.listeners([digest::DEF, send_email::DEF]).start().await;
    let template = app.application().template().unwrap();
    let ids = template
        .to("events")
        .convert_and_send_batch(&[1, 2])
        .await
        .unwrap();
    app.idle().await;
    for id in ids {
        let timeline = timeline(&app, &id.to_string()).await;
        assert_eq!(
            outline(&timeline),
            ["0 digest handled", "1 send_email handled"]
        );
        assert_eq!(timeline.attempts().next().unwrap().batch_size, 2);
    }
}

#[corriere::test]
async fn long_chain_is_cut_off(app: TestApp) {
    let count_down = async |left: u32| left.checked_sub(1);
    let listener = ListenerDef::new("count_down", count_down).queue("chain");
    let app = app
        .listeners([recording(listener).set("send_to", "chain")])
        .start()
        .await;

    for (steps, entries, is_truncated) in [(199, 200, false), (300, 200, true)] {
        let timeline = timeline(&app, &send(&app, "chain", &json!(steps)).await).await;
        assert_eq!(
            (timeline.entries.len(), timeline.is_truncated),
            (entries, is_truncated)
        );
    }
}

#[corriere::test]
async fn container_turns_the_history_on_and_a_listener_turns_it_off(app: TestApp) {
    let listener = |id| ListenerDef::new(id, async |_: Value| {}).queue(id);
    let app = app
        .listeners([listener("kept"), listener("private")])
        .set("listener_containers.default.history", "24h")
        .set("listeners.private.history", "0s")
        .start()
        .await;
    send(&app, "kept", &json!(1)).await;

    assert_eq!(
        all_attempts(&history(app.application(), "kept"))
            .await
            .len(),
        1
    );
    let error = history(app.application(), "private")
        .list()
        .await
        .unwrap_err();
    assert!(
        matches!(&error, ServiceError::Refused(it) if it.contains("`history`")),
        "{error}"
    );
}
