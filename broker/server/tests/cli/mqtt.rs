//! Checks that MQTT sessions and exactly-once delivery survive `kill -9`, with a client that sends
//! single packets.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::support::Server;

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
/// `PUBLISH` with `QoS` 2.
const PUBLISH: u8 = 0x34;
const DUPLICATE: u8 = 0x08;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const TOPIC: &[u8] = b"\0\x06orders";

/// An MQTT 3.1.1 connection with a persistent session. All of its packets are shorter than 128
/// bytes.
struct Connection {
    socket: TcpStream,
    is_resumed: bool,
}

impl Connection {
    fn open(address: &str, client_id: &str) -> io::Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        let mut connection = Self {
            socket,
            is_resumed: false,
        };
        connection.send(
            CONNECT,
            &[
                b"\0\x04MQTT\x04\0\0\0\0",
                &[client_id.len() as u8],
                client_id.as_bytes(),
            ],
        )?;
        let (kind, body) = connection.read()?;
        if kind != CONNACK || body[1] != 0 {
            return Err(io::Error::other(format!(
                "the connection was refused: {body:?}"
            )));
        }
        connection.is_resumed = body[0] == 1;
        Ok(connection)
    }

    fn send(&mut self, kind: u8, parts: &[&[u8]]) -> io::Result<()> {
        let body = parts.concat();
        self.socket
            .write_all(&[vec![kind, body.len() as u8], body].concat())
    }

    fn read(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut header = [0_u8; 2];
        self.socket.read_exact(&mut header)?;
        let mut body = vec![0; usize::from(header[1])];
        self.socket.read_exact(&mut body)?;
        Ok((header[0], body))
    }

    fn request(&mut self, kind: u8, parts: &[&[u8]], response: (u8, &[u8])) -> io::Result<()> {
        self.send(kind, parts)?;
        let (kind, body) = self.read()?;
        assert_eq!((kind, &body[..]), response);
        Ok(())
    }
}

/// Repeats `exchange` on new connections until it completes, because an election can interrupt it
/// at any time.
fn complete(
    addresses: &[String],
    client_id: &str,
    mut exchange: impl FnMut(Connection) -> io::Result<()>,
) {
    let start = Instant::now();
    for address in addresses.iter().cycle() {
        let Err(error) = Connection::open(address, client_id).and_then(&mut exchange) else {
            return;
        };
        assert!(
            start.elapsed() < Duration::from_secs(120),
            "{client_id}: {error}"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn publish(addresses: &[String], kind: u8, text: &str) {
    complete(addresses, "publisher", |mut connection| {
        connection.request(kind, &[TOPIC, &[0, 1], text.as_bytes()], (PUBREC, &[0, 1]))
    });
}

fn release(addresses: &[String]) {
    complete(addresses, "publisher", |mut connection| {
        connection.request(PUBREL, &[&[0, 1]], (PUBCOMP, &[0, 1]))
    });
}

/// The receiving side of `QoS` 2, which recognises a repetition only by its packet id.
#[derive(Default)]
struct Subscriber {
    unreleased: BTreeSet<Vec<u8>>,
    received: Vec<String>,
}

impl Subscriber {
    /// Receives up to the message `last`, and leaves that one unacknowledged.
    fn receive(&mut self, addresses: &[String], last: &str) {
        complete(addresses, "subscriber", |mut connection| {
            assert!(connection.is_resumed, "the session was lost");
            while !self.received.iter().any(|text| text == last) {
                let (kind, body) = connection.read()?;
                if kind == PUBREL {
                    self.unreleased.remove(&body);
                    connection.send(PUBCOMP, &[&body[..]])?;
                    continue;
                }
                assert_eq!(kind & !DUPLICATE, PUBLISH);
                let (id, payload) = body[TOPIC.len()..].split_at(2);
                if self.unreleased.insert(id.to_vec()) {
                    self.received
                        .push(String::from_utf8_lossy(payload).into_owned());
                }
                if payload != last.as_bytes() {
                    connection.send(PUBREC, &[id])?;
                }
            }
            Ok(())
        });
    }
}

/// Calls `crash` with exchanges unfinished in both directions. It returns the addresses to use from
/// then on.
pub(crate) fn check_exactly_once(addresses: &[String], mut crash: impl FnMut() -> Vec<String>) {
    complete(addresses, "subscriber", |mut connection| {
        connection.request(SUBSCRIBE, &[&[0, 1], TOPIC, &[2]], (SUBACK, &[0, 1, 2]))
    });
    publish(addresses, PUBLISH, "first");
    release(addresses);
    publish(addresses, PUBLISH, "second");
    let mut subscriber = Subscriber::default();
    subscriber.receive(addresses, "second");

    // The publisher acts as if it had missed `PUBREC`.
    let addresses = crash();
    publish(&addresses, PUBLISH | DUPLICATE, "second");
    release(&addresses);
    publish(&addresses, PUBLISH, "third");
    release(&addresses);

    // The packet id was released, so it now belongs to a new message.
    let addresses = crash();
    publish(&addresses, PUBLISH, "fourth");
    subscriber.receive(&addresses, "fourth");
    assert_eq!(subscriber.received, ["first", "second", "third", "fourth"]);
}

#[test]
fn exactly_once_delivery_survives_kill_9() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = None;
    let mut restart = || {
        drop(server.take());
        let server = server.insert(Server::start(
            directory.path(),
            "--listen mqtt://127.0.0.1:0",
        ));
        vec![server.urls[1].trim_start_matches("mqtt://").to_owned()]
    };
    let addresses = restart();
    check_exactly_once(&addresses, restart);
}

#[test]
fn export_reports_what_it_omits_of_mqtt_and_its_queues_are_imported_durably() {
    let directory = tempfile::tempdir().unwrap();
    let source = Server::start(directory.path(), "--listen mqtt://127.0.0.1:0");
    complete(
        &[source.urls[1].trim_start_matches("mqtt://").to_owned()],
        "device",
        |mut connection| {
            let filters: [&[u8]; 4] = [&[0, 1], TOPIC, &[1], b"\0\x0f$share/g/orders\x01"];
            connection.request(SUBSCRIBE, &filters, (SUBACK, &[0, 1, 1, 1]))
        },
    );
    source.run("queues create empty", 0);
    source.run("send topic://orders for-the-device", 0);
    source.run("send invoices held", 0);
    source.run("queues pause invoices", 0);
    assert!(
        source
            .run("export all.jsonl", 1)
            .contains("omits 2 MQTT session(s) or shared")
    );

    let target = Server::start(directory.path(), "--data target");
    assert!(
        target
            .run("import all.jsonl", 0)
            .contains("Imported 1 message(s)")
    );
    drop(target);
    let target = Server::start(directory.path(), "--data target");
    target.run("queues show empty", 0);
    assert_eq!(target.json("queues show invoices")["paused"], true);
}
