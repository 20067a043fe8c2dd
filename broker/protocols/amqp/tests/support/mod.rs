//! Test helpers: a broker with an AMQP listener, and a client that exchanges raw frames with it.

#![allow(dead_code, reason = "each test binary uses a part of the helpers")]

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig, DestinationPolicy, DestinationStats};
use corriere_broker_amqp::Amqp;
use corriere_broker_net::{BrokerContext, Listener, Network};
use corriere_broker_store::MemoryStore;
use corriere_core::{Clock, ConnectionId, Destination};
use fe2o3_amqp_types::definitions::{self, Handle, Role};
use fe2o3_amqp_types::messaging::{DeliveryState, Source, Target, TargetArchetype};
pub(crate) use fe2o3_amqp_types::performatives::*;
use serde::{Deserialize, Serialize};
use serde_amqp::de::Deserializer;
use serde_amqp::read::IoReader;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const HANG_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const PROTOCOL_HEADER: &[u8] = b"AMQP\0\x01\0\0";

/// A broker that allows two immediate redeliveries. Its queue `bounded` holds ten messages.
pub(crate) struct Server {
    pub(crate) broker: Arc<Broker>,
    pub(crate) listener: Listener,
}

impl Server {
    pub(crate) async fn start(query: &str) -> Self {
        Self::start_on(query, Network::default()).await
    }

    pub(crate) async fn start_on(query: &str, network: Network) -> Self {
        let mut policy =
            DestinationPolicy::new(corriere_core::DestinationPattern::queue("bounded").unwrap());
        policy.limits.max_messages = Some(10);
        let mut config = BrokerConfig {
            dead_letter_non_persistent: Some(true),
            policies: vec![policy],
            ..BrokerConfig::default()
        };
        config.redelivery.maximum_redeliveries = Some(2);
        (config.redelivery.initial_delay, config.redelivery.delay) =
            (Duration::ZERO, Duration::ZERO);
        let name = ConnectionId::unique();
        let broker = Arc::new(
            Broker::start(
                name.as_str(),
                config,
                Arc::new(MemoryStore),
                Clock::system(),
            )
            .unwrap(),
        );
        let url = format!("amqp://127.0.0.1:0{query}");
        let listener = Listener::bind(&url, network.clone(), HANG_TIMEOUT, |_, options| {
            Amqp::new(
                BrokerContext {
                    provider: broker.clone(),
                    name: "test".into(),
                    network,
                },
                options,
            )
        });
        Self {
            listener: listener.await.unwrap(),
            broker,
        }
    }

    pub(crate) fn stats(&self, queue: &str) -> DestinationStats {
        self.broker
            .counts(&Destination::queue(queue).unwrap())
            .unwrap_or_default()
    }

    pub(crate) async fn wait_for(&self, queue: &str, condition: impl Fn(DestinationStats) -> bool) {
        let poll = async {
            while !condition(self.stats(queue)) {
                sleep(Duration::from_millis(2)).await;
            }
        };
        timeout(HANG_TIMEOUT, poll)
            .await
            .unwrap_or_else(|_| panic!("{queue}: {:?}", self.stats(queue)));
    }

    /// Sends `count` messages on a separate connection.
    pub(crate) async fn fill(&self, queue: &str, count: u32, message: &[u8]) {
        let mut peer = Peer::open(self).await;
        peer.attach(sender(0, queue)).await;
        for id in 0..count {
            assert!(peer.request(transfer(0, id), message).await.is_accepted());
        }
    }
}

/// A client with one session.
pub(crate) struct Peer(pub(crate) TcpStream);

impl Peer {
    /// Connects and sends the protocol header `header`. Returns the peer and the broker's protocol
    /// header.
    pub(crate) async fn connect(server: &Server, header: &[u8]) -> (Self, [u8; 8]) {
        let (mut socket, mut response) = (
            TcpStream::connect(server.listener.local_address())
                .await
                .unwrap(),
            [0; 8],
        );
        socket.set_nodelay(true).unwrap();
        socket.write_all(header).await.unwrap();
        timeout(HANG_TIMEOUT, socket.read_exact(&mut response))
            .await
            .unwrap()
            .unwrap();
        (Self(socket), response)
    }

    pub(crate) async fn open(server: &Server) -> Self {
        Self::open_with(server, open()).await
    }

    /// Opens a connection and begins a session in the first write, as pipelining clients do.
    pub(crate) async fn open_with(server: &Server, open: Open) -> Self {
        Self::connect(
            server,
            &[
                PROTOCOL_HEADER,
                &frame(&encode(&open)),
                &frame(&encode(&begin())),
            ]
            .concat(),
        )
        .await
        .0
    }

    pub(crate) async fn send(&mut self, performative: impl Serialize, payload: &[u8]) {
        self.send_on(0, performative, payload).await;
    }

    pub(crate) async fn send_on(
        &mut self,
        channel: u16,
        performative: impl Serialize,
        payload: &[u8],
    ) {
        let mut frame = frame(&[&encode(&performative), payload].concat());
        frame[6..8].copy_from_slice(&channel.to_be_bytes());
        self.0.write_all(&frame).await.unwrap();
    }

    pub(crate) async fn read_body(&mut self) -> Vec<u8> {
        let size = timeout(HANG_TIMEOUT, self.0.read_u32())
            .await
            .unwrap()
            .unwrap();
        let mut rest = vec![0; size as usize - 4];
        self.0.read_exact(&mut rest).await.unwrap();
        rest.split_off(4)
    }

    /// Returns the next performative and its payload.
    pub(crate) async fn next(&mut self) -> (Performative, Vec<u8>) {
        // The broker sends a heartbeat after 30 s without output.
        for _ in 0..4 {
            let body = self.read_body().await;
            let mut rest = &body[..];
            if !rest.is_empty() {
                return (
                    Performative::deserialize(&mut Deserializer::new(IoReader::new(&mut rest)))
                        .unwrap(),
                    rest.to_vec(),
                );
            }
        }
        panic!("the broker sends only heartbeats");
    }

    /// Skips frames until `select` returns a value. Fails if the broker detaches a link or closes
    /// first.
    pub(crate) async fn find<T>(
        &mut self,
        mut select: impl FnMut(Performative, Vec<u8>) -> Option<T>,
    ) -> T {
        loop {
            let (performative, payload) = self.next().await;
            if let Some(found) = select(performative.clone(), payload) {
                return found;
            }
            assert!(
                !matches!(
                    performative,
                    Performative::Detach(_) | Performative::Close(_)
                ),
                "{performative:?}"
            );
        }
    }

    pub(crate) async fn attach(&mut self, attach: Attach) {
        self.send(attach, &[]).await;
        self.find(|it, _| matches!(it, Performative::Attach(_)).then_some(()))
            .await;
    }

    /// Sends a message and returns its outcome.
    pub(crate) async fn request(&mut self, transfer: Transfer, message: &[u8]) -> DeliveryState {
        self.send(transfer, message).await;
        self.outcome().await
    }

    pub(crate) async fn outcome(&mut self) -> DeliveryState {
        self.find(|it, _| {
            if let Performative::Disposition(it) = it {
                it.state
            } else {
                None
            }
        })
        .await
    }

    pub(crate) async fn receive(&mut self) -> (Transfer, Vec<u8>) {
        self.find(|it, payload| {
            if let Performative::Transfer(it) = it {
                Some((it, payload))
            } else {
                None
            }
        })
        .await
    }

    pub(crate) async fn settle(&mut self, first: u32, last: u32, state: DeliveryState) {
        self.send(
            Disposition {
                role: Role::Receiver,
                first,
                last: Some(last),
                settled: true,
                state: Some(state),
                batchable: false,
            },
            &[],
        )
        .await;
    }

    pub(crate) async fn expect_detach(&mut self, expected: &str) {
        assert_error(
            &self
                .find(|it, _| {
                    if let Performative::Detach(it) = it {
                        it.error
                    } else {
                        None
                    }
                })
                .await,
            expected,
        );
    }

    pub(crate) async fn expect_close(mut self, expected: &str) {
        assert_error(
            &self
                .find(|it, _| {
                    if let Performative::Close(it) = it {
                        it.error
                    } else {
                        None
                    }
                })
                .await,
            expected,
        );
        self.expect_end_of_stream().await;
    }

    pub(crate) async fn expect_end_of_stream(mut self) {
        assert!(
            timeout(HANG_TIMEOUT, self.0.read_u8())
                .await
                .unwrap()
                .is_err()
        );
    }
}

fn assert_error(error: &definitions::Error, expected: &str) {
    assert!(
        format!("{error:?}").contains(expected),
        "expected `{expected}`, got {error:?}"
    );
}

pub(crate) fn assert_rejected(state: DeliveryState, expected: &str) {
    let DeliveryState::Rejected(rejected) = state else {
        panic!("expected `{expected}`, got {state:?}")
    };
    assert_error(&rejected.error.unwrap(), expected);
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_amqp::to_vec(value).unwrap()
}

pub(crate) fn frame(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 8).to_be_bytes(), b"\x02\0\0\0", body].concat()
}

/// Returns a message with one data section of `size` bytes.
pub(crate) fn data(size: u32) -> Vec<u8> {
    b"\0\x53\x75\xb0"
        .iter()
        .copied()
        .chain(size.to_be_bytes())
        .chain((0..size).map(|it| it as u8))
        .collect()
}

// The performatives have no `Default`, so these functions decode a value with only its mandatory
// fields.

pub(crate) fn open() -> Open {
    serde_amqp::from_slice(b"\0\x53\x10\xc0\x07\x01\xa1\x04peer").unwrap()
}

pub(crate) fn begin() -> Begin {
    serde_amqp::from_slice(b"\0\x53\x11\xc0\x05\x04\x40\x43\x43\x43").unwrap()
}

pub(crate) fn sender(handle: u32, address: &str) -> Attach {
    let target = TargetArchetype::Target(Target {
        address: Some(address.into()),
        ..Target::default()
    });
    let minimal = serde_amqp::from_slice(b"\0\x53\x12\xc0\x05\x03\xa1\0\x43\x42").unwrap();
    Attach {
        name: format!("link-{handle}"),
        handle: Handle(handle),
        target: Some(Box::new(target)),
        ..minimal
    }
}

pub(crate) fn receiver(handle: u32, address: &str) -> Attach {
    let source = Source {
        address: Some(address.into()),
        ..Source::default()
    };
    Attach {
        role: Role::Receiver,
        source: Some(Box::new(source)),
        ..sender(handle, "")
    }
}

pub(crate) fn transfer(handle: u32, id: u32) -> Transfer {
    let minimal = serde_amqp::from_slice(b"\0\x53\x14\xc0\x02\x01\x43").unwrap();
    Transfer {
        handle: Handle(handle),
        delivery_id: Some(id),
        ..minimal
    }
}

/// Builds a `flow` frame that opens the session window and grants credit to the link `handle`.
/// `total` counts all messages since the link was attached.
pub(crate) fn credit(handle: u32, total: u32) -> Flow {
    let minimal = serde_amqp::from_slice(b"\0\x53\x13\xc0\x05\x04\x40\x43\x43\x43").unwrap();
    Flow {
        handle: Some(Handle(handle)),
        link_credit: Some(total),
        incoming_window: u32::MAX,
        ..minimal
    }
}
