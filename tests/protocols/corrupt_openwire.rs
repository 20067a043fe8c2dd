//! Corrupts recorded client traffic by truncating it or flipping bits, then replays it against an
//! acceptor. Other connections must keep working, and memory use must stay bounded.
//!
//! `CORRIERE_CASES` sets the number of cases (default 2,000; 0 runs all). `CORRIERE_SEED` selects
//! the first case.

#[allow(dead_code, reason = "shared with the main OpenWire tests")]
#[path = "openwire/peer.rs"]
mod peer;
#[allow(dead_code, reason = "shared with the main OpenWire tests")]
#[path = "openwire/server.rs"]
mod server;

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use corriere_activemq::{Structure, WireFormat};
use corriere_broker_net::driver::Limits;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use peer::queue;
use server::{Server, broker_config, with_limits};

use crate::{MEASUREMENT, MEMORY};

/// The maximum memory that the process, including the broker, may allocate while one corrupted
/// conversation is replayed.
const MAX_PEAK_BYTES: usize = 8 * 1024 * 1024;

/// Limit on the memory still allocated after a broker has stopped.
const MAX_LEAKED_BYTES: usize = 512 * 1024;

/// The number of cases to run on each broker. The broker is replaced periodically because corrupt
/// frames leave messages in arbitrary queues.
const CASES_PER_BROKER: usize = 500;

#[derive(Clone, Copy, Debug)]
enum Corruption {
    /// Disconnect in the middle of the frame.
    Truncate,
    /// XOR one byte with this mask.
    Flip(u8),
}

const CORRUPTIONS: [Corruption; 4] = [
    Corruption::Truncate,
    Corruption::Flip(0xff),
    Corruption::Flip(0x01),
    Corruption::Flip(0x80),
];

#[test]
fn corrupt_client_traffic_neither_affects_other_clients_nor_exhausts_memory() {
    let _measurement = MEASUREMENT.blocking_lock();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(run_all());
}

async fn run_all() {
    let conversations = conversations();
    let positions = positions(&conversations);
    let all = positions.len() * CORRUPTIONS.len();
    let requested = env_number("CORRIERE_CASES").unwrap_or(2_000);
    let count = if requested == 0 {
        all
    } else {
        requested.min(all)
    };
    let first = env_number("CORRIERE_SEED").unwrap_or(0);
    let cases: Vec<(Position, Corruption)> = (0..count)
        .map(|case| (first + case * (all / count)) % all)
        .map(|chosen| {
            (
                positions[chosen / CORRUPTIONS.len()],
                CORRUPTIONS[chosen % CORRUPTIONS.len()],
            )
        })
        .collect();

    // Warm up, to exclude one-time allocations.
    run_cases(&conversations, &[]).await;
    let before = MEMORY.current_usage();
    for batch in cases.chunks(CASES_PER_BROKER) {
        run_cases(&conversations, batch).await;
        let leaked = MEMORY.current_usage().saturating_sub(before);
        assert!(leaked < MAX_LEAKED_BYTES, "{leaked} bytes leaked");
    }
}

/// Starts a new broker and acceptor, and replays one corrupted conversation for each entry in
/// `cases`.
async fn run_cases(conversations: &[Vec<Vec<u8>>], cases: &[(Position, Corruption)]) {
    let options = with_limits(Limits {
        close_linger: Duration::from_millis(50),
        ..Limits::default()
    });
    let server =
        Server::start_with("?wireFormat.maxFrameSize=1000000", broker_config(), options).await;
    let mut bystander = server.client().await;
    bystander.open_and_send(&queue("bystander"), &[]).await;
    bystander.consumer((1, 1), &queue("bystander"), 10).await;
    for conversation in conversations {
        replay(&server, conversation).await;
    }

    for (number, (position, corruption)) in cases.iter().enumerate() {
        let corrupted = corrupted(conversations, *position, *corruption);
        MEMORY.reset_peak_usage();
        let start = MEMORY.current_usage();
        replay(&server, &corrupted).await;
        let peak = MEMORY.peak_usage().saturating_sub(start);
        assert!(
            peak < MAX_PEAK_BYTES,
            "{corruption:?} at {position:?}: {peak} bytes"
        );
        if number % 50 == 0 {
            bystander.send(&queue("bystander"), &["undisturbed"]).await;
            let dispatch = bystander.dispatches(&["undisturbed"]).await.remove(0);
            bystander.settle(&dispatch).await;
        }
    }
    server.acceptor.stop().await;
    server.broker.stop();
}

#[derive(Clone, Copy, Debug)]
struct Position {
    conversation: usize,
    frame: usize,
    byte: usize,
}

/// Returns the position of every byte in `conversations` at which the test injects a fault.
fn positions(conversations: &[Vec<Vec<u8>>]) -> Vec<Position> {
    let mut positions = Vec::new();
    for (conversation, frames) in conversations.iter().enumerate() {
        for (frame, bytes) in frames.iter().enumerate() {
            // Large frames consist mostly of one long string, so sampling them is enough.
            let bytes = (0..bytes.len()).step_by(bytes.len() / 2_000 + 1);
            positions.extend(bytes.map(|byte| Position {
                conversation,
                frame,
                byte,
            }));
        }
    }
    positions
}

/// Copies the recorded conversation that `position` points to, and applies `corruption` at that
/// position.
fn corrupted(
    conversations: &[Vec<Vec<u8>>],
    position: Position,
    corruption: Corruption,
) -> Vec<Vec<u8>> {
    let mut frames = conversations[position.conversation].clone();
    match corruption {
        Corruption::Truncate => {
            frames.truncate(position.frame + 1);
            frames[position.frame].truncate(position.byte);
        }
        Corruption::Flip(mask) => frames[position.frame][position.byte] ^= mask,
    }
    frames
}

fn env_number(variable: &str) -> Option<usize> {
    std::env::var(variable)
        .ok()
        .map(|number| number.parse().unwrap())
}

/// Loads the recorded client traffic as one list of length-prefixed frames per connection. User
/// names and passwords are stripped from the frames.
fn conversations() -> Vec<Vec<Vec<u8>>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../providers/activemq/tests/recorded/conversation-v12.txt");
    let text = std::fs::read_to_string(path).unwrap();
    let recorded = WireFormat {
        stack_traces: true,
        ..WireFormat::default()
    };
    let mut conversations: Vec<Vec<Vec<u8>>> = Vec::new();
    for digits in text.lines().filter_map(|line| line.strip_prefix("> ")) {
        let digits = digits.as_bytes().chunks(2);
        let bytes =
            digits.map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap());
        let mut structure = recorded.decode(&bytes.collect::<Bytes>()).unwrap().unwrap();
        if let Structure::ConnectionInfo(info) = &mut structure {
            (info.user_name, info.password) = (None, None);
        }
        if matches!(structure, Structure::WireFormatInfo(_)) {
            conversations.push(Vec::new());
        }
        // Re-encode without stack traces, which the acceptor does not negotiate.
        let mut frame = Vec::new();
        WireFormat::default()
            .encode(&structure, &mut frame)
            .unwrap();
        conversations.last_mut().unwrap().push(frame);
    }

    assert!(
        conversations.iter().map(Vec::len).sum::<usize>() > 100,
        "{conversations:?}"
    );
    conversations
}

/// Sends `frames` over a new TCP connection, shuts down the write half, and waits for the acceptor
/// to close the connection.
async fn replay(server: &Server, frames: &[Vec<u8>]) {
    let stream = TcpStream::connect(server.acceptor.local_address())
        .await
        .unwrap();
    let (mut read, mut write) = stream.into_split();
    let send = async {
        for frame in frames {
            // The acceptor may already have closed the connection.
            if write.write_all(frame).await.is_err() {
                break;
            }
        }
        let _ = write.shutdown().await;
    };
    let receive = async {
        let mut scratch = vec![0; 16 * 1024];
        while matches!(read.read(&mut scratch).await, Ok(1..)) {}
    };
    let both = async { tokio::join!(send, receive) };
    timeout(Duration::from_secs(120), both)
        .await
        .expect("acceptor should close the connection");
}
