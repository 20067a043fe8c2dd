//! Round trips of listeners that forward, commit or acknowledge explicitly.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use corriere::listener::ListenerDef;
use corriere::listener_container::ListenerContainer;
use corriere::prelude::*;
use corriere_broker::BrokerConfig;
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_broker_store::MemoryStore;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener::AckMode;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::{Clock, ConnectionFactory, Timestamp};
use corriere_templates::JsonConverter;
use corriere_tests::broker_helpers::{start_unique_broker, vm_factory};
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use corriere_tests::fault_proxy::FaultProxy;

use crate::frame_counter::FrameCounter;
use crate::{MEASURING, MESSAGES, PAYLOAD_BYTES};

/// The limit on round trips per message. A worker that waits for each message needs at least one.
const MAX_ROUND_TRIPS: f64 = 0.1;

#[jms_listener(queue = "in")]
async fn forwards(payload: String) -> String {
    payload
}

#[jms_listener(queue = "in")]
async fn consumes(_payload: String) {}

#[jms_listener(queue = "in")]
async fn acknowledges(delivery: Delivery) -> Result<(), ListenerError> {
    Ok(delivery.acknowledge().await?)
}

async fn round_trips_per_message(listener: ListenerDef, acknowledge: AckMode) -> f64 {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = start_unique_broker(
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        clock.clone(),
    );
    let template = JmsTemplate::builder(vm_factory(&broker, ""))
        .build()
        .unwrap();
    let payloads = vec!["x".repeat(PAYLOAD_BYTES); MESSAGES as usize];
    template
        .to("in")
        .convert_and_send_batch(&payloads)
        .await
        .unwrap();

    let acceptor = Acceptor::bind(
        "tcp://127.0.0.1:0",
        Arc::new(broker.clone()),
        AcceptorOptions::default(),
    );
    let (acceptor, frames) = (acceptor.await.unwrap(), Arc::new(FrameCounter::default()));
    let url = Arc::clone(&frames).start(acceptor.local_address()).await;
    let factory = ConnectionFactory::from_url(&url).unwrap().with_clock(clock);
    let settings = ContainerSettings {
        acknowledge,
        send_to: Some(queue("out")),
        ..ContainerSettings::new(factory, queue("in"), Arc::new(JsonConverter::new()))
    };
    let container = ListenerContainer::start(listener, settings).unwrap();
    wait_until("the queue is empty", || {
        broker.counts(&queue("in")).unwrap().pending == 0
    })
    .await;
    container.stop().await;
    frames.round_trips.load(Ordering::Relaxed) as f64 / f64::from(MESSAGES)
}

#[tokio::test]
async fn worker_does_not_wait_for_a_round_trip_per_message() {
    let _alone = MEASURING.lock().await;
    for (listener, mode) in [
        (forwards::DEF, AckMode::Auto),
        (forwards::DEF, AckMode::Transacted),
        (consumes::DEF, AckMode::Transacted),
        (acknowledges::DEF, AckMode::Client),
    ] {
        let id = listener.id;
        let round_trips = or_timeout(Box::pin(round_trips_per_message(listener, mode))).await;
        println!(
            "{id}, {mode:?}: {round_trips:.3} round trips per message (budget: {MAX_ROUND_TRIPS})"
        );
        assert!(
            round_trips <= MAX_ROUND_TRIPS,
            "{id}, {mode:?}: {round_trips}"
        );
    }
}

#[tokio::test]
async fn template_pulls_before_the_broker_has_confirmed_its_consumer() {
    let _alone = MEASURING.lock().await;
    let clock = Clock::manual(Timestamp(1_000_000));
    let store = Arc::new(MemoryStore);
    let broker = start_unique_broker(BrokerConfig::default(), store, clock.clone());
    let options = AcceptorOptions::default();
    let acceptor = Acceptor::bind("tcp://127.0.0.1:0", Arc::new(broker.clone()), options);
    let acceptor = acceptor.await.unwrap();
    let proxy = FaultProxy::start(&format!("tcp://{}", acceptor.local_address())).await;
    let address = proxy.url().trim_start_matches("tcp://").parse().unwrap();
    let frames = Arc::new(FrameCounter::default());
    // A heartbeat would count as the second command.
    let url = Arc::clone(&frames).start(address).await + "?wireFormat.maxInactivityDuration=0";
    let factory = ConnectionFactory::from_url(&url).unwrap().with_clock(clock);
    let template = JmsTemplate::builder(factory).build().unwrap();
    // The first receive opens a session. The last send follows all of its commands.
    template.convert_and_send_to("in", &1).await.unwrap();
    template.from("in").receive().await.unwrap();
    template.convert_and_send_to("in", &2).await.unwrap();

    proxy.blackhole();
    let before = frames.commands.load(Ordering::Relaxed);
    let has_pulled = || frames.commands.load(Ordering::Relaxed) == before + 2;
    tokio::select! {
        received = template.from("in").receive() => panic!("{received:?}"),
        () = wait_until("the client has opened a consumer and pulled", has_pulled) => {}
    }
}
