//! Tests for listeners that subscribe to topics.

use std::time::Duration;

use corriere::core::{Destination, SendOptions};
use corriere::listener::Concurrency;
use corriere::listener_container::{ContainerError, ContainerState, ListenerContainer};
use corriere::prelude::*;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::internal::SuspendInternals;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::provider::SubscriptionKind;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::log_capture::LogCapture;

use crate::listeners::support::{Fixture, Log, json};

#[jms_listener(topic = "prices")]
async fn on_price(text: String, log: Bean<Log>) {
    log.add(text);
}

async fn publish(fixture: &Fixture, text: &str) {
    let prices = Destination::topic("prices").unwrap();
    fixture
        .session
        .send(&prices, &json(text), &SendOptions::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn every_container_subscribed_to_a_topic_receives_each_message_once() {
    let fixture = Fixture::new().await;
    let _one = fixture.start(on_price::DEF).await;
    let _other = fixture.start(on_price::DEF).await;
    publish(&fixture, "10").await;
    fixture.reports.wait_for(2).await;
    publish(&fixture, "11").await;
    fixture.reports.wait_for(4).await;
    assert_eq!(fixture.log.all(), ["10", "10", "11", "11"]);
}

#[tokio::test]
async fn topic_listener_cannot_have_more_than_one_worker() {
    let fixture = Fixture::new().await;
    let mut settings = fixture.settings(&on_price::DEF);
    settings.concurrency = Concurrency::new(1, 2);
    let result = ListenerContainer::start(on_price::DEF, settings);
    assert!(
        matches!(
            result,
            Err(ContainerError::ConcurrentTopic { upper: 2, .. })
        ),
        "{result:?}"
    );
    let container = fixture.start(on_price::DEF).await;
    assert!(container.resize(Concurrency::new(2, 2)).is_err());
}

#[tokio::test]
async fn paused_topic_listener_misses_no_messages() {
    let fixture = Fixture::new().await;
    let container = fixture.start(on_price::DEF).await;
    container.pause().unwrap();
    crate::listeners::support::wait_until("the container is paused", || {
        container.status().state == ContainerState::Paused
    })
    .await;
    publish(&fixture, "while paused").await;
    container.resume().unwrap();
    assert_eq!(fixture.log.wait_for(1).await, ["while paused"]);
}

#[tokio::test]
async fn durable_subscription_requires_topic_and_client_id() {
    let fixture = Fixture::new().await;
    let mut settings = fixture.settings(&on_price::DEF);
    settings.subscription = SubscriptionKind::Durable("audit".into());
    let error = ListenerContainer::start(on_price::DEF, settings.clone()).unwrap_err();
    assert!(
        matches!(&error, ContainerError::NoClientId { .. }),
        "{error:?}"
    );
    for word in ["on_price", "audit", "client_id"] {
        assert!(error.to_string().contains(word), "{error}");
    }
    settings.factory = settings.factory.with_client_id("auditor");
    settings.destination = crate::listeners::support::queue("prices");
    let error = ListenerContainer::start(on_price::DEF, settings).unwrap_err();
    assert!(
        matches!(&error, ContainerError::SubscriptionWithoutTopic { .. }),
        "{error:?}"
    );
    assert!(error.to_string().contains("queue://prices"), "{error}");
}

/// Handles nothing before the stop. The text says what else the handler does.
#[jms_listener(topic = "prices")]
async fn at_stop(
    text: String,
    shutdown: Shutdown,
    delivery: Delivery,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    log.add(text.clone());
    shutdown.requested().await;
    match text.as_str() {
        "fails once" if delivery.delivery_count() == 1 => Err(ListenerError::redeliver("not yet")),
        "stops early" => Err(ShuttingDown.into()),
        "slow" => {
            tokio::time::sleep(Duration::from_millis(300)).await;
            Ok(())
        }
        "gated" => {
            log.gate.acquire().await.unwrap().forget();
            Ok(())
        }
        _ => Ok(()),
    }
}

const LEFT_WARNING: &str = "stopping with unhandled messages";

/// Starts `at_stop`, publishes `texts`, and waits until the first of them is running.
async fn start_with_backlog(
    fixture: &Fixture,
    texts: &[&str],
    configure: impl FnOnce(&mut ContainerSettings),
) -> ListenerContainer {
    let container = fixture.start_with(at_stop::DEF, configure).await;
    for text in texts {
        publish(fixture, text).await;
    }
    fixture.log.wait_for(1).await;
    container
}

#[tokio::test]
async fn stop_finishes_the_backlog_but_not_what_is_published_later() {
    for subscription in [
        SubscriptionKind::Unnamed,
        SubscriptionKind::Shared("audit".into()),
    ] {
        let (logs, _guard) = LogCapture::capture();
        let fixture = Fixture::new().await;
        let is_shared = subscription.is_shared();
        let container = start_with_backlog(&fixture, &["gated", "2", "3"], |settings| {
            settings.subscription = subscription;
        })
        .await;

        let stream = async {
            fixture.clock.advance(Duration::from_millis(1));
            for _ in 0..10 {
                publish(&fixture, "later").await;
            }
            fixture.log.gate.add_permits(1);
        };
        let (report, ()) = tokio::join!(biased; container.stop(), stream);
        assert!(report.is_clean());
        let mut expected = vec!["gated", "2", "3"];
        if is_shared {
            // The message that ends the backlog could otherwise have gone to another instance.
            expected.push("later");
        }
        assert_eq!(fixture.log.all(), expected);
        assert_eq!(logs.lines_with(LEFT_WARNING), 0);
    }
}

#[tokio::test]
async fn stop_waits_for_a_retry_that_holds_the_backlog_back() {
    let fixture = Fixture::new().await;
    let container = start_with_backlog(&fixture, &["fails once", "2"], |_| {}).await;
    let retry = async {
        fixture.reports.wait_for(1).await;
        fixture.advance_until_reports(2).await;
    };
    let (report, ()) = tokio::join!(container.stop(), retry);
    assert!(report.is_clean());
    assert_eq!(fixture.log.all(), ["fails once", "fails once", "2"]);
}

#[tokio::test(start_paused = true)]
async fn stop_leaves_a_backlog_that_outlasts_the_timeout_and_counts_it() {
    let (logs, _guard) = LogCapture::capture();
    let fixture = Fixture::new().await;
    let container = start_with_backlog(&fixture, &["slow"; 20], |settings| {
        settings.shutdown_timeout = Duration::from_secs(3);
    })
    .await;
    assert!(container.stop().await.is_clean());

    let handled = fixture.log.all().len();
    assert!((5..10).contains(&handled), "{handled}");
    let left = format!("at_least={}", 20 - handled);
    assert_eq!(logs.lines_containing(&[LEFT_WARNING, &left]).len(), 1);
}

#[tokio::test]
async fn paused_listener_and_a_handler_that_stops_early_leave_the_backlog_with_a_warning() {
    for first in ["paused", "stops early"] {
        let (logs, _guard) = LogCapture::capture();
        let fixture = Fixture::new().await;
        let container = start_with_backlog(&fixture, &[first, "2", "3"], |_| {}).await;
        if first == "paused" {
            container.pause().unwrap();
        }
        assert!(container.stop().await.is_clean());
        assert_eq!(fixture.log.all(), [first]);
        assert_eq!(logs.lines_with(LEFT_WARNING), 1, "{}", logs.text());
    }
}

#[tokio::test]
async fn stop_waits_for_the_non_blocking_retries_that_are_due_in_time_and_counts_the_others() {
    // Each message is the delay of its only retry, in milliseconds.
    let handler = async |delay: u64, log: Bean<Log>, shutdown: Shutdown| {
        shutdown.requested().await;
        let is_retry = log.all().contains(&delay.to_string());
        log.add(delay.to_string());
        if is_retry {
            return Ok(());
        }
        Err(ListenerError::postpone(
            Duration::from_millis(delay),
            "not yet",
        ))
    };
    let cases: [(&[u64], _); 2] = [(&[400, 800], 0), (&[3_600_000, 400, 7_200_000], 2)];
    for (delays, left) in cases {
        for is_shared in [false, true] {
            let (logs, _guard) = LogCapture::capture();
            let mut listener = ListenerDef::new("postpones", handler).topic("prices");
            if is_shared {
                listener = listener.set("shared", "true").set("subscription", "audit");
                listener = listener.set("durable", "false").set("concurrency", "2-2");
            }
            let builder = application_builder("broker.name = 'last-retries'").bean(Log::default());
            let app = builder.add_listener(listener).start().await.unwrap();
            or_timeout(app.listener_registry().all()[0].ready()).await;
            let log: Bean<Log> = app.bean_by_type().unwrap();
            for delay in delays {
                let template = app.template().unwrap();
                let sent = template.convert_and_send_to("topic://prices", delay);
                sent.await.unwrap();
            }

            assert!(or_timeout(app.stop()).await.is_clean());
            assert_eq!(log.all().len(), 2 * delays.len() - left, "{:?}", log.all());
            let warnings = logs.lines_containing(&[LEFT_WARNING, &format!("at_least={left}")]);
            assert_eq!(warnings.len(), left.min(1), "{}", logs.text());
            assert_eq!(logs.lines_with(LEFT_WARNING), warnings.len());
        }
    }
}
