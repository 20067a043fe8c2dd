//! Tests for listeners that subscribe to topics.

use corriere::core::{Destination, SendOptions};
use corriere::listener::Concurrency;
use corriere::listener_container::{ContainerError, ContainerState, ListenerContainer};
use corriere::prelude::*;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::internal::SuspendInternals;
use corriere_core::provider::SubscriptionKind;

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
