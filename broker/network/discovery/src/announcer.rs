//! Announces a broker.

use std::io;
use std::net::UdpSocket;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use crate::announcement::{Announcement, Broker};
use crate::group::Group;

const INTERVAL: Duration = Duration::from_millis(500);

/// A background task that announces a broker every 500 ms. Dropping it announces that the broker
/// has stopped.
#[derive(Debug)]
pub struct Announcer {
    _task: AbortOnDropHandle<()>,
}

impl Announcer {
    /// Starts to announce `broker` to `group`. Requires a tokio runtime.
    ///
    /// # Errors
    /// Fails if the first announcement cannot be sent, usually because no interface leads to the
    /// multicast address.
    pub fn start(group: Group, broker: Broker) -> io::Result<Self> {
        let socket = group.sender()?;
        let sender = Sender {
            socket,
            group,
            announcement: Announcement {
                broker,
                is_alive: true,
            },
        };
        sender.send()?;
        Ok(Self {
            _task: AbortOnDropHandle::new(tokio::spawn(sender.run())),
        })
    }
}

struct Sender {
    socket: UdpSocket,
    group: Group,
    announcement: Announcement,
}

impl Sender {
    fn send(&self) -> io::Result<()> {
        let datagram = self.announcement.encode(&self.group.name);
        self.socket
            .send_to(datagram.as_bytes(), self.group.address)
            .map(drop)
    }

    async fn run(self) {
        let mut is_failing = false;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let result = self.send();
            if !is_failing && let Err(error) = &result {
                tracing::warn!(%error, address = %self.group.address, "cannot announce the broker; retrying");
            }
            is_failing = result.is_err();
        }
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.announcement.is_alive = false;
        // If this fails, the last announcement expires.
        _ = self.send();
    }
}
