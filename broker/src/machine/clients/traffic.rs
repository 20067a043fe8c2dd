//! Counts the clients' messages, so that an operator can find who floods a destination.
//!
//! Sends are counted by connection, because a producer need not have a destination and may last for
//! only one message.

use std::hash::BuildHasher;

use corriere_core::provider::RemotePeer;
use corriere_core::{Destination, Timestamp};
use hashlink::LinkedHashMap;

use super::Clients;
use crate::machine::errors::Expected;
use crate::machine::ids::ConnectionKey;
use crate::status::traffic::{MessageCounter, Sender};

/// The number of destinations for which one connection's sends are counted. The quietest makes way
/// for a new one.
const MAX_DESTINATIONS: usize = 16;
/// The number of senders that are remembered after their connections have closed.
const MAX_CLOSED_SENDERS: usize = 128;

/// The counters of one connection.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub(super) sent: MessageCounter,
    pub(super) dispatched: MessageCounter,
    destinations: Vec<Sends>,
}

/// A connection's sends to one destination.
#[derive(Debug)]
struct Sends {
    /// The hash of the destination's name, which saves comparing the names of the others.
    hash: u64,
    destination: Destination,
    counter: MessageCounter,
}

impl Traffic {
    #[inline]
    fn count_send_to(
        &mut self,
        destination: &Destination,
        hasher: &impl BuildHasher,
        now: Timestamp,
    ) {
        let hash = hasher.hash_one(destination.name());
        if let Some(known) = self
            .destinations
            .iter_mut()
            .find(|it| it.hash == hash && it.destination == *destination)
        {
            return known.counter.add(1, now);
        }

        let mut new = Sends {
            hash,
            destination: destination.clone(),
            counter: MessageCounter::default(),
        };
        new.counter.add(1, now);
        if self.destinations.len() < MAX_DESTINATIONS {
            // Most connections have one destination.
            self.destinations.reserve_exact(1);
            self.destinations.push(new);
        } else if let Some(quietest) = self
            .destinations
            .iter_mut()
            .min_by_key(|it| (it.counter.recent(now), it.counter.total()))
        {
            *quietest = new;
        }
    }
}

/// The sends of closed connections, oldest first. Many clients open a connection for each message.
#[derive(Debug, Default)]
pub(super) struct ClosedSenders(LinkedHashMap<Sender, MessageCounter>);

impl ClosedSenders {
    pub(super) fn add(&mut self, peer: Option<&RemotePeer>, traffic: Traffic) {
        for Sends {
            destination,
            mut counter,
            ..
        } in traffic.destinations
        {
            if destination.is_temporary() {
                continue;
            }
            let sender = sender(None, peer, destination);
            counter.merge(self.0.remove(&sender).unwrap_or_default());
            self.0.insert(sender, counter);
            if self.0.len() > MAX_CLOSED_SENDERS {
                self.0.pop_front();
            }
        }
    }
}

impl Clients {
    #[inline]
    pub(crate) fn count_send(
        &mut self,
        key: ConnectionKey,
        to: Option<&Destination>,
        now: Timestamp,
    ) {
        let Some(connection) = self.connections.get_mut(&key).expected() else {
            return;
        };
        let Some(destination) = to.expected() else {
            return;
        };
        connection.traffic.sent.add(1, now);
        let hasher = self.producers.hasher();
        if !destination.is_composite() {
            return connection.traffic.count_send_to(destination, hasher, now);
        }
        for member in destination.members() {
            connection.traffic.count_send_to(&member, hasher, now);
        }
    }

    /// Returns the senders to the destination `only`, or to all destinations.
    pub(crate) fn senders(&self, only: Option<&Destination>) -> Vec<(Sender, MessageCounter)> {
        let is_wanted = |destination: &Destination| only.is_none_or(|only| only == destination);
        let mut senders = Vec::new();
        for (key, connection) in &self.connections {
            for Sends {
                destination,
                counter,
                ..
            } in &connection.traffic.destinations
            {
                if is_wanted(destination) {
                    senders.push((
                        sender(Some(key.0), connection.peer.as_deref(), destination.clone()),
                        *counter,
                    ));
                }
            }
        }

        for (sender, counter) in &self.closed_senders.0 {
            if is_wanted(&sender.destination) {
                senders.push((sender.clone(), *counter));
            }
        }
        senders
    }
}

fn sender(connection: Option<u64>, peer: Option<&RemotePeer>, destination: Destination) -> Sender {
    let user = peer.and_then(|peer| peer.verified_user.clone());
    Sender {
        connection,
        user,
        address: peer.map(|peer| peer.address.ip()),
        destination,
    }
}
