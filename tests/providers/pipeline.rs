//! Tests listeners whose replies and commits are pipelined.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ::corriere::listener::{ListenerDef, ListenerError};
use ::corriere::listener_container::ListenerContainer;
use ::corriere_container::listener::AckMode;
use ::corriere_container::listener_container::ContainerSettings;
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::{ConnectionFactory, Delivery, Destination, Message};
use corriere_templates::JsonConverter;
use corriere_tests::fault_proxy::FaultProxy;

use crate::peer::*;

const MESSAGES: usize = 200;

/// Starts a listener that forwards each message for which `accepts` returns `true`, and fails the
/// others.
fn forward(
    factory: ConnectionFactory,
    (from, to): (&Destination, &Destination),
    acknowledge: AckMode,
    accepts: impl Fn(&Delivery) -> bool + Send + Sync + 'static,
) -> ListenerContainer {
    let accepts = Arc::new(accepts);
    let listener = ListenerDef::new("forward", move |delivery: Delivery| {
        let is_accepted = accepts(&delivery);
        async move {
            if is_accepted {
                Ok(Message::from_text(text(&delivery)))
            } else {
                Err(ListenerError::redeliver("not yet"))
            }
        }
    });
    let settings = ContainerSettings {
        acknowledge,
        send_to: Some(to.clone()),
        prefetch: Some(50),
        ..ContainerSettings::new(factory, from.clone(), Arc::new(JsonConverter::new()))
    };
    ListenerContainer::start(listener, settings).unwrap()
}

/// Receives the outputs, stops the listener, and checks that no message is left over.
async fn outputs(
    peer: &Peer,
    container: ListenerContainer,
    from: &Destination,
    to: &Destination,
) -> Vec<String> {
    let session = peer.session(corriere_core::AcknowledgeMode::Auto).await;
    let consumer = or_timeout(session.create_consumer(to)).await.unwrap();
    let received = receive_summaries(&consumer, MESSAGES).await;
    or_timeout(container.stop()).await;
    assert!(
        or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .is_none(),
        "an output is duplicated"
    );
    assert_eq!(peer.drain(from, 0).await, []);
    received.into_iter().map(|summary| summary.text).collect()
}

fn numbered() -> Vec<String> {
    (1..=MESSAGES).map(|number| format!("m{number}")).collect()
}

async fn each_message_is_forwarded_once_although_handlers_fail(peer: &Peer) {
    for mode in [AckMode::Auto, AckMode::Transacted] {
        let (from, to) = (
            peer.queue(&format!("from.{mode:?}")),
            peer.queue(&format!("to.{mode:?}")),
        );
        peer.send_numbered(&from, MESSAGES).await;
        let accepts =
            |delivery: &Delivery| delivery.delivery_count() > 1 || !text(delivery).ends_with("77");
        let container = forward(
            peer.factory(IMMEDIATE_REDELIVERY),
            (&from, &to),
            mode,
            accepts,
        );
        let (mut actual, mut expected) = (outputs(peer, container, &from, &to).await, numbered());
        if peer.is_rabbitmq() {
            actual.sort();
            expected.sort();
        }
        assert_eq!(actual, expected, "{mode:?}");
    }
}

over_each_peer! {
    each_message_is_forwarded_once_although_handlers_fail,
}

#[tokio::test]
async fn transacted_pipeline_is_exactly_once_and_in_order_across_failovers() {
    let peer = Peer::corriere().await;
    let (from, to) = (peer.queue("from"), peer.queue("to"));
    peer.send_numbered(&from, MESSAGES).await;
    let proxy = FaultProxy::start(peer.url()).await;
    let url = format!(
        "failover:({})?maxReconnectDelay=20&{UNLIMITED_REDELIVERY}",
        proxy.url()
    );
    let calls = AtomicUsize::new(0);
    let cut_now_and_then = move |_: &Delivery| {
        if [20, 90, 160].contains(&calls.fetch_add(1, Ordering::Relaxed)) {
            proxy.cut();
        }
        true
    };
    let factory = ConnectionFactory::from_url(&url).unwrap();
    let container = forward(factory, (&from, &to), AckMode::Transacted, cut_now_and_then);
    assert_eq!(outputs(&peer, container, &from, &to).await, numbered());
}
