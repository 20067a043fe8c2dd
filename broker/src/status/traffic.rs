//! Who sends and subscribes to what, for the admin API.

use std::net::IpAddr;
use std::sync::Arc;

use corriere_core::provider::MailboxFilter;
use corriere_core::{Destination, Message, Timestamp};

const WINDOW_MILLIS: u64 = 3_000;

/// A number of messages and their recent rate. All times are on the steady clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessageCounter {
    total: u64,
    /// The number of the window of time that `current` covers. `previous` covers the window before
    /// it.
    window: u64,
    current: u64,
    previous: u64,
}

impl MessageCounter {
    /// Returns the number of messages.
    #[must_use]
    pub fn total(self) -> u64 {
        self.total
    }

    /// Returns the messages per second over the last three to six seconds.
    #[must_use]
    pub fn rate(self, now: Timestamp) -> f64 {
        self.recent(now) as f64 * 1000.0 / (WINDOW_MILLIS + now.0 % WINDOW_MILLIS) as f64
    }

    pub(crate) fn recent(mut self, now: Timestamp) -> u64 {
        self.advance(now.0 / WINDOW_MILLIS);
        self.previous + self.current
    }

    pub(crate) fn add(&mut self, count: u64, now: Timestamp) {
        self.advance(now.0 / WINDOW_MILLIS);
        self.total += count;
        self.current += count;
    }

    pub(crate) fn merge(&mut self, mut other: Self) {
        self.advance(other.window);
        other.advance(self.window);
        self.total += other.total;
        self.current += other.current;
        self.previous += other.previous;
    }

    fn advance(&mut self, window: u64) {
        if window > self.window {
            self.previous = if window == self.window + 1 {
                self.current
            } else {
                0
            };
            self.current = 0;
            self.window = window;
        }
    }
}

/// A client that has sent messages to a destination.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Sender {
    /// The number of the connection, or `None` for all closed connections with this user and
    /// address.
    pub connection: Option<u64>,
    /// The authenticated user.
    pub user: Option<Arc<str>>,
    /// The client's address, or `None` for an in-process client.
    pub address: Option<IpAddr>,
    /// The destination that the client has named.
    pub destination: Destination,
}

/// A filter of a mailbox.
#[derive(Clone, Debug)]
pub struct FilterStatus {
    /// The client id of the mailbox's owner.
    pub client_id: Arc<str>,
    /// The number of the owner's connection, or `None` while it is offline.
    pub connection: Option<u64>,
    /// The filter.
    pub filter: MailboxFilter,
}

/// A message that a topic retains at its publisher's request.
#[derive(Clone, Debug)]
pub struct RetainedStatus {
    /// The topic.
    pub topic: Destination,
    /// The publisher's user. Empty if it has not logged in.
    pub user: Box<str>,
    /// The size that counts towards the user's limit, in bytes.
    pub size: u64,
    /// When the message expires.
    pub expiration: Option<Timestamp>,
    /// The message, or `None` while it is paged out.
    pub message: Option<Arc<Message>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_follows_the_recent_messages_and_survives_a_merge() {
        let mut sum = MessageCounter::default();
        for second in 0..10 {
            let mut counter = MessageCounter::default();
            counter.add(50, Timestamp(second * 1000));
            sum.merge(counter);
        }
        assert_eq!((sum.total(), sum.rate(Timestamp(10_000))), (500, 50.0));
        assert_eq!(sum.rate(Timestamp(15_000)), 0.0);
    }
}
