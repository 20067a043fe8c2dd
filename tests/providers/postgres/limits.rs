//! Tests listeners whose `rate_limit` is so slow that their workers return their messages.

use std::sync::Mutex;
use std::time::Duration;

use corriere::prelude::*;
use corriere_core::Clock;
use corriere_tests::client_helpers::wait_until;
use corriere_tests::databases::Database;

const DELAY: Duration = Duration::from_millis(50);

/// The text of each call's message, and whether it was flagged as redelivered.
type Calls = Mutex<Vec<(String, bool)>>;

async fn work(text: String, delivery: Delivery, calls: Bean<Calls>) -> Result<(), ListenerError> {
    let is_redelivered = delivery.headers().redelivered();
    calls.lock().unwrap().push((text.clone(), is_redelivered));
    if text == "polls" {
        Err(ListenerError::postpone(DELAY, "not ready"))
    } else {
        Err(ListenerError::retry_after(DELAY, "unavailable"))
    }
}

/// Only the failed message waits for the database to record its attempt.
#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn postponed_message_does_not_take_the_turns_of_a_failed_one() {
    let clock = Clock::manual(Clock::system().now());
    let url = Database::shared_postgres().create_unique();
    let listener = ListenerDef::new("work", work)
        .queue("jobs")
        .set("concurrency", "4-4")
        .set("redelivery.maximum_redeliveries", "100")
        .set("rate_limit.messages", "1")
        .set("rate_limit.per", "10s");
    let app = Application::without_config()
        .listeners([listener])
        .bean(Calls::default())
        .clock(clock.clone())
        .set("connection_factories.default.url", url.as_str())
        .start()
        .await
        .unwrap();
    let calls: Bean<Calls> = app.bean_by_type().unwrap();
    let calls = || calls.lock().unwrap().clone();

    let template = app.template().unwrap();
    for text in ["polls", "fails"] {
        template.convert_and_send_to("jobs", text).await.unwrap();
    }
    for count in 1..=12 {
        wait_until("the next call has begun", || calls().len() >= count).await;
        // The delays pass on the database's clock.
        tokio::time::sleep(5 * DELAY).await;
        clock.advance(secs(10));
    }

    let failures = calls().iter().filter(|(text, _)| text == "fails").count();
    assert!(failures >= 3, "{:?}", calls());
    // A message that a worker takes only to return it gets the flag.
    assert!(!calls().contains(&("polls".into(), true)), "{:?}", calls());
    app.stop().await;
}
