//! Tests custom middleware, the timeout, the rate limit, the circuit breaker and the idempotent
//! consumer.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere::listener::Outcome;
use corriere::middleware::{KeyStore, Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_container::internal::SuspendInternals;
use corriere_core::DiscardReason;

use crate::listeners::support::{Log, json, queue, text_of, text_property, wait_until};

struct Tag(&'static str);

#[corriere::bean(type = "tag")]
fn configured_tag() -> Tag {
    Tag("configured")
}

#[async_trait]
impl Middleware for Tag {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        invocation.beans().get::<Log>().unwrap().add(self.0);
        next.run(invocation).await
    }
}

fn log(app: &RunningTestApp) -> Bean<Log> {
    app.bean_by_type()
}

#[jms_listener(queue = "in", middleware = ["named", "configured"])]
async fn layered(text: String, log: Bean<Log>) {
    log.add(text);
}

#[corriere::test]
async fn application_middleware_runs_before_the_listeners_own_middleware(app: TestApp) {
    let app = app.customize(|app| {
        app.named_middleware("named", Tag("named"))
            .middleware(Tag("b"))
            .middleware(Tag("a"))
    });
    let app = app
        .set("beans.configured.type", "tag")
        .listeners([layered::DEF])
        .bean(Log::default())
        .start()
        .await;
    app.send("in", "handler").await;
    assert_eq!(
        log(app.idle().await).all(),
        ["b", "a", "named", "configured", "handler"]
    );
}

#[test]
fn unknown_middleware_and_conflicting_options_fail_validation() {
    let builder = Application::without_config()
        .listeners([layered::DEF])
        .bean(Log::default());
    let builder = builder
        .set("listeners.layered.batch.size", 5)
        .set("listeners.layered.no_local", true);
    let builder = builder
        .set("listeners.layered.ack", "manual")
        .set("listeners.layered.idempotent.key", "k");
    let error = builder.check().unwrap_err().to_string();
    for expected in [
        "`named`",
        "`Batch<T>`",
        "a topic listener",
        "another `ack` mode",
    ] {
        assert!(error.contains(expected), "{expected} is missing in {error}");
    }
}

#[jms_listener(queue = "in", timeout = "20ms", redelivery(maximum_redeliveries = 0))]
async fn timed(text: String) {
    if text == "hang" {
        std::future::pending::<()>().await;
    }
}

#[corriere::test]
async fn timeout_cancels_the_handler_and_frees_its_worker(app: TestApp) {
    let app = app.listeners([timed::DEF]).start().await;
    app.send("in", "hang").await;
    app.send("in", "next").await;
    app.settled(timed::DEF).await.acked().times(1);
    let cause = text_property(
        app.dead_letters("in").await[0].properties(),
        "dlqDeliveryFailureCause",
    );
    assert!(cause.contains("`timeout` of 20ms"), "{cause}");
}

#[corriere::test]
async fn async_handler_that_blocks_past_its_timeout_causes_one_warning(app: TestApp) {
    let log = corriere_tests::log_capture::LogCapture::global(tracing::Level::INFO);
    let blocks = ListenerDef::new("blocks", async || {
        std::thread::sleep(std::time::Duration::from_millis(40));
    });
    let app = app
        .listeners([blocks.queue("in").set("timeout", "17ms")])
        .start()
        .await;
    app.send("in", "first").await;
    app.send("in", "second").await;
    app.idle().await;
    let warnings = log.lines_containing(&["`timeout` of 17ms could not cancel", "spawn_blocking"]);
    assert!(
        matches!(&warnings[..], [only] if only.contains("blocks")),
        "{warnings:?}"
    );
}

#[jms_listener(
    queue = "in",
    ack = "transacted",
    timeout = "500ms",
    redelivery(maximum_redeliveries = 0)
)]
#[allow(
    clippy::needless_pass_by_value,
    reason = "listener arguments are owned"
)]
fn timed_blocking(text: String, log: Bean<Log>, template: Bean<JmsTemplate>) {
    tokio::runtime::Handle::current().block_on(async {
        if text == "late" {
            log.add("started");
            log.pass_gate().await;
        }
        log.add(format!(
            "{:?}",
            template.convert_and_send_to("out", &text).await
        ));
    });
}

#[corriere::test]
async fn send_from_a_timed_out_blocking_handler_does_not_join_the_next_transaction(app: TestApp) {
    let app = app
        .listeners([timed_blocking::DEF])
        .bean(Log::default())
        .start()
        .await;

    // On a loaded machine, any call can time out, even before it starts. Each step is repeated in
    // that case.
    let mut late_messages = 0;
    while log(&app).all().is_empty() {
        app.send("in", "late").await;
        app.idle().await;
        late_messages += 1;
        assert!(late_messages < 100, "the handler never started");
    }

    log(&app).gate.add_permits(late_messages);
    wait_until("the late send returns", || {
        log(&app).all().iter().any(|line| line != "started")
    })
    .await;
    for _ in 0..100 {
        app.send("in", "next").await;
        app.idle().await;
        if app
            .broker()
            .counts(&queue("out"))
            .is_some_and(|stats| stats.enqueued > 0)
        {
            break;
        }
    }
    assert_eq!(app.take_one::<String>("out").await, "next");
}

#[jms_listener(
    topic = "events",
    auto_start = false,
    timeout = "500ms",
    redelivery(maximum_redeliveries = 0)
)]
#[allow(
    clippy::needless_pass_by_value,
    reason = "listener arguments are owned"
)]
fn timed_subscriber(text: String, log: Bean<Log>) {
    if text == "late" {
        // The limit lets the runtime shut down if the test fails.
        let wait = async { tokio::time::timeout(secs(300), log.pass_gate()).await };
        tokio::runtime::Handle::current().block_on(wait).unwrap();
    }
    log.add(text);
}

#[corriere::test]
async fn topic_listener_misses_no_messages_while_paused_or_after_a_handler_timeout(app: TestApp) {
    let app = app
        .listeners([timed_subscriber::DEF])
        .bean(Log::default())
        .start()
        .await;
    let container = app
        .application()
        .listener_registry()
        .get("timed_subscriber")
        .unwrap();
    container.restart().await.unwrap();
    container.pause().unwrap();
    wait_until("the paused listener subscribes", || {
        container.status().subscribed == 1
    })
    .await;
    app.send("topic://events", "late").await;
    app.send("topic://events", "next").await;
    container.resume().unwrap();
    assert_eq!(log(&app).wait_for(1).await, ["next"]);
    log(&app).gate.add_permits(1);
}

#[corriere::test]
async fn paused_topic_listener_subscribes_again_after_a_connection_loss(app: TestApp) {
    let app = app.listeners([timed_subscriber::DEF]);
    let app = app
        .customize(|app| app.error_handler(Log::default()))
        .start()
        .await;
    let container = app
        .application()
        .listener_registry()
        .get("timed_subscriber")
        .unwrap();
    container.restart().await.unwrap();
    container.pause().unwrap();
    wait_until("the paused listener subscribes", || {
        container.status().subscribed == 1
    })
    .await;
    app.drop_connections();

    // The error handler logs the connection loss after the worker has closed its consumer.
    log(&app).wait_for(1).await;
    wait_until("the paused listener subscribes again", || {
        container.status().subscribed == 1
    })
    .await;
    app.send("topic://events", "event").await;
    container.resume().unwrap();
    assert_eq!(log(&app).wait_for(2).await[1], "event");
}

#[jms_listener(queue = "in", rate_limit(messages = 30, per = "1m"))]
async fn throttled() {}

#[corriere::test]
async fn rate_limit_throttles_deliveries_but_does_not_delay_shutdown(app: TestApp) {
    let app = app.listeners([throttled::DEF]).start().await;
    for _ in 0..5 {
        app.send("in", "text").await;
    }
    for (seconds, handled) in [(0, 1), (1, 1), (1, 2), (60, 3)] {
        app.advance(secs(seconds));
        app.settled(throttled::DEF).await.acked().times(handled);
    }
    assert!(app.into_application().stop().await.is_clean());
}

#[corriere::test]
async fn workers_take_turns_at_a_rate_limit(app: TestApp) {
    const MESSAGES: usize = 100;
    type Handled = Mutex<Vec<usize>>;
    let record = async |number: usize, handled: Bean<Handled>| handled.lock().unwrap().push(number);
    let app = app
        .config(
            "[listeners.limited]
             concurrency = '4-4'
             prefetch = 1
             rate_limit = { messages = 1, per = '1s' }",
        )
        .listeners([ListenerDef::new("limited", record).queue("in")])
        .bean(Handled::default())
        .start()
        .await;

    for number in 0..MESSAGES {
        app.send("in", &number).await;
    }
    for _ in 0..MESSAGES {
        app.idle().await.advance(secs(1));
    }

    // A message stays with the worker that has prefetched it, until that worker gets a turn.
    let handled: Bean<Handled> = app.idle().await.bean_by_type();
    let handled = handled.lock().unwrap();
    assert_eq!(handled.len(), MESSAGES);
    for (position, number) in handled.iter().enumerate() {
        assert!(position <= number + 8, "{number} is late in {handled:?}");
    }
}

#[jms_listener(
    queue = "in",
    circuit_breaker(failures = 2, open_for = "10s"),
    redelivery(maximum_redeliveries = 2, initial_delay = "0s", delay = "0s")
)]
async fn guarded(text: String, is_down: Bean<AtomicBool>) -> Result<(), ListenerError> {
    let fails = text == "poison" || is_down.load(Ordering::Relaxed);
    if fails {
        Err(ListenerError::redeliver("unavailable"))
    } else {
        Ok(())
    }
}

#[corriere::test]
async fn open_circuit_breaker_pauses_the_listener_without_using_up_delivery_attempts(app: TestApp) {
    let app = app
        .listeners([guarded::DEF])
        .bean(AtomicBool::new(true))
        .start()
        .await;
    let container = app
        .application()
        .listener_registry()
        .get("guarded")
        .unwrap();
    for _ in 0..3 {
        app.send("in", "text").await;
    }

    for failures in 2..12 {
        app.settled(guarded::DEF).await.failed().times(failures);
        assert_eq!(
            container.status().problem().as_deref(),
            Some("the circuit breaker is open")
        );
        app.bean_by_type::<Bean<AtomicBool>>()
            .store(failures < 11, Ordering::Relaxed);
        app.advance(secs(100));
    }

    app.settled(guarded::DEF)
        .await
        .acked()
        .times(3)
        .dead_lettered()
        .times(0);
    assert_eq!(container.status().problem(), None);
}

#[corriere::test]
async fn poison_message_does_not_keep_the_circuit_open(app: TestApp) {
    let app = app
        .listeners([guarded::DEF])
        .bean(AtomicBool::new(false))
        .start()
        .await;
    app.send("in", "poison").await;
    app.send("in", "good").await;
    for _ in 0..3 {
        app.idle().await.advance(secs(10));
    }
    app.settled(guarded::DEF)
        .await
        .acked()
        .times(1)
        .dead_lettered()
        .times(1);
}

#[jms_listener(
    queue = "in",
    send_to = "out",
    concurrency = "4-4",
    idempotent(key = "order")
)]
async fn deduplicated(text: String) -> String {
    // Give the other workers time to receive the duplicates.
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    text
}

async fn send_keyed(app: &RunningTestApp, key: &str) {
    let mut message = json(key);
    message.set_property("order", key).unwrap();
    app.send_message("in", &message).await;
}

#[corriere::test]
async fn idempotent_listener_handles_concurrent_duplicates_only_once(app: TestApp) {
    let app = app.listeners([deduplicated::DEF]).start().await;
    for _ in 0..8 {
        send_keyed(&app, "a").await;
    }
    app.send("in", "no key").await;
    assert_eq!(app.take_one::<String>("out").await, "a");
    app.idle().await.assert_empty("in").assert_empty("out");
    assert_eq!(text_of(&app.dead_letters("in").await[0]), "no key");
}

#[corriere::test]
async fn messages_with_the_same_preserved_id_are_all_handled_and_answered_with_that_id(
    app: TestApp,
) {
    let app = app
        .listeners([deduplicated::DEF])
        .set("listeners.deduplicated.idempotent.key", "JMSMessageID");
    let app = app.start().await;
    let requests = [1, 2].map(|sequence| {
        let mut request = json("order");
        let headers = request.headers_mut();
        headers.message_id = format!("ID:shop:{sequence}").parse().ok();
        headers.preserved_id = Some("ID:AMQP_ULONG:1".into());
        request
    });
    let broker = app.broker();
    broker
        .queue("in")
        .unwrap()
        .import(requests.into())
        .await
        .unwrap();
    app.settled(deduplicated::DEF).await.acked().times(2);
    let mut replies = broker.browse(&queue("out"));
    for _ in 0..2 {
        let reply = replies.next().await.unwrap().unwrap();
        assert_eq!(
            reply.headers().correlation_id.as_deref(),
            Some("ID:AMQP_ULONG:1")
        );
    }
}

#[corriere::test]
async fn idempotent_listener_skips_and_counts_a_repeated_outbox_row_but_not_a_copied_key(
    app: TestApp,
) {
    let app = app
        .listeners([deduplicated::DEF])
        .set("listeners.deduplicated.idempotent.key", "JMSMessageID");
    let (app, skipped) = (app.start().await, DiscardReason::Duplicate.total());
    for text in ["a", "a", "b"] {
        let mut message = json(text);
        message.set_property("corriereMessageKey", "row 1").unwrap();
        app.send_message("in", &message).await;
        app.idle().await;
    }
    assert_eq!(
        [
            app.take_one::<String>("out").await,
            app.take_one::<String>("out").await
        ],
        ["a", "b"]
    );
    app.assert_empty("out");
    assert!(DiscardReason::Duplicate.total() > skipped);
}

#[corriere::test]
async fn idempotent_listener_handles_each_forward_but_only_one_return_of_a_dead_letter(
    app: TestApp,
) {
    let app = app
        .listeners([deduplicated::DEF])
        .set("listeners.deduplicated.idempotent.key", "JMSMessageID");
    let app = app.start().await;
    for (source, expected) in [("queue://other", 2), ("queue://in", 1)] {
        let mut letter = json("order");
        letter.set_property("corriereMessageKey", "row 1").unwrap();
        letter
            .set_property("dlqOriginalDestination", source)
            .unwrap();
        app.send_message("letters", &letter).await;
        let received = app.take_message("letters").await;
        for _ in 0..2 {
            app.send_message("in", &received).await;
            app.idle().await;
        }
        for _ in 0..expected {
            assert_eq!(app.take_one::<String>("out").await, "order");
        }
        app.assert_empty("out");
    }
}

#[corriere::test]
async fn idempotent_listener_handles_the_letter_of_each_listener_that_a_message_failed_in(
    app: TestApp,
) {
    let app = app
        .listeners([deduplicated::DEF])
        .set("listeners.deduplicated.idempotent.key", "JMSMessageID");
    let app = app.start().await;
    for listener in ["billing", "shipping"] {
        let mut letter = json("order");
        letter.set_property("corriereMessageKey", "row 1").unwrap();
        letter
            .set_property("dlqOriginalDestination", "topic://orders")
            .unwrap();
        letter.set_property("dlqListener", listener).unwrap();
        app.send_message("in", &letter).await;
        assert_eq!(app.take_one::<String>("out").await, "order");
    }
}

#[async_trait]
impl KeyStore for Log {
    async fn contains(&self, _: &str, key: &str) -> Result<bool, ListenerError> {
        Ok(self.all().iter().any(|stored| stored == key))
    }

    async fn insert(&self, _: &str, key: &str) -> Result<(), ListenerError> {
        self.add(key);
        Ok(())
    }
}

#[tokio::test]
async fn idempotency_key_is_stored_only_after_the_reply_is_sent() {
    for mode in ["auto", "transacted"] {
        let app = TestApp::new()
            .listeners([deduplicated::DEF])
            .set("listeners.deduplicated.ack", mode);
        let app = app.set("listeners.deduplicated.idempotent.store", "keys");
        let app = app
            .customize(|app| app.key_store("keys", Log::default()))
            .start()
            .await;
        app.fail_next_send("out");
        send_keyed(&app, "a").await;
        let stats = app.settled(deduplicated::DEF).await;
        assert!(
            stats.failures()[0].contains("injected failure of a send to queue://out"),
            "{stats}"
        );
        app.advance(secs(1));
        assert_eq!(app.take_one::<String>("out").await, "a");
        assert_eq!(log(app.idle().await).all(), ["a"]);
    }
}

#[jms_listener(queue = "in", ack = "transacted", idempotent, redelivery(maximum_redeliveries = -1, initial_delay = "0s"))]
async fn rolls_back_once(delivery: Delivery, log: Bean<Log>) {
    log.add("called");
    if delivery.delivery_count() == 1 {
        delivery.session().rollback().await.unwrap();
    }
}

#[corriere::test]
async fn redelivery_after_a_handler_rollback_is_not_treated_as_a_duplicate(app: TestApp) {
    let app = app
        .listeners([rolls_back_once::DEF])
        .bean(Log::default())
        .start()
        .await;
    app.send("in", "text").await;
    assert_eq!(log(app.idle().await).all().len(), 2);
}

struct RunTwice;

#[async_trait]
impl Middleware for RunTwice {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        drop(next.run(invocation).await);
        next.run(invocation).await
    }
}

#[corriere::test]
async fn middleware_can_call_an_idempotent_listener_twice_without_duplicating_the_reply(
    app: TestApp,
) {
    let app = app
        .listeners([deduplicated::DEF])
        .customize(|app| app.middleware(RunTwice))
        .start()
        .await;
    send_keyed(&app, "a").await;
    send_keyed(&app, "a").await;
    assert_eq!(app.take_one::<String>("out").await, "a");
    app.idle().await.assert_empty("in").assert_empty("out");
}
