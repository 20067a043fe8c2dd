//! Tests application recovery after a simulated crash, power failure or restart.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::core::{Destination, SendOptions};
use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_container::internal::SuspendInternals;
use corriere_tests::client_helpers::wait_until;
use tokio::sync::{Notify, Semaphore};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A bean that records the handler's deliveries across application restarts. Its semaphore blocks
/// each handler call until the test adds a permit.
#[derive(Clone, Debug)]
struct DeliveryProbe {
    seen: Arc<Mutex<Vec<(String, u32)>>>,
    started: Arc<Notify>,
    permits: Arc<Semaphore>,
}

impl DeliveryProbe {
    fn closed() -> Self {
        let (seen, started) = (Arc::default(), Arc::default());
        Self {
            seen,
            started,
            permits: Arc::new(Semaphore::new(0)),
        }
    }

    fn open() -> Self {
        let watch = Self::closed();
        watch.permits.add_permits(Semaphore::MAX_PERMITS / 2);
        watch
    }

    async fn record_and_wait(&self, text: &str, delivery: &Delivery) {
        self.seen
            .lock()
            .unwrap()
            .push((text.to_owned(), delivery.delivery_count()));
        self.started.notify_one();
        self.permits.acquire().await.unwrap().forget();
    }

    async fn wait_for_start(&self) {
        tokio::time::timeout(TEST_TIMEOUT, self.started.notified())
            .await
            .expect("handler did not start");
    }

    fn seen(&self) -> Vec<(String, u32)> {
        self.seen.lock().unwrap().clone()
    }
}

fn pairs(expected: &[(&str, u32)]) -> Vec<(String, u32)> {
    expected
        .iter()
        .map(|(text, count)| ((*text).to_owned(), *count))
        .collect()
}

#[jms_listener(queue = "work")]
async fn on_work(text: String, delivery: Delivery, watch: Bean<DeliveryProbe>) {
    watch.record_and_wait(&text, &delivery).await;
}

#[jms_listener(queue = "work", ack = "client")]
async fn on_work_acknowledging(text: String, delivery: Delivery, watch: Bean<DeliveryProbe>) {
    delivery.acknowledge_durably().await.unwrap();
    watch.record_and_wait(&text, &delivery).await;
}

#[jms_listener(
    queue = "work",
    ack = "transacted",
    send_to = "results",
    concurrency = "1-4"
)]
async fn on_work_transacted(
    text: String,
    delivery: Delivery,
    session: Session,
    watch: Bean<DeliveryProbe>,
) -> Result<String, ListenerError> {
    let copies = Destination::queue("copies").unwrap();
    session
        .send(
            &copies,
            &Message::from_text(text.clone()),
            &SendOptions::default(),
        )
        .await?;
    watch.record_and_wait(&text, &delivery).await;
    Ok(text)
}

#[jms_listener(queue = "work")]
async fn on_work_failing(text: String) -> Result<(), ListenerError> {
    Err(std::io::Error::other(format!("no {text}"))).or_retry_after(secs(3_600))
}

#[jms_listener(queue = "work")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn on_work_blocking(text: String, delivery: Delivery, watch: Bean<DeliveryProbe>) {
    watch
        .seen
        .lock()
        .unwrap()
        .push((text, delivery.delivery_count()));
    watch.started.notify_one();
    // A blocked thread cannot be aborted.
    std::thread::sleep(Duration::from_mins(10));
}

/// Pauses a listener, and waits until the broker can no longer dispatch to it.
async fn pause(app: &RunningTestApp, id: &str) {
    let container = app.application().listener_registry().get(id).unwrap();
    container.pause().unwrap();
    wait_until("the consumer is closed", || {
        container.status().subscribed == 0
    })
    .await;
}

#[corriere::test]
async fn queued_message_is_delivered_after_crash(app: TestApp) {
    let watch = DeliveryProbe::open();
    let app = app
        .bean(watch.clone())
        .listeners([on_work::DEF])
        .start()
        .await;
    pause(&app, "on_work").await;
    app.send("work", "one").await;
    assert_eq!(watch.seen(), []);
    let app = app.crash().await;
    app.settled(on_work::DEF)
        .await
        .acked()
        .times(1)
        .failed()
        .times(0);
    // The message never reached a handler, so this is its first delivery.
    assert_eq!(watch.seen(), pairs(&[("one", 1)]));
}

#[corriere::test]
async fn crash_while_a_handler_is_running_increments_the_delivery_count(app: TestApp) {
    let watch = DeliveryProbe::closed();
    let mut app = app
        .bean(watch.clone())
        .listeners([on_work::DEF])
        .start()
        .await;
    app.send("work", "one").await;
    watch.wait_for_start().await;
    for _ in 0..3 {
        app = app.crash().await;
        watch.wait_for_start().await;
    }
    watch.permits.add_permits(1);
    app.settled(on_work::DEF).await.acked().times(1);
    // The first crash only flags the message as redelivered.
    assert_eq!(
        watch.seen(),
        pairs(&[("one", 1), ("one", 2), ("one", 2), ("one", 3)])
    );
    app.assert_empty("work");
}

#[corriere::test]
async fn message_is_dead_lettered_after_repeated_crashes_while_it_is_being_handled(app: TestApp) {
    let watch = DeliveryProbe::closed();
    let app = app
        .set("broker.redelivery.maximum_redeliveries", 1)
        .bean(watch.clone());
    let mut app = app.listeners([on_work::DEF]).start().await;
    app.send("work", "deadly").await;
    for _ in 0..3 {
        watch.wait_for_start().await;
        app = app.crash().await;
    }
    app.settled(on_work::DEF).await.acked().times(0);
    assert_eq!(app.dead_letters("work").await.len(), 1);
    assert_eq!(
        watch.seen(),
        pairs(&[("deadly", 1), ("deadly", 2), ("deadly", 2)])
    );
}

#[corriere::test]
async fn crash_does_not_increment_the_delivery_count_of_prefetched_messages(app: TestApp) {
    let watch = DeliveryProbe::closed();
    let app = app
        .bean(watch.clone())
        .listeners([on_work::DEF])
        .start()
        .await;
    for text in ["one", "two", "three"] {
        app.send("work", text).await;
    }

    let mut app = app;
    for _ in 0..3 {
        watch.wait_for_start().await;
        app = app.crash().await;
    }

    watch.permits.add_permits(3);
    app.settled(on_work::DEF).await.acked().times(3);
    // The prefetched message is flagged as redelivered, but no crash counts against it.
    assert_eq!(
        watch.seen()[3..],
        pairs(&[("one", 3), ("two", 2), ("three", 1)])
    );
}

#[corriere::test]
async fn explicitly_acknowledged_message_is_not_redelivered_after_a_crash(app: TestApp) {
    let watch = DeliveryProbe::closed();
    let app = app
        .bean(watch.clone())
        .listeners([on_work_acknowledging::DEF])
        .start()
        .await;
    app.send("work", "one").await;
    watch.wait_for_start().await;
    let app = app.crash().await;
    app.settled(on_work_acknowledging::DEF)
        .await
        .acked()
        .times(0)
        .failed()
        .times(0);
    app.assert_empty("work");
    assert_eq!(watch.seen(), pairs(&[("one", 1)]));
}

#[corriere::test]
async fn automatically_acknowledged_message_is_not_redelivered_after_a_crash(app: TestApp) {
    let watch = DeliveryProbe::open();
    let mut app = app
        .bean(watch.clone())
        .listeners([on_work::DEF])
        .start()
        .await;
    for number in 0..20 {
        app.send("work", &number.to_string()).await;
        app.settled(on_work::DEF).await.acked().times(1);
        app = app.crash().await;
    }
    app.settled(on_work::DEF).await.acked().times(0);
    assert_eq!(
        watch.seen(),
        (0..20)
            .map(|number: u32| (number.to_string(), 1))
            .collect::<Vec<_>>()
    );
}

#[corriere::test]
async fn dead_letter_and_its_cause_survive_crash(app: TestApp) {
    let app = app.set("broker.redelivery.maximum_redeliveries", 0);
    let app = app.listeners([on_work_failing::DEF]).start().await;
    app.send("work", "luck").await;
    app.settled(on_work_failing::DEF)
        .await
        .dead_lettered()
        .times(1);
    let app = app.crash().await;
    let letters = app.restart().await.dead_letters("work").await;
    assert_eq!(letters.len(), 1);

    let property = |name: &str| {
        letters[0]
            .property::<String>(name)
            .unwrap()
            .unwrap_or_default()
    };
    assert!(
        property("dlqDeliveryFailureCause").contains("no luck"),
        "{letters:?}"
    );
    assert_eq!(property("dlqOriginalDestination"), "queue://work");
    assert_eq!(property("dlqListener"), "on_work_failing");
}

#[corriere::test]
async fn redelivery_delay_survives_crash(app: TestApp) {
    let app = app.listeners([on_work_failing::DEF]).start().await;
    app.send("work", "one").await;
    app.settled(on_work_failing::DEF)
        .await
        .failed()
        .times(1)
        .delayed()
        .times(1);
    let app = app.crash().await;
    app.settled(on_work_failing::DEF)
        .await
        .failed()
        .times(0)
        .delayed()
        .times(1);
    app.advance(Duration::from_secs(3_599));
    let app = app.restart().await;
    app.settled(on_work_failing::DEF)
        .await
        .failed()
        .times(0)
        .delayed()
        .times(1);
    app.advance(Duration::from_secs(1));
    app.settled(on_work_failing::DEF)
        .await
        .failed()
        .times(1)
        .delayed()
        .times(1);
}

#[corriere::test]
async fn crash_discards_uncommitted_sends(app: TestApp) {
    let watch = DeliveryProbe::closed();
    let app = app
        .bean(watch.clone())
        .listeners([on_work_transacted::DEF])
        .start()
        .await;
    app.send("work", "one").await;
    watch.wait_for_start().await;
    let app = app.crash().await;
    watch.wait_for_start().await;
    app.assert_empty("copies").assert_empty("results");
    watch.permits.add_permits(1);
    app.settled(on_work_transacted::DEF).await.acked().times(1);
    let app = app.crash().await;
    assert_eq!(app.take_one::<String>("results").await, "one");
    assert_eq!(
        app.take_message("copies").await.as_text().unwrap(),
        Some("one")
    );

    app.assert_empty("copies")
        .assert_empty("results")
        .assert_empty("work");
    assert_eq!(watch.seen(), pairs(&[("one", 1), ("one", 2)]));
}

#[corriere::test]
async fn transactions_are_atomic_across_power_cuts(app: TestApp) {
    const MESSAGES_PER_ROUND: usize = 6;
    let mut app = app
        .bean(DeliveryProbe::open())
        .listeners([on_work_transacted::DEF])
        .start()
        .await;
    let mut sent = Vec::new();
    for seed in 0..12 {
        for number in 0..MESSAGES_PER_ROUND {
            let text = format!("{seed}/{number}");
            app.send("work", &text).await;
            sent.push(text);
        }
        // At this point some messages are done, some in progress and some still queued.
        app = app.power_cut(seed).await;
    }

    app.settled(on_work_transacted::DEF).await;
    let (mut results, mut copies) = (Vec::new(), Vec::new());
    for _ in 0..sent.len() {
        results.push(app.take_one::<String>("results").await);
        copies.push(
            app.take_message("copies")
                .await
                .as_text()
                .unwrap()
                .unwrap()
                .to_owned(),
        );
    }

    app.assert_empty("copies")
        .assert_empty("results")
        .assert_empty("work");
    for mut found in [results, copies] {
        found.sort();
        sent.sort();
        assert_eq!(found, sent);
    }
}

#[corriere::test]
async fn successfully_sent_messages_survive_power_cuts_and_keep_their_order(app: TestApp) {
    let mut app = app.start().await;
    let mut sent = Vec::new();
    for seed in 0..25 {
        for number in 0..4 {
            let text = format!("{seed}/{number}");
            app.send("kept", &text).await;
            sent.push(text);
        }
        app = app.power_cut(seed).await;
    }
    for text in &sent {
        assert_eq!(app.take_one::<String>("kept").await, *text);
    }
    app.assert_empty("kept");
}

#[corriere::test]
async fn simulated_crash_preserves_the_manual_clock_and_beans_registered_by_the_test(app: TestApp) {
    let watch = DeliveryProbe::open();
    let app = app
        .named_bean("watch", watch.clone())
        .listeners([on_work::DEF])
        .start()
        .await;
    app.advance(Duration::from_secs(5));
    let before = app.clock().now();
    let app = app.crash().await;
    assert_eq!(app.clock().now(), before);
    assert!(Arc::ptr_eq(
        &app.bean::<DeliveryProbe>("watch").seen,
        &watch.seen
    ));
}

#[corriere::test]
async fn template_created_before_a_crash_cannot_send_to_the_restarted_broker(app: TestApp) {
    let app = app.start().await;
    let (template, broker) = (app.template().clone(), app.broker().clone());
    let app = app.crash().await;
    let result =
        tokio::time::timeout(TEST_TIMEOUT, template.convert_and_send_to("kept", "late")).await;
    result
        .expect("send on the crashed instance should not hang")
        .unwrap_err();
    assert_ne!(broker.name(), app.broker().name());
    app.assert_empty("kept");
}

#[corriere::test]
async fn simulated_crash_completes_even_if_a_blocking_handler_is_stuck(app: TestApp) {
    let watch = DeliveryProbe::open();
    let app = app
        .bean(watch.clone())
        .listeners([on_work_blocking::DEF])
        .start()
        .await;
    app.send("work", "one").await;
    watch.wait_for_start().await;
    let app = app.crash().await;
    watch.wait_for_start().await;
    assert_eq!(watch.seen(), pairs(&[("one", 1), ("one", 2)]));
    drop(app);
}

#[corriere::test]
async fn restart_waits_for_running_handler(app: TestApp) {
    let watch = DeliveryProbe::closed();
    let app = app
        .bean(watch.clone())
        .listeners([on_work::DEF])
        .start()
        .await;
    app.send("work", "one").await;
    watch.wait_for_start().await;
    watch.permits.add_permits(1);
    let app = app.restart().await;
    app.settled(on_work::DEF).await.acked().times(0);
    assert_eq!(watch.seen(), pairs(&[("one", 1)]));
}

#[corriere::test]
async fn non_persistent_messages_are_lost_on_restart(app: TestApp) {
    let text = "[templates.fleeting]\ndelivery_mode = \"non_persistent\"";
    let app = app.config(text).start().await;
    let non_persistent: JmsTemplate = app.bean("fleeting");
    non_persistent
        .convert_and_send_to("work", "fleeting")
        .await
        .unwrap();
    app.send("work", "kept").await;
    let app = app.restart().await;
    assert_eq!(app.take_one::<String>("work").await, "kept");
    app.assert_empty("work");
}

/// Forwards each number. Signals the probe at each multiple of 50, and never returns for 170.
#[jms_listener(queue = "work", send_to = "results")]
async fn forwards_numbers(number: u32, delivery: Delivery, watch: Bean<DeliveryProbe>) -> u32 {
    if number.is_multiple_of(50) && !delivery.headers().redelivered() {
        watch.started.notify_one();
    }
    if number == 170 {
        watch.record_and_wait("deadly", &delivery).await;
    }
    number
}

#[corriere::test]
async fn transacted_pipeline_is_exactly_once_and_in_order_across_crashes(app: TestApp) {
    let results = Box::pin(crash_while_forwarding(app, "transacted")).await;
    assert_eq!(
        results,
        (1..=200)
            .filter(|number| *number != 170)
            .collect::<Vec<_>>()
    );
}

#[corriere::test]
async fn forwarding_pipeline_loses_nothing_across_crashes(app: TestApp) {
    let mut seen = std::collections::HashSet::new();
    let mut results = Box::pin(crash_while_forwarding(app, "auto")).await;
    results.retain(|number| seen.insert(*number));
    assert_eq!(
        results,
        (1..=200)
            .filter(|number| *number != 170)
            .collect::<Vec<_>>()
    );
}

/// Forwards the numbers 1 to 200, and crashes whenever the handler signals. Every delivery of 170
/// ends in a crash, so it must be dead-lettered. Returns the forwarded numbers.
async fn crash_while_forwarding(app: TestApp, ack: &str) -> Vec<u32> {
    let watch = DeliveryProbe::closed();
    let app = app
        .set("listeners.forwards_numbers.ack", ack)
        .bean(watch.clone());
    let mut app = app.listeners([forwards_numbers::DEF]).start().await;
    pause(&app, "forwards_numbers").await;
    app.template()
        .to("work")
        .convert_and_send_batch(&(1..=200).collect::<Vec<u32>>())
        .await
        .unwrap();
    app.application()
        .listener_registry()
        .get("forwards_numbers")
        .unwrap()
        .resume()
        .unwrap();
    let work = Destination::queue("work").unwrap();
    loop {
        let is_done = || {
            app.broker()
                .counts(&work)
                .is_none_or(|counts| counts.pending == 0)
        };
        tokio::select! {
            () = watch.wait_for_start() => {}
            () = wait_until("the queue is empty", is_done) => break,
        }
        app = app.crash().await;
    }

    app.idle().await;
    assert_eq!(app.dead_letters("work").await.len(), 1);
    let count = app
        .broker()
        .counts(&Destination::queue("results").unwrap())
        .unwrap()
        .pending;
    let mut results = Vec::new();
    for _ in 0..count {
        results.push(
            app.take_message("results")
                .await
                .as_text()
                .unwrap()
                .unwrap()
                .parse()
                .unwrap(),
        );
    }
    results
}
