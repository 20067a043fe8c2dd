//! Link credit, session windows and multi-frame transfers.

use corriere_broker_net::{Network, NetworkOptions};
use corriere_core::quota::{Quotas, Resource};
use fe2o3_amqp_types::definitions::{Handle, SenderSettleMode};

use crate::support::*;

#[tokio::test]
async fn drain_delivers_the_whole_backlog_before_discarding_unused_credit() {
    let server = Server::start("").await;
    server.fill("orders", 100, &data(50_000)).await;
    let mut peer = Peer::open(&server).await;
    peer.attach(receiver(0, "orders")).await;
    peer.send(
        Flow {
            drain: true,
            ..credit(0, 150)
        },
        &[],
    )
    .await;
    for _ in 0..100 {
        assert!(matches!(peer.next().await.0, Performative::Transfer(_)));
    }

    let Performative::Flow(flow) = peer.next().await.0 else {
        panic!("expected a flow")
    };
    assert_eq!(
        (flow.delivery_count, flow.link_credit, flow.drain),
        (Some(150), Some(0), true)
    );
    server.fill("orders", 1, &data(1)).await;
    assert_eq!(server.stats("orders").in_flight, 100);
}

#[tokio::test]
async fn revoking_link_credit_requeues_messages_not_yet_sent_to_the_client() {
    let server = Server::start("").await;
    server.fill("orders", 5, &data(1)).await;
    let mut peer = Peer::open(&server).await;
    peer.attach(receiver(0, "orders")).await;
    peer.send(
        Flow {
            incoming_window: 1,
            ..credit(0, 10)
        },
        &[],
    )
    .await;
    peer.receive().await;
    server
        .wait_for("orders", |stats| stats.in_flight == 5)
        .await;
    peer.send(credit(0, 1), &[]).await;
    server
        .wait_for("orders", |stats| stats.in_flight == 1)
        .await;
}

#[tokio::test]
async fn large_message_respects_the_frame_size_and_the_session_window() {
    let (server, message) = (Server::start("").await, data(1_000));
    server.fill("orders", 1, &message).await;
    let mut peer = Peer::open_with(
        &server,
        Open {
            max_frame_size: MaxFrameSize(512),
            ..open()
        },
    )
    .await;
    peer.attach(receiver(0, "orders")).await;
    let mut received = Vec::new();
    for incoming_window in 1..=3 {
        peer.send(
            Flow {
                incoming_window,
                echo: true,
                ..credit(0, 1)
            },
            &[],
        )
        .await;
        assert!(
            matches!(peer.next().await.0, Performative::Flow(_)),
            "the broker exceeded the window"
        );
        let (transfer, payload) = peer.receive().await;
        assert_eq!(transfer.more, incoming_window < 3);
        received.extend(payload);
    }
    assert!(received.ends_with(&message));
}

#[tokio::test]
async fn aborted_delivery_is_discarded() {
    let server = Server::start("").await;
    let mut peer = Peer::open(&server).await;
    peer.attach(sender(0, "orders")).await;
    peer.send(
        Transfer {
            more: true,
            ..transfer(0, 0)
        },
        &data(10)[..12],
    )
    .await;
    peer.send(
        Transfer {
            aborted: true,
            ..transfer(0, 0)
        },
        &[],
    )
    .await;
    assert!(peer.request(transfer(0, 1), &data(1)).await.is_accepted());
    assert_eq!(server.stats("orders").enqueued, 1);
}

#[tokio::test]
async fn new_producer_gets_little_credit_until_its_message_size_is_known() {
    let server = Server::start("").await;
    let mut peer = Peer::open(&server).await;
    let link_credit = |performative, _| match performative {
        Performative::Flow(flow) => flow.link_credit,
        _ => None,
    };
    peer.attach(sender(0, "orders")).await;
    assert_eq!(peer.find(link_credit).await, 8);
    peer.send(transfer(0, 0), &data(1)).await;
    assert!(peer.find(link_credit).await > 1_000);
}

#[tokio::test]
async fn full_queue_blocks_only_the_link_that_sends_to_it() {
    let server = Server::start("").await;
    server.fill("bounded", 10, &data(1)).await;
    let mut peer = Peer::open(&server).await;
    peer.attach(sender(0, "bounded")).await;
    let Performative::Flow(Flow {
        link_credit: Some(granted),
        ..
    }) = peer.next().await.0
    else {
        panic!("expected credit")
    };
    for id in 0..=granted {
        peer.send(
            Transfer {
                settled: Some(true),
                ..transfer(0, id)
            },
            &data(1),
        )
        .await;
    }
    peer.expect_detach("TransferLimitExceeded").await;
    peer.attach(sender(1, "orders")).await;
    assert!(
        peer.request(transfer(1, granted + 1), &data(1))
            .await
            .is_accepted()
    );
    drop(peer);

    let mut consumer = Peer::open(&server).await;
    consumer
        .attach(Attach {
            snd_settle_mode: SenderSettleMode::Settled,
            ..receiver(0, "bounded")
        })
        .await;
    consumer.send(credit(0, 1_000), &[]).await;
    server
        .wait_for("bounded", |stats| {
            stats.acknowledged == u64::from(10 + granted)
        })
        .await;
}

#[tokio::test]
async fn stalled_sessions_hold_a_limited_number_of_large_messages() {
    const SESSIONS: u16 = 6;
    let (server, message) = (Server::start("").await, data(5 << 20));
    let mut peer = Peer::open(&server).await;
    peer.attach(sender(0, "orders")).await;
    for id in 0..SESSIONS.into() {
        for part in message.chunks(60_000) {
            peer.send(
                Transfer {
                    more: true,
                    ..transfer(0, id)
                },
                part,
            )
            .await;
        }
        assert!(peer.request(transfer(0, id), &[]).await.is_accepted());
    }
    for channel in 1..=SESSIONS {
        peer.send_on(channel, begin(), &[]).await;
        peer.send_on(channel, receiver(0, "orders"), &[]).await;
        peer.send_on(
            channel,
            Flow {
                incoming_window: 1,
                ..credit(0, 1)
            },
            &[],
        )
        .await;
    }
    // Four messages exceed the limit of 16 MiB.
    for _ in 0..4 {
        peer.receive().await;
    }
    server
        .wait_for("orders", |stats| stats.in_flight == u64::from(SESSIONS))
        .await;
    for _ in 0..3 {
        peer.send(
            Flow {
                handle: None,
                echo: true,
                ..credit(0, 0)
            },
            &[],
        )
        .await;
        let is_flow = |it, _| match it {
            Performative::Transfer(_) => panic!("the broker started a fifth message"),
            Performative::Flow(_) => Some(()),
            _ => None,
        };
        peer.find(is_flow).await;
    }

    // Detaching a link or finishing a message lets the next session start.
    peer.send_on(
        1,
        Detach {
            handle: Handle(0),
            closed: true,
            error: None,
        },
        &[],
    )
    .await;
    peer.find(|it, _| matches!(it, Performative::Detach(_)).then_some(()))
        .await;
    peer.receive().await;
    peer.send_on(2, credit(0, 1), &[]).await;
    while peer.receive().await.0.more {}
    assert!(peer.receive().await.0.more);
}

#[tokio::test]
async fn incomplete_messages_stay_charged_and_do_not_block_a_message_within_the_fair_share() {
    let network = Network::new(NetworkOptions {
        quotas: Quotas {
            limits: [(Resource::BufferedBytes, 4 << 20)].into(),
            ..Quotas::default()
        },
        ..NetworkOptions::default()
    });
    let server = Server::start_on("", network.clone()).await;
    let start_message = async |peer: &mut Peer, handle, message: &[u8]| {
        peer.attach(sender(handle, "orders")).await;
        for part in message.chunks(60_000) {
            peer.send(
                Transfer {
                    more: true,
                    ..transfer(handle, handle)
                },
                part,
            )
            .await;
        }
    };
    let mut parked = [Peer::open(&server).await, Peer::open(&server).await];
    for peer in &mut parked {
        start_message(peer, 0, &data(3 << 20)).await;
        // Completing a message on another link must not free the memory of the first.
        start_message(peer, 1, &data(10)).await;
        assert!(peer.request(transfer(1, 1), &[]).await.is_accepted());
    }

    let mut bystander = Peer::open(&server).await;
    start_message(&mut bystander, 0, &data(900_000)).await;
    assert!(bystander.request(transfer(0, 0), &[]).await.is_accepted());
    assert!(network.buffered_bytes()[0].1 >= 6 << 20);
}
