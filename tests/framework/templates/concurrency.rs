//! Tests of concurrent sends, the session pool limit and reconnection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker::Broker;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_simulation::FakeStore;
use corriere_broker_store::MemoryStore;
use corriere_core::provider::ProviderError;
use corriere_core::{ConnectionFactory, JmsError};
use corriere_templates::{JmsTemplate, TemplateError};
use corriere_tests::log_capture::LogCapture;

use crate::templates::support::{Fixture, broker_config, or_timeout, wait_until};

fn send_many(template: &JmsTemplate, count: u32) -> tokio::task::JoinSet<()> {
    let mut sends = tokio::task::JoinSet::new();
    for number in 0..count {
        let template = template.clone();
        sends.spawn(async move { drop(template.convert_and_send(&number).await.unwrap()) });
    }
    sends
}

#[tokio::test]
async fn send_does_not_wait_for_the_store_writes_of_concurrent_sends() {
    let store = FakeStore::stalled();
    let fixture = Fixture::with_store(Arc::clone(&store) as Arc<_>);
    let template = fixture.template();
    let sends = send_many(&template, 64);
    wait_until("all sends reach the store", || store.held() == 64).await;
    store.resume_writes();
    or_timeout(sends.join_all()).await;
    let mut received = BTreeSet::new();
    while let Some(number) = template.receive_and_convert::<u32>().await.unwrap() {
        assert!(received.insert(number), "{number} was received twice");
    }
    assert_eq!(received, (0..64).collect());
}

#[tokio::test]
async fn pool_size_limits_concurrent_sends() {
    let store = FakeStore::stalled();
    let fixture = Fixture::with_store(Arc::clone(&store) as Arc<_>);
    let template = fixture.builder().session_pool_size(2).build().unwrap();
    let sends = send_many(&template, 10);
    for sent in 1..=5 {
        wait_until("two sends reach the store", || store.held() == 2).await;
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(store.held(), 2, "round {sent}");
        store.complete_held(&Ok(()));
    }
    or_timeout(sends.join_all()).await;
    assert_eq!(fixture.stats("orders").enqueued, 10);
}

#[tokio::test]
async fn long_waits_for_a_session_log_one_warning_and_end_with_their_timeout() {
    let (log, _guard) = LogCapture::capture();
    let store = FakeStore::stalled();
    let fixture = Fixture::with_store(Arc::clone(&store) as Arc<_>);
    let template = fixture.builder().session_pool_size(1).build().unwrap();
    let sends = send_many(&template, 10);
    wait_until("one send reaches the store", || store.held() == 1).await;

    tokio::time::pause();
    let send = template
        .to("other")
        .timeout(Duration::from_secs(8))
        .convert_and_send(&1);
    let error = or_timeout(send).await.unwrap_err();
    tokio::time::resume();
    assert!(
        matches!(&error, TemplateError::Client(error) if error.is_back_pressure()),
        "{error}"
    );
    assert_eq!(
        log.lines_containing(&["WARN", "`session_pool_size`"]).len(),
        1
    );

    store.resume_writes();
    or_timeout(sends.join_all()).await;
}

#[tokio::test]
async fn pending_receives_do_not_block_sends() {
    let fixture = Fixture::start();
    let template = fixture.builder().session_pool_size(1).build().unwrap();
    let waiting = template.with_receive_timeout(corriere_templates::ReceiveTimeout::Indefinite);
    let mut receives = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let waiting = waiting.clone();
        receives.spawn(async move { waiting.receive_and_convert::<u32>().await.unwrap().unwrap() });
    }
    or_timeout(send_many(&template, 4).join_all()).await;
    let mut received = or_timeout(receives.join_all()).await;
    received.sort_unstable();
    assert_eq!(received, [0, 1, 2, 3]);
}

#[tokio::test]
async fn sequential_sends_reuse_the_same_session() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let first = template.convert_and_send("a").await.unwrap();
    let second = template.convert_and_send("b").await.unwrap();
    assert_eq!(first.producer, second.producer);
    assert_eq!(second.sequence, first.sequence + 1);
}

#[tokio::test]
async fn template_reconnects_after_connection_loss() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template.convert_and_send("a").await.unwrap();
    let name = fixture.broker.name().to_owned();
    fixture.broker.stop();
    let error = or_timeout(template.convert_and_send("b"))
        .await
        .unwrap_err();
    assert!(matches!(error, TemplateError::Client(_)), "{error}");

    let _broker = Broker::start(
        &name,
        broker_config(),
        Arc::new(MemoryStore),
        fixture.clock.clone(),
    )
    .unwrap();
    or_timeout(template.convert_and_send("c")).await.unwrap();
    assert_eq!(
        or_timeout(template.receive_and_convert::<String>())
            .await
            .unwrap()
            .as_deref(),
        Some("c")
    );
}

#[tokio::test]
async fn template_connects_after_the_broker_becomes_available() {
    let template =
        JmsTemplate::builder(ConnectionFactory::from_url("vm://templates-comes-later").unwrap())
            .default_destination("orders")
            .build()
            .unwrap();
    assert!(matches!(
        or_timeout(template.convert_and_send("a")).await,
        Err(TemplateError::Client(_))
    ));
    let clock = corriere_core::Clock::system();
    let _broker = Broker::start(
        "templates-comes-later",
        broker_config(),
        Arc::new(MemoryStore),
        clock,
    )
    .unwrap();
    or_timeout(template.convert_and_send("b")).await.unwrap();
}

/// Only one connection at a time may use a client id. A template's pooled sessions share one
/// connection, so they do not conflict. A second template opens its own connection, which the
/// broker rejects.
#[tokio::test]
async fn client_id_can_be_shared_by_pooled_sessions_but_not_by_two_templates() {
    let store = FakeStore::stalled();
    let fixture = Fixture::with_store(Arc::clone(&store) as Arc<_>);
    let url = format!("vm://{}?jms.clientID=billing", fixture.broker.name());
    let factory = ConnectionFactory::from_url(&url).unwrap();
    let template = JmsTemplate::builder(factory.clone())
        .default_destination("orders")
        .session_pool_size(5)
        .build()
        .unwrap();
    let sends = send_many(&template, 5);
    wait_until("five sends reach the store", || store.held() == 5).await;
    let second = JmsTemplate::builder(factory)
        .default_destination("orders")
        .build()
        .unwrap();
    let rejected = or_timeout(second.convert_and_send("x")).await.unwrap_err();
    assert!(
        matches!(
            &rejected,
            TemplateError::Client(JmsError::Provider(ProviderError::ClientIdInUse { .. }))
        ),
        "{rejected}"
    );
    assert!(rejected.to_string().contains("billing"), "{rejected}");

    store.resume_writes();
    or_timeout(sends.join_all()).await;
    drop(template);
    or_timeout(second.convert_and_send("x")).await.unwrap();
    assert_eq!(
        fixture.stats("orders").enqueued,
        6,
        "nothing is lost or sent twice"
    );
}
