//! Tests of batch sends and asynchronous sends.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker_simulation::FakeStore;
use corriere_broker_store::MemoryStore;
use corriere_core::{AcknowledgeMode, Clock, Message, with_session};
use corriere_templates::{JmsTemplate, TemplateError};
use corriere_tests::client_helpers::queue;
use futures_util::FutureExt;

use crate::templates::support::*;

#[tokio::test]
async fn batch_sends_are_pipelined_in_order() {
    let store = FakeStore::stalled();
    let fixture = Fixture::with_store(store.clone());
    let template = fixture.template();
    let batch = tokio::spawn(async move {
        let numbers: Vec<usize> = (0..1_200).collect();
        template
            .to("orders")
            .message_type("number")
            .convert_and_send_batch(&numbers)
            .await
    });
    wait_until("a window of sends reaches the store", || {
        store.held() >= 1_000
    })
    .await;
    store.resume_writes();
    let ids = or_timeout(batch).await.unwrap().unwrap();
    assert_eq!(ids.len(), 1_200);

    let mut browser = fixture.template().browse("orders").await.unwrap();
    for (number, id) in ids.into_iter().enumerate() {
        let message = or_timeout(browser.next()).await.unwrap().unwrap();
        assert_eq!(message.as_text().unwrap().unwrap(), number.to_string());
        assert_eq!(message.headers().message_id, Some(id));
        assert_eq!(message.headers().message_type.as_deref(), Some("number"));
    }
}

#[tokio::test]
async fn batch_send_can_partially_succeed_only_outside_a_transaction() {
    let config = BrokerConfig {
        memory_limit: 100_000,
        send_timeout: Duration::ZERO,
        ..broker_config()
    };
    let broker = start_unique_broker(config, Arc::new(MemoryStore), Clock::system());
    let builder = JmsTemplate::builder(vm_factory(&broker, ""));
    let messages = [
        Message::from_text("small"),
        Message::from_bytes(vec![0; 1_000_000]),
    ];

    let transacted = builder.clone().transacted(true).build().unwrap();
    let error = transacted
        .to("orders")
        .send_batch(&messages)
        .await
        .unwrap_err();
    assert!(matches!(error, TemplateError::Client(_)), "{error}");

    let error = builder
        .build()
        .unwrap()
        .to("orders")
        .send_batch(&messages)
        .await
        .unwrap_err();
    let TemplateError::Batch { confirmed, .. } = &error else {
        panic!("{error}")
    };
    assert!(matches!(confirmed[..], [Some(_), None]), "{confirmed:?}");
    assert_eq!(broker.counts(&queue("orders")).unwrap().enqueued, 1);
}

#[tokio::test]
async fn async_send_blocks_until_the_number_of_unconfirmed_sends_drops_below_the_limit() {
    let store = FakeStore::stalled();
    let fixture = Fixture::with_store(store.clone());
    let template = fixture.template();
    let mut first = or_timeout(template.to("orders").convert_and_send_async(&0))
        .await
        .unwrap();
    for number in 1..1_000 {
        drop(
            or_timeout(template.to("orders").convert_and_send_async(&number))
                .await
                .unwrap(),
        );
    }
    run_other_tasks().await;
    let mut blocked = or_timeout(template.to("orders").convert_and_send_async(&1_000)).boxed();
    assert!((&mut first).now_or_never().is_none() && (&mut blocked).now_or_never().is_none());

    wait_until("the sends reach the store", || store.held() >= 1_000).await;
    store.resume_writes();
    or_timeout(first).await.unwrap();
    or_timeout(blocked.await.unwrap()).await.unwrap();
    for number in 0..=1_000 {
        assert_eq!(template.receive_and_convert().await.unwrap(), Some(number));
    }
}

#[tokio::test]
async fn completion_future_returns_an_error_if_the_broker_rejects_the_send() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let deleted = template
        .execute(async |session| Ok(session.create_temporary_queue().await?))
        .await
        .unwrap();
    deleted.delete().await.unwrap();
    let completion = template
        .to(deleted.destination())
        .send_async(&Message::from_text("lost"))
        .await
        .unwrap();
    assert!(matches!(
        or_timeout(completion).await,
        Err(TemplateError::Client(_))
    ));
}

#[tokio::test]
async fn batch_and_asynchronous_sends_join_the_current_transaction() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let connection = fixture.factory.create_connection().await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    with_session(session.clone(), async {
        drop(
            template
                .to("orders")
                .convert_and_send_async(&1)
                .await
                .unwrap(),
        );
        template
            .to("orders")
            .convert_and_send_batch(&[2, 3])
            .await
            .unwrap();
    })
    .await;
    assert_eq!(fixture.stats("orders").enqueued, 0);
    session.commit().await.unwrap();
    assert_eq!(fixture.stats("orders").enqueued, 3);
}

#[tokio::test]
async fn close_waits_for_async_sends_blocked_by_flow_control() {
    let timeout = Duration::from_secs(120);
    let config = BrokerConfig {
        memory_limit: 400_000,
        send_timeout: timeout,
        ..broker_config()
    };
    let broker = start_unique_broker(config, Arc::new(MemoryStore), Clock::system());
    let builder = JmsTemplate::builder(vm_factory(&broker, "")).receive_timeout(timeout);
    let (sender, receiver) = (builder.clone().build().unwrap(), builder.build().unwrap());
    let (message, mut completions) = (Message::from_bytes(vec![0; 100_000]), Vec::new());
    for _ in 0..7 {
        completions.push(sender.to("orders").send_async(&message).await.unwrap());
    }
    let closing = tokio::spawn(async move { sender.close().await });
    run_other_tasks().await;
    for completion in completions {
        or_timeout(completion).await.unwrap();
        receiver.from("orders").receive().await.unwrap().unwrap();
    }
    or_timeout(closing).await.unwrap().unwrap();
}
