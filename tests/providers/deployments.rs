//! Tests what a graceful stop costs the message of an interrupted handler.

use std::sync::Arc;
use std::time::Duration;

use ::corriere::listener::{ListenerDef, ListenerError, Shutdown};
use ::corriere::listener_container::ListenerContainer;
use ::corriere_container::listener::AckMode;
use ::corriere_container::listener_container::ContainerSettings;
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::{AcknowledgeMode, Destination};
use corriere_templates::JsonConverter;
use tokio::sync::Notify;

use crate::peer::*;

fn settings(peer: &Peer, queue: &Destination, acknowledge: AckMode) -> ContainerSettings {
    let (factory, converter) = (
        peer.factory(IMMEDIATE_REDELIVERY),
        Arc::new(JsonConverter::new()),
    );
    ContainerSettings {
        acknowledge,
        ..ContainerSettings::new(factory, queue.clone(), converter)
    }
}

/// Stops a listener during its handler, which either stops early or is aborted.
async fn interrupt(mut settings: ContainerSettings, stops_early: bool) {
    let started = Arc::new(Notify::new());
    let handler = {
        let started = Arc::clone(&started);
        move |shutdown: Shutdown| {
            started.notify_one();
            async move {
                if !stops_early {
                    std::future::pending::<()>().await;
                }
                shutdown.requested().await;
                shutdown.check()
            }
        }
    };
    if !stops_early {
        settings.shutdown_timeout = Duration::ZERO;
    }
    let container = ListenerContainer::start(ListenerDef::new("long", handler), settings).unwrap();
    or_timeout(started.notified()).await;
    assert_eq!(or_timeout(container.stop()).await.is_clean(), stops_early);
}

async fn interrupted_handler_costs_no_attempt(peer: &Peer) {
    for mode in [AckMode::Auto, AckMode::Transacted] {
        let queue = peer.queue(&format!("jobs.{mode:?}"));
        peer.send_numbered(&queue, 1).await;
        for stops_early in [true, false] {
            interrupt(settings(peer, &queue, mode), stops_early).await;
        }
        let fails = ListenerDef::new("fails", async || {
            Err::<(), _>(ListenerError::redeliver("no"))
        });
        let container = ListenerContainer::start(fails, settings(peer, &queue, mode)).unwrap();
        peer.dead_letters(&queue, 1).await;
        or_timeout(container.stop()).await;
        assert_eq!(
            container.status().failed,
            3,
            "the stops have used up attempts ({mode:?})"
        );
    }
}

/// The policy allows three attempts.
async fn repeated_stops_never_dead_letter_a_message(peer: &Peer) {
    for mode in [AckMode::Auto, AckMode::Transacted] {
        let queue = peer.queue(&format!("deployed.{mode:?}"));
        peer.send_numbered(&queue, 1).await;
        for stops_early in [true, false].repeat(4) {
            interrupt(settings(peer, &queue, mode), stops_early).await;
        }
        let session = peer.session(AcknowledgeMode::Auto).await;
        let consumer = session.create_consumer(&queue).await.unwrap();
        assert!(next(&consumer).await.headers().redelivered(), "{mode:?}");
    }
}

over_each_peer! {
    repeated_stops_never_dead_letter_a_message,
    interrupted_handler_costs_no_attempt as "Redelivery: a graceful stop during a handler costs no attempt"
        except ActiveMq "the stops have used up attempts",
}
