//! Keeps the list of announced brokers.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::announcement::{Announcement, Broker};
use crate::group::Group;

/// The maximum number of brokers that a [`Watcher`] lists.
pub const MAX_BROKERS: usize = 64;
/// One machine cannot fill the list, unless it also forges its address.
const MAX_BROKERS_PER_SENDER: usize = MAX_BROKERS / 2;
/// The maximum number of datagrams that one call to [`Watcher::listen`] reads. The kernel drops the
/// rest of a flood.
const MAX_DATAGRAMS: usize = 4_096;
const MAX_DATAGRAM_BYTES: usize = 1_024;
/// Ten missed announcements, as in ActiveMQ.
const EXPIRY: Duration = Duration::from_secs(5);

/// A member of a multicast group that lists the announced brokers.
#[derive(Debug)]
pub struct Watcher {
    socket: UdpSocket,
    group: String,
    directory: Directory,
}

impl Watcher {
    /// Joins `group`. Requires a tokio runtime.
    ///
    /// # Errors
    /// Fails if the port is taken, or if no interface leads to the multicast address.
    pub fn join(group: &Group) -> io::Result<Self> {
        let socket = UdpSocket::from_std(group.receiver()?)?;
        Ok(Self {
            socket,
            group: group.name.clone(),
            directory: Directory::default(),
        })
    }

    /// Receives announcements for `duration`, and returns the live brokers in an arbitrary order.
    /// Cancel safe.
    pub async fn listen(&mut self, duration: Duration) -> Vec<Broker> {
        let deadline = Instant::now() + duration;
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        for _ in 0..MAX_DATAGRAMS {
            let Ok(received) = timeout_at(deadline, self.socket.recv_from(&mut buffer)).await
            else {
                break;
            };
            // Windows reports an oversized datagram as an error. Other systems truncate it.
            if let Ok((length, sender)) = received
                && length < MAX_DATAGRAM_BYTES
                && let Some(announcement) = Announcement::decode(&self.group, &buffer[..length])
            {
                self.directory
                    .apply(announcement, sender.ip(), Instant::now());
            }
        }
        sleep_until(deadline).await;
        self.directory.live_brokers(Instant::now())
    }
}

/// The announced brokers by URL. Only the sender of an entry can renew or remove it, and a full
/// directory admits nobody, so other senders cannot displace a known broker.
#[derive(Debug, Default)]
struct Directory(HashMap<String, Entry>);

#[derive(Debug)]
struct Entry {
    broker: Broker,
    sender: IpAddr,
    expires: Instant,
}

impl Directory {
    fn apply(
        &mut self,
        Announcement { broker, is_alive }: Announcement,
        sender: IpAddr,
        now: Instant,
    ) {
        let expires = now + EXPIRY;
        if let Some(entry) = self.0.get_mut(&broker.url) {
            if entry.sender == sender && entry.broker == broker {
                entry.expires = if is_alive { expires } else { now };
            }
            return;
        }

        let has_room = self.0.len() < MAX_BROKERS
            && self
                .0
                .values()
                .filter(|entry| entry.sender == sender)
                .count()
                < MAX_BROKERS_PER_SENDER;
        if is_alive && has_room {
            self.0.insert(
                broker.url.clone(),
                Entry {
                    broker,
                    sender,
                    expires,
                },
            );
        }
    }

    fn live_brokers(&mut self, now: Instant) -> Vec<Broker> {
        self.0.retain(|_, entry| entry.expires > now);
        self.0.values().map(|entry| entry.broker.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announcement(port: u16, is_alive: bool) -> Announcement {
        Announcement {
            broker: Broker {
                name: format!("b{port}"),
                url: format!("tcp://h:{port}"),
            },
            is_alive,
        }
    }

    fn sender(number: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, number])
    }

    #[test]
    fn broker_is_listed_until_it_stops_or_falls_silent() {
        let (mut directory, start) = (Directory::default(), Instant::now());
        for port in 1..=3 {
            directory.apply(announcement(port, true), sender(1), start);
        }
        let later = start + EXPIRY / 2;
        directory.apply(announcement(1, true), sender(1), later);
        directory.apply(announcement(2, false), sender(1), later);
        assert_eq!(directory.live_brokers(later).len(), 2);
        assert_eq!(
            directory.live_brokers(start + EXPIRY),
            [announcement(1, true).broker]
        );
    }

    #[test]
    fn flood_of_forged_announcements_is_bounded_and_displaces_no_known_broker() {
        let (mut directory, now) = (Directory::default(), Instant::now());
        directory.apply(announcement(1, true), sender(1), now);
        for port in 2..10_000 {
            directory.apply(announcement(port, true), sender(2), now);
        }
        assert_eq!(
            directory.live_brokers(now).len(),
            1 + MAX_BROKERS_PER_SENDER
        );
        for number in 2..=u8::MAX {
            directory.apply(
                announcement(20_000 + u16::from(number), true),
                sender(number),
                now,
            );
            directory.apply(announcement(1, false), sender(number), now);
        }
        let brokers = directory.live_brokers(now);
        assert_eq!(brokers.len(), MAX_BROKERS);
        assert!(brokers.contains(&announcement(1, true).broker));
    }
}
