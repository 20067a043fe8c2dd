//! A chain of forwarding listeners whose handlers fail and whose destinations are full.

use std::sync::Arc;

use corriere::listener_container::ListenerContainer;
use corriere::prelude::*;
use corriere_broker::{DestinationPolicy, FullPolicy};
use corriere_broker_store::MemoryStore;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener::AckMode;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::{AcknowledgeMode, Clock, DestinationPattern};
use corriere_templates::JsonConverter;
use corriere_tests::broker_helpers::{
    broker_config, start_unique_broker, vm_connection, vm_factory,
};
use corriere_tests::client_helpers::{next, queue, text};

const MESSAGES: u32 = 600;

#[jms_listener(queue = "set.by.the.test")]
async fn forwards(number: u32, delivery: Delivery) -> Result<u32, ListenerError> {
    if number.is_multiple_of(7) {
        tokio::task::yield_now().await;
    }
    if number.is_multiple_of(53) && delivery.delivery_count() == 1 {
        return Err(ListenerError::redeliver("not yet"));
    }
    Ok(number)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chain_of_listeners_forwards_each_message_once_and_in_order_through_full_queues() {
    let mut config = broker_config();
    for (name, full_policy) in [
        ("rejecting", FullPolicy::Fail),
        ("blocking", FullPolicy::Block),
    ] {
        let mut policy =
            DestinationPolicy::new(DestinationPattern::queue(&format!("{name}.>")).unwrap());
        (policy.limits.max_messages, policy.limits.full_policy) = (Some(20), full_policy);
        config.policies.push(policy);
    }
    let broker = start_unique_broker(config, Arc::new(MemoryStore), Clock::system());
    let template = JmsTemplate::builder(vm_factory(&broker, ""))
        .build()
        .unwrap();
    template
        .to("in")
        .convert_and_send_batch(&(1..=MESSAGES).collect::<Vec<_>>())
        .await
        .unwrap();

    let mut containers = Vec::new();
    for (from, to, acknowledge) in [
        ("in", "rejecting.a", AckMode::Auto),
        ("rejecting.a", "rejecting.b", AckMode::Transacted),
        ("rejecting.b", "blocking.a", AckMode::Auto),
        ("blocking.a", "blocking.b", AckMode::Transacted),
    ] {
        let settings = ContainerSettings {
            acknowledge,
            send_to: Some(queue(to)),
            ..ContainerSettings::new(
                vm_factory(&broker, ""),
                queue(from),
                Arc::new(JsonConverter::new()),
            )
        };
        containers.push(ListenerContainer::start(forwards::DEF, settings).unwrap());
    }
    let session = vm_connection(&broker, "")
        .await
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = session.create_consumer(&queue("blocking.b")).await.unwrap();
    for number in 1..=MESSAGES {
        let output = next(&consumer).await;
        assert_eq!(text(&output), number.to_string());
    }
    for container in containers {
        assert!(container.stop().await.is_clean());
    }
    assert_eq!(
        broker.counts(&queue("blocking.b")).unwrap().enqueued,
        u64::from(MESSAGES)
    );
}
