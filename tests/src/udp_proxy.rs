//! Carries one OpenWire TCP connection over UDP as ActiveMQ's Java client would, through a faulty
//! network.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::random::Random;

const FRAGMENT_BYTES: usize = 4_082;
/// Far more than the Java client keeps, so that no test depends on how soon the broker notices a
/// gap.
const REPLAY_COUNT: usize = 1_024;

/// Returns the address of a proxy for one connection to `broker`. With a seed, it loses, duplicates
/// and reorders datagrams.
///
/// # Panics
/// Panics if a socket cannot be opened.
pub async fn start(broker: SocketAddr, fault_seed: Option<u64>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port should be free");
    let socket = UdpSocket::bind("127.0.0.1:0")
        .await
        .expect("a port should be free");
    socket
        .connect(broker)
        .await
        .expect("the broker's address should be valid");
    let address = listener.local_addr().expect("the listener should be bound");
    let faults = fault_seed.map(Random::new);
    let proxy = Proxy {
        socket,
        faults,
        delayed: None,
        sent: BTreeMap::new(),
        last_id: 0,
    };
    tokio::spawn(async move { proxy.run(listener.accept().await?.0).await });
    address
}

/// Builds a command that requires no response and whose fields are numbers.
#[must_use]
pub fn command(data_type: u8, id: u32, fields: &[u32]) -> Vec<u8> {
    let size = 6 + 4 * fields.len() as u32;
    let mut bytes = [
        &size.to_be_bytes()[..],
        &[data_type],
        &id.to_be_bytes(),
        &[0],
    ]
    .concat();
    for field in fields {
        bytes.extend(field.to_be_bytes());
    }
    bytes
}

/// Reads a big-endian number.
///
/// # Panics
/// Panics if `bytes` is too short.
#[must_use]
pub fn number_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes(
        *bytes[offset..]
            .first_chunk()
            .expect("the datagram should be long enough"),
    )
}

struct Proxy {
    socket: UdpSocket,
    faults: Option<Random>,
    delayed: Option<Vec<u8>>,
    sent: BTreeMap<u32, Vec<u8>>,
    last_id: u32,
}

impl Proxy {
    async fn run(mut self, mut client: TcpStream) -> io::Result<()> {
        /// Limits the rate of all proxies together, because UDP has no flow control.
        static PACE: Mutex<()> = Mutex::const_new(());
        client.set_nodelay(true)?;
        // The transport does not negotiate.
        let size = client.read_u32().await?;
        client.read_exact(&mut vec![0; size as usize]).await?;
        let (mut expected, mut early) = (1_u32, BTreeMap::<u32, Vec<u8>>::new());
        let (mut input, mut missing) = (Vec::<u8>::new(), 0_usize);
        let (mut from_client, mut from_broker) = (vec![0_u8; 32 * 1024], vec![0_u8; 4_096]);
        let (mut is_negotiated, mut has_client) = (false, true);

        // The broker answers any first datagram with a probe.
        self.send_next(command(65, 0, &[1, 1])).await?;
        loop {
            tokio::select! {
                biased;
                length = self.socket.recv(&mut from_broker) => {
                    let datagram = &from_broker[..length?];
                    if self.has_fault() {
                        continue;
                    }
                    match datagram[4] {
                        0xff => return Ok(()),
                        1 if is_negotiated => {}
                        1 => {
                            is_negotiated = true;
                            client.write_all(datagram).await?;
                        }
                        65 => self.replay(number_at(datagram, 10), number_at(datagram, 14)).await?,
                        _ => {
                            let id = number_at(datagram, 5);
                            if id.abs_diff(expected) > 5 {
                                self.send_next(command(65, 0, &[expected, expected.max(id - 1)])).await?;
                            }
                            if id >= expected {
                                early.insert(id, datagram.to_vec());
                            }
                        }
                    }
                    // A TCP client needs the wire format first.
                    while is_negotiated && let Some(next) = early.remove(&expected) {
                        expected += 1;
                        let data = if matches!(next[4], 60 | 61) { &next[14..] } else { &next[..] };
                        // The input of a client that has gone must still be delivered.
                        let _ = client.write_all(data).await;
                    }
                }
                length = client.read(&mut from_client), if has_client && is_negotiated => {
                    let length = length.unwrap_or(0);
                    input.extend_from_slice(&from_client[..length]);
                    // Even short commands are sent as fragments, which keeps their command ids.
                    while input.len() >= if missing == 0 { 4 } else { 1 } {
                        if missing == 0 {
                            missing = number_at(&input, 0) as usize + 4;
                        }
                        let count = missing.min(input.len()).min(FRAGMENT_BYTES);
                        missing -= count;
                        let mut fragment = command(if missing == 0 { 61 } else { 60 }, 0, &[count as u32]);
                        fragment[9] = 1;
                        fragment.extend(input.drain(..count));
                        self.send_next(fragment).await?;
                        if self.last_id.is_multiple_of(8) {
                            let _turn = PACE.lock().await;
                            sleep(Duration::from_millis(1)).await;
                        }
                    }
                    if length == 0 {
                        has_client = false;
                        self.send_next(command(11, 0, &[])).await?;
                    }
                }
                // Like a request that has no response.
                () = sleep(Duration::from_millis(200)), if !is_negotiated || !has_client => {
                    self.send_next(command(65, 0, &[1, 1])).await?;
                }
            }
        }
    }

    fn has_fault(&mut self) -> bool {
        self.faults.as_mut().is_some_and(|random| random.one_in(16))
    }

    async fn send_next(&mut self, mut datagram: Vec<u8>) -> io::Result<()> {
        self.last_id += 1;
        datagram[5..9].copy_from_slice(&self.last_id.to_be_bytes());
        self.sent.insert(self.last_id, datagram.clone());
        if self.sent.len() > REPLAY_COUNT {
            self.sent.pop_first();
        }
        self.send(datagram).await
    }

    async fn replay(&mut self, first: u32, last: u32) -> io::Result<()> {
        for id in first..=last {
            let Some(datagram) = self.sent.get(&id).cloned() else {
                continue;
            };
            self.send(datagram).await?;
        }
        Ok(())
    }

    async fn send(&mut self, datagram: Vec<u8>) -> io::Result<()> {
        if self.has_fault() {
            // This delays the datagram, and loses the one that was delayed before.
            self.delayed = Some(datagram);
            return Ok(());
        }
        self.socket.send(&datagram).await?;
        if self.has_fault() {
            self.socket
                .send(&self.delayed.take().unwrap_or(datagram))
                .await?;
        }
        Ok(())
    }
}
