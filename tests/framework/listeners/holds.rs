//! Tests that a listener's status names what holds it back.

use std::time::Duration;

use corriere::core::Timestamp;
use corriere::listener::Outcome;
use corriere::listener_container::{Hold, HoldReason, ListenerContainer};
use corriere::middleware::{Middleware, Next, Pause, async_trait};
use corriere::prelude::*;
use corriere_container::internal::SuspendInternals;
use corriere_tests::log_capture::LogCapture;

use crate::listeners::support::{Log, wait_until, with_timeout};

#[jms_listener(queue = "in")]
async fn held(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    if text == "slow" {
        log.pass_gate().await;
    }
    if text == "bad" {
        Err(ListenerError::redeliver("the disk is full"))
    } else {
        Ok(())
    }
}

async fn wait_for_hold(container: &ListenerContainer, reason: HoldReason) -> Hold {
    let found = async {
        loop {
            match container.status().hold {
                Some(hold) if hold.reason == reason => return hold,
                _ => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
    };
    with_timeout(&format!("the hold `{reason}`"), found).await
}

#[tokio::test]
async fn status_names_each_hold_with_its_end() {
    for (config, text, reason, seconds, is_fault) in [
        (
            "redelivery.initial_delay = '7s'",
            "bad",
            HoldReason::BlockingRetry,
            Some(7),
            false,
        ),
        (
            "circuit_breaker = { failures = 1, open_for = '20s' }",
            "bad",
            HoldReason::CircuitBreaker,
            Some(20),
            true,
        ),
        (
            "rate_limit = { messages = 2, per = '1m' }",
            "good",
            HoldReason::RateLimitReached,
            Some(30),
            false,
        ),
        (
            "stall_threshold = '10ms'",
            "slow",
            HoldReason::Stalled,
            None,
            true,
        ),
    ] {
        let app = TestApp::new().config(&format!("[listeners.held]\n{config}"));
        let app = app
            .listeners([held::DEF])
            .bean(Log::default())
            .start()
            .await;
        let container = app.application().listener_registry().get("held").unwrap();
        assert_eq!(container.status().hold, None, "{config}");
        app.send("in", text).await;

        let hold = wait_for_hold(&container, reason).await;
        let now = app.clock().now();
        assert_eq!(
            hold.until,
            seconds.map(|seconds| now.saturating_add(secs(seconds))),
            "{config}"
        );
        assert_eq!(
            (hold.is_fault, container.status().problem().is_some()),
            (is_fault, is_fault),
            "{config}"
        );
        let health = app.application().health().liveness();
        let detail = health.components["listeners.held"].detail.clone().unwrap();
        assert_eq!(detail.contains("(until "), seconds.is_some(), "{detail}");

        container.pause().unwrap();
        assert_eq!(container.status().hold.unwrap().reason, HoldReason::Paused);
        app.bean_by_type::<Bean<Log>>().gate.add_permits(1);
    }
}

/// Pauses its listener for good.
struct Maintenance;

#[async_trait]
impl Middleware for Maintenance {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        next.run(invocation).await
    }

    fn pause(&self) -> Option<Pause> {
        Some(Pause::until(Timestamp(u64::MAX)).with_fault("the ledger is under maintenance"))
    }
}

#[tokio::test]
async fn pause_of_the_applications_middleware_is_a_hold() {
    let app = TestApp::new().customize(|builder| builder.middleware(Maintenance));
    let app = app
        .listeners([held::DEF])
        .bean(Log::default())
        .start()
        .await;
    let container = app.application().listener_registry().get("held").unwrap();
    let hold = wait_for_hold(&container, HoldReason::Other).await;
    assert!(
        hold.is_fault
            && hold
                .to_string()
                .starts_with("the ledger is under maintenance"),
        "{hold}"
    );
}

#[tokio::test]
async fn limit_is_logged() {
    let (log, _guard) = LogCapture::capture();
    let app = TestApp::new().config("listeners.held.rate_limit = { messages = 1, per = '1m' }");
    let app = app
        .listeners([held::DEF])
        .bean(Log::default())
        .start()
        .await;
    app.send("in", "good").await;
    let lines =
        || log.lines_containing(&["listener held back", "reason=rate_limit_reached", "until="]);
    wait_until("the limit is logged", || !lines().is_empty()).await;
}

#[jms_listener(queue = "in", send_to = "out")]
async fn returns_output(text: String) -> String {
    text
}

#[jms_listener(queue = "in")]
async fn sends_output(text: String, template: Bean<JmsTemplate>) -> Result<(), TemplateError> {
    template.to("out").convert_and_send(&text).await.map(drop)
}

#[tokio::test]
async fn full_destination_is_reported_as_back_pressure() {
    for listener in [returns_output::DEF, sends_output::DEF] {
        for full_policy in ["block", "fail"] {
            let config = format!(
                "broker.send_timeout = '1000h'
                broker.policies.out = {{ queue = 'out', max_messages = 1, full_policy = '{full_policy}' }}"
            );
            let app = TestApp::new()
                .config(&config)
                .listeners([listener.clone()])
                .start()
                .await;
            let container = app.application().listener_registry().all().remove(0);
            for _ in 0..10 {
                app.send("in", "text").await;
            }
            wait_until(
                &format!("`{}` reports the policy `{full_policy}`", listener.id),
                || {
                    app.advance(Duration::from_millis(10));
                    container
                        .status()
                        .hold
                        .is_some_and(|hold| hold.reason == HoldReason::BackPressure)
                },
            )
            .await;
            if full_policy == "block" && listener.replies {
                app.advance(secs(10));
                assert!(
                    container.status().problem().is_some(),
                    "an unanswered send degrades the health"
                );
            }
        }
    }
}
