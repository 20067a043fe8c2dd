//! Tests forwarding listeners on a broker without users whose store is full.

use std::sync::Arc;
use std::time::Duration;

use ::corriere::listener::{ListenerDef, ListenerError};
use ::corriere::listener_container::ListenerContainer;
use ::corriere_container::listener::AckMode;
use ::corriere_container::listener_container::ContainerSettings;
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_simulation::SimFileSystem;
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::{AcknowledgeMode, Delivery, Destination, Message, SendOptions};
use corriere_templates::JsonConverter;

use crate::peer::*;

const SEGMENT_BYTES: u64 = 128 << 10;
const MODES: [AckMode; 4] = [
    AckMode::Auto,
    AckMode::Client,
    AckMode::DupsOk,
    AckMode::Transacted,
];

fn start_broker(files: SimFileSystem, store_limit: Option<u64>) -> Peer {
    let mut options = JournalOptions::new("/data/broker");
    options.max_file_length = SEGMENT_BYTES;
    options.store_limit = store_limit;
    options.cleanup_interval = Duration::from_millis(50);
    Peer::vm_on(Arc::new(
        JournalStore::open(Arc::new(files), options).unwrap(),
    ))
}

/// Starts a listener that answers each message with `bytes`, and dead-letters it if an attempt is
/// counted.
fn forward(
    peer: &Peer,
    from: &Destination,
    to: &Destination,
    mode: AckMode,
    bytes: usize,
) -> ListenerContainer {
    let listener = ListenerDef::new("forward", async move |delivery: Delivery| {
        if mode == AckMode::Client {
            delivery.acknowledge().await?;
        }
        Ok::<_, ListenerError>(Message::from_bytes(vec![0; bytes]))
    });
    let factory = peer.factory("jms.redeliveryPolicy.maximumRedeliveries=0");
    let mut settings =
        ContainerSettings::new(factory, from.clone(), Arc::new(JsonConverter::new()));
    settings.acknowledge = mode;
    settings.send_to = Some(to.clone());
    ListenerContainer::start(listener, settings).unwrap()
}

/// Sends messages of `bytes` until the store is full, and returns their number.
async fn fill(peer: &Peer, to: &Destination, bytes: usize) -> usize {
    let session = peer.session(AcknowledgeMode::Auto).await;
    let options = SendOptions::default().with_timeout(Duration::from_secs(1));
    for sent in 0..100_000 {
        if let Err(error) =
            or_timeout(session.send(to, &Message::from_bytes(vec![0; bytes]), &options)).await
        {
            assert!(error.is_back_pressure(), "{error}");
            return sent;
        }
    }
    panic!("the store never became full")
}

/// Consumes the outputs until the inputs are gone, and checks that none of them has been
/// dead-lettered.
async fn drain(peer: &Peer, from: &Destination, to: &Destination, case: &str) {
    let session = peer.session(AcknowledgeMode::Auto).await;
    let consumer = or_timeout(session.create_consumer(to)).await.unwrap();
    with_timeout(&format!("the pipeline to drain: {case}"), async {
        while peer.stats(from).pending > 0 {
            receive_available(&consumer).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    assert_eq!(peer.stats(from).dead_lettered, 0, "{case}");
}

#[tokio::test(flavor = "multi_thread")]
async fn listener_drains_a_store_that_a_producer_has_filled() {
    for is_remote in [false, true] {
        for mode in MODES {
            let peer = start_broker(SimFileSystem::new(), Some(4 << 20));
            let remote = peer.over_tcp("").await;
            let from = peer.queue("from");
            let to = peer.queue("to");
            assert!(fill(&peer, &from, 4_000).await > 100);
            let container = forward(
                if is_remote { &remote } else { &peer },
                &from,
                &to,
                mode,
                4_000,
            );
            drain(&peer, &from, &to, &format!("{mode:?}, remote: {is_remote}")).await;
            or_timeout(container.stop()).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn output_that_a_full_disk_rejects_costs_no_attempt() {
    for is_remote in [false, true] {
        for mode in MODES {
            let files = SimFileSystem::new();
            files.limit(Some(4 << 20));
            let peer = start_broker(files.clone(), None);
            let remote = peer.over_tcp("").await;
            let from = peer.queue("from");
            let to = peer.queue("to");
            peer.send_numbered(&from, 100).await;
            let container = forward(
                if is_remote { &remote } else { &peer },
                &from,
                &to,
                mode,
                60_000,
            );
            fill(&peer, &peer.queue("probe"), 1).await;
            files.limit(None);
            drain(&peer, &from, &to, &format!("{mode:?}, remote: {is_remote}")).await;
            or_timeout(container.stop()).await;
        }
    }
}
