//! A graceful stop that interrupts a handler is not a failure of its message.

use std::time::Duration;

use corriere::core::{Message, SendOptions};
use corriere::listener_container::DeliveryOutcome;
use corriere::prelude::*;
use corriere_container::listener::AckMode;
use corriere_container::listener_container::ContainerSettings;

use crate::listeners::support::{Fixture, Log, UnackedDeliveries, json, queue, with_timeout};

const MODES: [AckMode; 6] = [
    AckMode::Auto,
    AckMode::Client,
    AckMode::DupsOk,
    AckMode::Individual,
    AckMode::Transacted,
    AckMode::Manual,
];

/// Makes the first counted attempt dead-letter the message.
fn allow_no_retry(settings: &mut ContainerSettings) {
    settings.options.redelivery.maximum_redeliveries = Some(Some(0));
}

#[jms_listener(queue = "a")]
async fn hangs(text: String, log: Bean<Log>, _delivery: Delivery) {
    log.add(text);
    std::future::pending::<()>().await;
}

#[jms_listener(queue = "a")]
async fn awaits(
    text: String,
    shutdown: Shutdown,
    log: Bean<Log>,
    _delivery: Delivery,
) -> Result<(), ListenerError> {
    log.add(text);
    shutdown.requested().await;
    Err(ShuttingDown.into())
}

#[jms_listener(queue = "a")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn polls(
    text: String,
    shutdown: Shutdown,
    log: Bean<Log>,
    _delivery: Delivery,
) -> Result<(), Box<dyn std::error::Error>> {
    log.add(text);
    while !log.gate.is_closed() {
        shutdown.check()?;
        std::thread::yield_now();
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Transparent(#[from] ShuttingDown);

#[jms_listener(queue = "a")]
async fn wraps(
    text: String,
    shutdown: Shutdown,
    log: Bean<Log>,
    _delivery: Delivery,
) -> anyhow::Result<()> {
    log.add(text);
    shutdown.requested().await;
    let result = anyhow::Context::context(shutdown.check().map_err(Transparent), "cannot export");
    Ok(result.or_dead_letter()?)
}

#[tokio::test]
async fn interrupted_handler_costs_no_attempt_in_any_ack_mode() {
    let cases = [
        (hangs::DEF, false),
        (awaits::DEF, true),
        (polls::DEF, true),
        (wraps::DEF, true),
    ];
    for (listener, stops_early) in cases {
        for mode in MODES {
            let fixture = Fixture::new().await;
            fixture.send("a", "one").await;
            fixture.send("a", "two").await;
            let configure = |settings: &mut ContainerSettings| {
                allow_no_retry(settings);
                settings.acknowledge = mode;
                settings.shutdown_timeout = if stops_early {
                    secs(3600)
                } else {
                    Duration::ZERO
                };
            };
            let container = fixture.start_with(listener.clone(), configure).await;
            for deployment in 1..=3 {
                container.restart().await.unwrap();
                fixture.log.wait_for(deployment).await;
                assert_eq!(
                    with_timeout("the stop", container.stop()).await.is_clean(),
                    stops_early
                );
            }
            let case = format!("{} {mode:?}", listener.id);
            assert_eq!(fixture.log.all(), ["one"; 3], "{case}");
            assert_eq!(
                fixture.drain_texts("a").await,
                [("one".into(), 2), ("two".into(), 1)],
                "{case}"
            );
            assert!(!stops_early || container.status().failed == 0, "{case}");
        }
    }
}

#[jms_listener(queue = "a")]
async fn batch(
    texts: Batch<String>,
    shutdown: Shutdown,
    log: Bean<Log>,
) -> Result<(), ShuttingDown> {
    log.add(texts.len().to_string());
    shutdown.requested().await;
    log.pass_gate().await;
    Err(ShuttingDown)
}

#[tokio::test]
async fn interrupted_batch_costs_none_of_its_messages_an_attempt() {
    for (mode, stops_early) in [AckMode::Auto, AckMode::Transacted]
        .map(|it| [(it, false), (it, true)])
        .concat()
    {
        let fixture = Fixture::new().await;
        let texts = ["one", "two", "three"];
        for text in texts {
            fixture.send("a", text).await;
        }
        fixture.log.gate.add_permits(usize::from(stops_early));
        let configure = |settings: &mut ContainerSettings| {
            allow_no_retry(settings);
            settings.acknowledge = mode;
            (settings.options.batch.size, settings.options.batch.linger) = (3, secs(3600));
            settings.shutdown_timeout = if stops_early {
                secs(3600)
            } else {
                Duration::ZERO
            };
        };
        let container = fixture.start_with(batch::DEF, configure).await;
        assert_eq!(fixture.log.wait_for(1).await, ["3"]);
        with_timeout("the stop", container.stop()).await;
        assert_eq!(
            fixture.drain_texts("a").await,
            texts.map(|text| (text.to_owned(), 2)),
            "{mode:?}"
        );
    }
}

#[jms_listener(queue = "a")]
async fn counts_batch(texts: Batch<String>, log: Bean<Log>) {
    log.add(texts.len().to_string());
}

#[tokio::test]
async fn stop_hands_an_incomplete_batch_to_the_handler() {
    for mode in [AckMode::Auto, AckMode::Transacted] {
        let fixture = Fixture::new().await;
        let texts = ["one", "two"];
        for text in texts {
            fixture.send("a", text).await;
        }
        let configure = |settings: &mut ContainerSettings| {
            allow_no_retry(settings);
            settings.acknowledge = mode;
            (settings.options.batch.size, settings.options.batch.linger) = (3, secs(3600));
        };
        let container = fixture.start_with(counts_batch::DEF, configure).await;
        fixture
            .wait_until(&queue("a"), |stats| stats.in_flight == 2)
            .await;
        // On this runtime's only thread, the worker takes its prefetched messages first.
        tokio::task::yield_now().await;
        assert!(with_timeout("the stop", container.stop()).await.is_clean());
        assert_eq!(fixture.log.all(), ["2"], "{mode:?}");
        assert_eq!(fixture.counts("a").pending, 0, "{mode:?}");
    }
}

#[jms_listener(queue = "a", ack = "transacted", send_to = "out")]
async fn forwards(
    text: String,
    shutdown: Shutdown,
    log: Bean<Log>,
) -> Result<Message, ListenerError> {
    let session = Session::current().unwrap();
    session
        .send(&queue("audit"), &json(&text), &SendOptions::default())
        .await?;
    log.add(&text);
    if text == "long" {
        shutdown.requested().await;
        shutdown.check()?;
    }
    Ok(json(&text))
}

#[tokio::test]
async fn stopping_early_discards_only_the_sends_of_that_handler() {
    let fixture = Fixture::new().await;
    fixture.send("a", "short").await;
    fixture.send("a", "long").await;
    let container = fixture.start_with(forwards::DEF, allow_no_retry).await;
    fixture.log.wait_for(2).await;
    assert!(with_timeout("the stop", container.stop()).await.is_clean());
    assert_eq!(fixture.drain_texts("out").await, [("short".into(), 1)]);
    assert_eq!(fixture.drain_texts("audit").await, [("short".into(), 1)]);
    assert_eq!(fixture.drain_texts("a").await, [("long".into(), 2)]);
}

#[jms_listener(queue = "a", ack = "manual")]
async fn keeps(delivery: Delivery, kept: Bean<UnackedDeliveries>) {
    kept.0.lock().unwrap().push(delivery);
}

#[tokio::test]
async fn message_that_awaits_a_manual_ack_costs_no_attempt() {
    let fixture = Fixture::new().await;
    let mut beans = corriere::beans::Beans::new();
    beans
        .add("kept", Bean::new(UnackedDeliveries::default()))
        .unwrap();
    let configure = |settings: &mut ContainerSettings| {
        allow_no_retry(settings);
        settings.beans = beans.into();
    };
    let container = fixture.start_with(keeps::DEF, configure).await;
    fixture.send("a", "one").await;
    fixture.reports.wait_for(1).await;
    assert!(with_timeout("the stop", container.stop()).await.is_clean());
    assert_eq!(fixture.drain_texts("a").await, [("one".into(), 2)]);
}

#[jms_listener(queue = "a")]
async fn pretends(_text: String) -> Result<(), ShuttingDown> {
    Err(ShuttingDown)
}

#[jms_listener(queue = "a")]
async fn fails_while_stopping(
    text: String,
    shutdown: Shutdown,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    log.add(text);
    shutdown.requested().await;
    Err(ListenerError::redeliver("the disk is full"))
}

#[tokio::test]
async fn attempt_counts_unless_the_listener_is_stopping_and_the_error_says_so() {
    let fixture = Fixture::new().await;
    let container = fixture.start_with(pretends::DEF, allow_no_retry).await;
    fixture.send("a", "one").await;
    fixture.wait_until_empty("a").await;
    with_timeout("the stop", container.stop()).await;

    let container = fixture
        .start_with(fails_while_stopping::DEF, allow_no_retry)
        .await;
    fixture.send("a", "two").await;
    fixture.log.wait_for(1).await;
    with_timeout("the stop", container.stop()).await;
    assert_eq!(fixture.drain("DLQ.a").await.len(), 2);
}

#[jms_listener(queue = "a")]
async fn postpones(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(text);
    if log.all().len() < 3 {
        Err(ListenerError::postpone(secs(1), "not yet"))
    } else {
        Ok(())
    }
}

#[tokio::test]
async fn handler_can_postpone_its_message_without_an_attempt() {
    let fixture = Fixture::new().await;
    let _container = fixture.start_with(postpones::DEF, allow_no_retry).await;
    fixture.send("a", "one").await;
    fixture.reports.wait_for(1).await;
    fixture.advance_until_reports(3).await;
    assert_eq!(
        fixture.reports.outcomes().last(),
        Some(&DeliveryOutcome::Settled)
    );
}
