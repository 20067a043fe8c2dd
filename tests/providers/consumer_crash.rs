//! Tests that the broker increments the delivery count even if the handler blocks its thread or
//! crashes the process.

use std::sync::{Mutex, mpsc};

use corriere_core::AcknowledgeMode::{self, Auto, Client, DupsOk};
use corriere_core::{
    ConnectionFactory, Consumer, Delivery, DeliveryMode, Destination, Message, SendOptions, Session,
};
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::isolated_runtime::IsolatedRuntime;
use tokio::sync::mpsc::unbounded_channel;

use crate::peer::{IMMEDIATE_REDELIVERY, Peer, eventually, next, or_timeout, text};

/// The number of delivery attempts that the [`IMMEDIATE_REDELIVERY`] options allow before a message
/// is dead-lettered.
const MAX_DELIVERIES: usize = 3;

/// The client must report a redelivery to the broker before running the handler. Otherwise a
/// handler could block the thread and crash the process before the report is sent. The delivery
/// count would never increase, and the message would be redelivered forever.
#[tokio::test]
async fn broker_is_notified_of_a_redelivery_even_if_the_handler_blocks_its_thread() {
    let peer = Peer::corriere().await;
    let (queue, factory, client) = (peer.queue("q"), peer.factory(""), IsolatedRuntime::start());
    peer.send_numbered(&queue, 2).await;
    let session = peer.session(Client).await;
    next(&session.create_consumer(&queue).await.unwrap()).await;
    session.close().await.unwrap();
    let (unblock, gate) = mpsc::channel::<()>();
    let gate = Mutex::new(gate);
    let destination = queue.clone();
    let listening = client.run(async move {
        let connection = factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection.create_session(Client).await.unwrap();
        let consumer = session
            .create_consumer_with_prefetch(&destination, 1)
            .await
            .unwrap();
        let blocking_handler = move |_| {
            let _ = gate.lock().unwrap().recv();
            async { Ok(()) }
        };
        consumer.set_message_listener(blocking_handler).unwrap();
        consumer
    });
    let _consumer = or_timeout(listening).await;

    // The broker dispatches the second message only after the first is marked as delivered.
    eventually("the broker to record the delivery", || {
        let stats = peer.stats(&queue);
        if stats.in_flight == 2 {
            Ok(())
        } else {
            Err(format!("{stats:?}"))
        }
    })
    .await;
    drop(unblock);
}

/// The parameters of a test in which a client batches its acks and crashes on a poison message.
#[derive(Clone, Copy, Debug)]
struct CrashScenario {
    options: &'static str,
    mode: AcknowledgeMode,
    is_durable: bool,
    /// The delivery mode of the message that precedes the poison message.
    preceding_mode: DeliveryMode,
}

const OPTIMIZED: CrashScenario = CrashScenario {
    options: "jms.prefetchPolicy.all=100&jms.optimizeAcknowledge=true&jms.optimizeAcknowledgeTimeOut=0",
    mode: Auto,
    is_durable: false,
    preceding_mode: DeliveryMode::Persistent,
};

const PIPELINED: CrashScenario = CrashScenario {
    options: "jms.prefetchPolicy.all=100",
    ..OPTIMIZED
};

const DUPS_OK: CrashScenario = CrashScenario {
    options: "jms.prefetchPolicy.all=100",
    mode: DupsOk,
    is_durable: true,
    ..OPTIMIZED
};

impl CrashScenario {
    async fn consumer(self, session: &Session, destination: &Destination) -> Consumer {
        let consumer = if self.is_durable {
            or_timeout(session.create_durable_consumer(destination, "audit")).await
        } else {
            or_timeout(session.create_consumer(destination)).await
        };
        consumer.unwrap()
    }

    fn options(self, peer: &Peer) -> String {
        format!(
            "{IMMEDIATE_REDELIVERY}&{}&{}",
            self.options,
            peer.client_id("deadly")
        )
    }

    /// Runs one client until it crashes on the poison message or receives the last message. Returns
    /// the texts of the messages that it received.
    async fn run_client(self, peer: &Peer, destination: &Destination) -> Vec<String> {
        let proxy = FaultProxy::start(peer.url()).await;
        let factory = format!("{}?{}", proxy.url(), self.options(peer));
        let factory = ConnectionFactory::from_url(&factory).unwrap();
        let connection = or_timeout(factory.create_connection()).await.unwrap();
        let session = or_timeout(connection.create_session(self.mode))
            .await
            .unwrap();
        let consumer = self.consumer(&session, destination).await;
        let (started_tx, mut started_rx) = unbounded_channel();
        let listener = move |delivery: Delivery| {
            let text = text(&delivery).to_owned();
            let is_poison = text == "deadly";
            started_tx.send(text).unwrap();
            async move {
                if is_poison {
                    std::future::pending().await
                } else {
                    Ok(())
                }
            }
        };
        consumer.set_message_listener(listener).unwrap();
        connection.start().unwrap();
        let mut handled = Vec::new();
        while !handled
            .last()
            .is_some_and(|text| text == "deadly" || text == "last")
        {
            handled.push(or_timeout(started_rx.recv()).await.unwrap());
        }
        if handled.last().is_some_and(|text| text == "last") {
            or_timeout(connection.close()).await.unwrap();
            return handled;
        }

        // A confirmed round trip proves that the broker has processed the earlier commands.
        let other_session = or_timeout(connection.create_session(Auto)).await.unwrap();
        or_timeout(other_session.create_consumer(&peer.queue("beside")))
            .await
            .unwrap();
        proxy.cut();
        peer.wait_until_none_in_flight(destination).await;
        handled
    }

    /// Sends four messages, the third of which crashes the client. Restarts the client until it
    /// receives the fourth message, and returns how many times the client was started.
    async fn count_runs(self) -> usize {
        let peer = Peer::corriere().await;
        let destination = if self.is_durable {
            peer.topic("deadly")
        } else {
            peer.queue("deadly")
        };
        {
            let connection = peer.connect(&self.options(&peer)).await;
            let session = or_timeout(connection.create_session(Auto)).await.unwrap();
            let consumer = self.consumer(&session, &destination).await;
            or_timeout(consumer.close()).await.unwrap();
            for (text, mode) in [
                ("one", DeliveryMode::Persistent),
                ("two", self.preceding_mode),
                ("deadly", DeliveryMode::Persistent),
                ("last", DeliveryMode::Persistent),
            ] {
                let options = SendOptions::default().with_delivery_mode(mode);
                or_timeout(session.send(&destination, &Message::from_text(text), &options))
                    .await
                    .unwrap();
            }
            or_timeout(connection.close()).await.unwrap();
        }
        let mut handled = Vec::new();
        for run in 1..=20 {
            let texts = self.run_client(&peer, &destination).await;
            let is_done = texts.last().is_some_and(|text| text == "last");
            handled.extend(texts);
            if is_done {
                for text in ["one", "two"] {
                    assert!(
                        handled.iter().any(|other| other == text),
                        "{self:?}: {handled:?}"
                    );
                }
                let letters = peer.dead_letters(&destination, 1).await;
                assert_eq!(text(&letters[0]), "deadly", "{self:?}: {handled:?}");
                let count = letters[0].property::<i32>("JMSXDeliveryCount").unwrap();
                assert_eq!(
                    count,
                    Some(i32::try_from(MAX_DELIVERIES).unwrap()),
                    "{self:?}: {handled:?}"
                );
                return run;
            }
        }
        panic!("{self:?} never reached the last message: {handled:?}");
    }
}

/// The client is expected to run `MAX_DELIVERIES + 2` times. The first crash only flags the
/// messages as redelivered. The next `MAX_DELIVERIES` crashes each increment the poison message's
/// delivery count, so the broker dead-letters it. The final run receives the message queued behind
/// it.
#[tokio::test]
async fn message_that_crashes_the_client_is_dead_lettered_when_acks_are_batched() {
    for scenario in [PIPELINED, OPTIMIZED, DUPS_OK] {
        assert_eq!(
            scenario.count_runs().await,
            1 + MAX_DELIVERIES + 1,
            "{scenario:?}"
        );
    }
}

#[tokio::test]
async fn poison_message_is_dead_lettered_even_if_it_follows_a_non_persistent_message() {
    for scenario in [OPTIMIZED, DUPS_OK] {
        let scenario = CrashScenario {
            preceding_mode: DeliveryMode::NonPersistent,
            ..scenario
        };
        assert!(
            scenario.count_runs().await <= 1 + MAX_DELIVERIES + 1,
            "{scenario:?}"
        );
    }
}
