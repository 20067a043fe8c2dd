//! Tests whom a postponement and a rate-limited handler hold back, and for how long.

use std::time::Duration;

use corriere::listener_container::{HoldReason, ListenerContainer};
use corriere::prelude::*;
use corriere_container::internal::SuspendInternals;
use corriere_container::listener_container::ContainerSettings;

use crate::listeners::support::{Fixture, Log, json, wait_until};

/// Postpones `later`, and is rate limited for N seconds by `limit N`. A message that ends with
/// `slowly` first passes the gate.
#[jms_listener(queue = "in")]
async fn calls_service(text: String, log: Bean<Log>) -> anyhow::Result<()> {
    log.add(&text);
    if text.ends_with("slowly") {
        log.pass_gate().await;
    }
    match Vec::from_iter(text.split(' '))[..] {
        ["later"] => Err(ListenerError::postpone(secs(10), "not ready").into()),
        ["limit", seconds, ..] => {
            Err(ListenerError::rate_limited(secs(seconds.parse()?), "429").into())
        }
        _ => Ok(()),
    }
}

fn count(fixture: &Fixture, text: &str) -> usize {
    fixture.log.all().iter().filter(|it| *it == text).count()
}

/// Returns how much longer the listener is rate limited, or zero.
fn time_held(fixture: &Fixture, container: &ListenerContainer) -> Duration {
    match container.status().hold {
        Some(hold) if hold.reason == HoldReason::RateLimited => {
            hold.until.unwrap_or_default().since(fixture.clock.now())
        }
        _ => Duration::ZERO,
    }
}

fn with_workers(range: &str) -> impl FnOnce(&mut ContainerSettings) {
    move |settings| {
        settings.concurrency = range.parse().unwrap();
        settings.prefetch = Some(1);
    }
}

fn without_order(settings: &mut ContainerSettings) {
    settings.options.redelivery.non_blocking = Some(true);
}

#[tokio::test]
async fn postponing_tenants_delay_neither_a_healthy_one_nor_each_other() {
    let fixture = Fixture::new().await;
    for tenant in 0..100 {
        let mut message = json("later");
        message
            .set_property("JMSXGroupID", format!("tenant-{tenant}"))
            .unwrap();
        fixture.send_message("in", &message).await;
    }

    let container = fixture
        .start_with(calls_service::DEF, with_workers("16-16"))
        .await;
    for round in 1..=3 {
        fixture.send("in", "healthy").await;
        fixture.reports.wait_for(101 * round).await;
        assert_eq!(
            (count(&fixture, "later"), count(&fixture, "healthy")),
            (100 * round, round)
        );
        assert_eq!(container.status().hold, None);
        fixture.clock.advance(secs(10));
    }
}

#[tokio::test]
async fn rate_limited_handler_holds_back_every_worker_and_uses_no_attempt() {
    let fixture = Fixture::new().await;
    let configure = |settings: &mut ContainerSettings| {
        with_workers("4-4")(settings);
        settings.options.redelivery.maximum_redeliveries = Some(Some(0));
    };
    let container = fixture.start_with(calls_service::DEF, configure).await;
    fixture.send("in", "limit 30").await;
    fixture.reports.wait_for(1).await;
    for _ in 0..8 {
        fixture.send("in", "healthy").await;
    }
    wait_until("the workers have closed their consumers", || {
        container.status().subscribed == 0
    })
    .await;
    fixture.clock.advance(secs(29));
    assert_eq!(time_held(&fixture, &container), secs(1));
    assert_eq!(
        (container.status().problem(), fixture.counts("in").in_flight),
        (None, 0)
    );
    assert_eq!(fixture.log.all(), ["limit 30"]);

    fixture.clock.advance(secs(1));
    wait_until("the listener continues", || count(&fixture, "healthy") > 0).await;
    assert_eq!(fixture.counts("DLQ.in").pending, 0);
}

#[tokio::test]
async fn holds_do_not_add_up_and_last_at_most_five_minutes() {
    for (delays, expected) in [([20, 30, 10], 30), ([10, 86_400, 10], 300)] {
        let fixture = Fixture::new().await;
        let container = fixture
            .start_with(calls_service::DEF, with_workers("3-3"))
            .await;
        for seconds in delays {
            fixture.send("in", &format!("limit {seconds} slowly")).await;
        }
        fixture.log.wait_for(3).await;
        fixture.log.gate.add_permits(3);
        fixture.reports.wait_for(3).await;
        assert_eq!(time_held(&fixture, &container), secs(expected));
        assert_eq!(
            container.status().problem(),
            None,
            "three calls have caused one hold"
        );
    }
}

#[tokio::test]
async fn resume_and_restart_end_a_hold_but_not_the_postponement() {
    for is_restart in [false, true] {
        let fixture = Fixture::new().await;
        fixture.send("in", "limit 60").await;
        fixture.send("in", "healthy").await;
        let container = fixture.start_with(calls_service::DEF, without_order).await;
        fixture.reports.wait_for(1).await;
        if is_restart {
            assert!(container.stop().await.is_clean());
            container.restart().await.unwrap();
        } else {
            container.resume().unwrap();
        }
        assert_eq!(fixture.log.wait_for(2).await, ["limit 60", "healthy"]);
        assert_eq!(container.status().hold, None);
    }
}

#[tokio::test]
async fn only_an_ordered_listener_begins_with_the_rate_limited_message_after_the_hold() {
    for (non_blocking, expected) in [(None, "limit 60"), (Some(true), "healthy")] {
        let fixture = Fixture::new().await;
        fixture.send("in", "limit 60").await;
        fixture.send("in", "healthy").await;
        let configure =
            |it: &mut ContainerSettings| it.options.redelivery.non_blocking = non_blocking;
        let container = fixture.start_with(calls_service::DEF, configure).await;
        fixture.reports.wait_for(1).await;
        wait_until("the consumer is closed", || {
            container.status().subscribed == 0
        })
        .await;

        fixture.clock.advance(secs(60));
        assert_eq!(fixture.log.wait_for(2).await[1], expected);
    }
}

#[tokio::test]
async fn postponed_and_untried_messages_take_turns_under_a_slow_rate_limit() {
    for (prefetch, postponed) in [(1, 1), (2, 1), (3, 2), (10, 2)] {
        let app = TestApp::new().config(&format!(
            "[listeners.calls_service]
            prefetch = {prefetch}
            rate_limit = {{ messages = 1, per = '1m' }}"
        ));
        let app = app
            .listeners([calls_service::DEF])
            .bean(Log::default())
            .start()
            .await;
        let container = app
            .application()
            .listener_registry()
            .get("calls_service")
            .unwrap();
        let log: Bean<Log> = app.bean_by_type();
        for text in std::iter::repeat_n("later", postponed).chain(["healthy"; 20]) {
            app.send("in", text).await;
        }

        for calls in 1..=12 {
            log.wait_for(calls).await;
            wait_until("the consumer is closed", || {
                container.status().subscribed == 0
            })
            .await;
            app.advance(secs(60));
        }
        let postponements = log.all().iter().filter(|it| *it == "later").count();
        assert!(
            (5..=8).contains(&postponements),
            "prefetch {prefetch}: {:?}",
            log.all()
        );
    }
}

#[tokio::test]
async fn repeated_holds_degrade_the_health_until_a_call_succeeds() {
    let fixture = Fixture::new().await;
    let container = fixture.start_with(calls_service::DEF, without_order).await;
    fixture.send("in", "limit 5").await;
    for holds in 1..=3 {
        fixture.reports.wait_for(holds).await;
        assert_eq!(container.status().problem().is_some(), holds == 3);
        if holds < 3 {
            fixture.clock.advance(secs(5));
        }
    }
    assert!(
        container
            .status()
            .problem()
            .unwrap()
            .contains("3 times without a success; see the log for the error of message `ID:")
    );

    // A message that is always rate limited must let the other one go first.
    fixture.send("in", "healthy").await;
    fixture.clock.advance(secs(5));
    assert_eq!(fixture.log.wait_for(4).await[3], "healthy");
    fixture.reports.wait_for(5).await;
    assert_eq!(container.status().problem(), None);
}

#[jms_listener(queue = "in", batch(size = 2, linger = "1h"))]
async fn calls_service_in_bulk(batch: Batch<String>, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(batch.join(" "));
    Err(ListenerError::rate_limited(secs(30), "429"))
}

#[tokio::test]
async fn batch_that_was_lingering_does_not_start_during_a_hold() {
    let fixture = Fixture::new().await;
    let configure = |settings: &mut ContainerSettings| {
        settings.concurrency = "2-2".parse().unwrap();
        settings.options.batch.size = 2;
        settings.options.batch.linger = secs(3_600);
    };
    let container = fixture
        .start_with(calls_service_in_bulk::DEF, configure)
        .await;
    // The workers get the messages in turn, so only the first has a full batch.
    for text in ["a", "b", "c"] {
        fixture.send("in", text).await;
    }
    fixture.reports.wait_for(2).await;
    assert!(container.stop().await.is_clean());
    assert_eq!(fixture.log.all(), ["a c"]);
    assert_eq!(fixture.counts("in").pending, 3);
}

#[corriere::test]
async fn error_handler_can_turn_an_error_into_a_hold(app: TestApp) {
    let classify = |_: &ListenerError, _: &Invocation| Disposition::RateLimited { delay: secs(30) };
    let app = app
        .listeners([calls_service::DEF])
        .bean(Log::default())
        .customize(move |builder| builder.error_handler(classify))
        .start()
        .await;
    app.send("in", "limit many").await;
    app.idle().await;
    let hold = app
        .application()
        .listener_registry()
        .get("calls_service")
        .unwrap()
        .status()
        .hold
        .unwrap();
    assert_eq!(hold.reason, HoldReason::RateLimited);
}
