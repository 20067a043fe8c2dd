//! Tests that hostile clients receive an error, cannot make the broker use much memory, and do not
//! affect other clients.
//!
//! This binary has a single test, because memory use is measured for the whole process.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

#[path = "../support/mod.rs"]
mod support;

use peak_alloc::PeakAlloc;
use support::*;
use tokio::io::AsyncWriteExt;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

const MAX_GROWTH_BYTES: usize = 4 * 1024 * 1024;

#[tokio::test]
async fn hostile_clients_cannot_exhaust_memory_or_disrupt_other_clients() {
    let server = Server::start("?wireFormat.maxFrameSize=500000").await;
    server.fill("backlog", 500, &data(60_000)).await;
    let mut bystander = Peer::open(&server).await;
    bystander.attach(sender(0, "orders")).await;
    let baseline = MEMORY.current_usage();
    MEMORY.reset_peak_usage();

    // This client grants unlimited credit and never reads.
    let mut stalled = Peer::open(&server).await;
    stalled.attach(receiver(0, "backlog")).await;
    stalled.send(credit(0, u32::MAX), &[]).await;
    server
        .wait_for("backlog", |stats| stats.in_flight > 0)
        .await;
    send_invalid_frames(&server).await;
    send_invalid_messages(&server).await;
    send_endless_message(&server).await;

    assert!(
        bystander
            .request(transfer(0, 0), &data(1))
            .await
            .is_accepted()
    );
    assert_eq!(server.stats("orders").enqueued, 1);
    assert!(server.stats("backlog").in_flight < 500);
    let growth = MEMORY.peak_usage() - baseline;
    assert!(growth < MAX_GROWTH_BYTES, "memory grew by {growth} bytes");
}

fn list(count: u32, elements: &[u8]) -> Vec<u8> {
    [
        &[0xd0][..],
        &(elements.len() as u32 + 4).to_be_bytes(),
        &count.to_be_bytes(),
        elements,
    ]
    .concat()
}

/// Returns malformed values and the errors that they cause.
fn invalid_values() -> [(Vec<u8>, &'static str); 7] {
    [
        (b"\xb1\xff\xff\xff\xff".to_vec(), "truncated"),
        (list(u32::MAX, b"\x40"), "truncated"),
        (b"\xf0\0\0\0\x05\xff\xff\xff\xff\x80".to_vec(), "truncated"),
        (b"\xc1\x02\x01\x40".to_vec(), "key without a value"),
        (b"\xa1\x01\xff".to_vec(), "utf-8"),
        (vec![0; 60_000], "nested"),
        (
            (0..6_000).fold(vec![0x45], |inner, _| list(1, &inner)),
            "nested",
        ),
    ]
}

async fn send_invalid_frames(server: &Server) {
    let open_with =
        |count, fields: &[u8]| frame(&[b"\0\x53\x10", &list(count, fields)[..]].concat());
    let frames = [
        (
            b"\xff\xff\xff\xff\x02\0\0\0".to_vec(),
            "exceeds the max-frame-size",
        ),
        (b"\0\0\0\x04\x02\0\0\0".to_vec(), "invalid frame header"),
        (b"\0\0\0\x08\xff\0\0\0".to_vec(), "invalid frame header"),
        (frame(&[0; 100])[..50].to_vec(), "frame is truncated"),
        (frame(b"\0\x53\x99\x45"), "DecodeError"),
        (frame(&encode(&transfer(7, 0))), "UnattachedHandle"),
        (
            frame(&encode(&sender(0, "orders"))).repeat(2),
            "HandleInUse",
        ),
        // A decoder that does not skip the element type of the empty array reads a length of 1 GiB
        // next.
        (
            open_with(10, b"\xa1\0\x40\x40\x40\x40\xe0\x02\0\xb3\x40\x40\x40\x40"),
            "already open",
        ),
    ];
    for (bytes, expected) in frames
        .into_iter()
        .chain(invalid_values().map(|(value, error)| (open_with(1, &value), error)))
    {
        let mut peer = Peer::open(server).await;
        peer.0.write_all(&bytes).await.unwrap();
        peer.0.shutdown().await.unwrap();
        peer.expect_close(expected).await;
    }
}

async fn send_invalid_messages(server: &Server) {
    let mut peer = Peer::open(server).await;
    peer.attach(sender(0, "orders")).await;
    for (id, (value, expected)) in (0..).zip(invalid_values()) {
        assert_rejected(
            peer.request(transfer(0, id), &[b"\0\x53\x77", &value[..]].concat())
                .await,
            expected,
        );
    }
}

async fn send_endless_message(server: &Server) {
    let (mut peer, part) = (Peer::open(server).await, data(60_000));
    peer.attach(sender(0, "orders")).await;
    for _ in 0..300 {
        peer.send(
            Transfer {
                more: true,
                ..transfer(0, 0)
            },
            &part,
        )
        .await;
    }
    peer.expect_detach("MessageSizeExceeded").await;
}
