//! Tests of members that use different versions of the protocol.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use corriere_broker_journal::JournalOptions;
use corriere_broker_replication::{Node, Options};
use corriere_broker_simulation::SimFileSystem;

use crate::workload::{DEADLINE, free_port, wait_for};

#[test]
fn caller_with_another_protocol_version_is_told_why_it_is_refused() {
    let mut journal = JournalOptions::new("/data");
    journal.max_file_length = 64 << 10;
    let (_node, address) = wait_for("a port is free", || {
        let address = format!("127.0.0.1:{}", free_port());
        let options = Options::new("a", vec![format!("a={address}").parse().unwrap()]);
        Some((
            Node::start(Arc::new(SimFileSystem::new()), journal.clone(), options).ok()?,
            address,
        ))
    });
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();

    // Two frames of one byte: the version 99, and a greeting that this version could not decode.
    let mut frames = Vec::new();
    for value in [99_u8, 0xc0] {
        frames.extend(1_u32.to_le_bytes());
        frames.extend(crc32c::crc32c(&[value]).to_le_bytes());
        frames.push(value);
    }

    socket.write_all(&frames).unwrap();
    let mut reply = Vec::new();
    socket.read_to_end(&mut reply).unwrap();
    let reply = String::from_utf8_lossy(&reply);
    assert!(
        reply.contains("member `a` uses version 5 of the replication protocol"),
        "{reply}"
    );
    assert!(reply.contains("uses version 99"), "{reply}");
}
