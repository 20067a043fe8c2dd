//! Limits the connections that have not authenticated yet.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;

use corriere_broker_net::source;
use tokio::sync::oneshot;

/// Strangers must not use up the file descriptors.
const MAX_HANDSHAKES: usize = 64;

/// The handshakes in progress, oldest first. A new one never waits, because strangers could then
/// keep the members out. It evicts the oldest handshake of the source that has the most.
#[derive(Default)]
pub(crate) struct Handshakes(VecDeque<(IpAddr, oneshot::Sender<()>)>);

impl Handshakes {
    /// Registers a handshake until the result is dropped. The result completes if the handshake is
    /// evicted.
    pub(crate) fn begin(&mut self, address: IpAddr) -> oneshot::Receiver<()> {
        let (sender, evicted) = oneshot::channel();
        self.0.retain(|(_, sender)| !sender.is_closed());
        self.0.push_back((source(address), sender));
        if self.0.len() > MAX_HANDSHAKES {
            let mut counts = HashMap::<IpAddr, usize>::new();
            for (source, _) in &self.0 {
                *counts.entry(*source).or_default() += 1;
            }
            let most = counts.values().max();
            if let Some(oldest) = self
                .0
                .iter()
                .position(|(source, _)| counts.get(source) == most)
            {
                self.0.remove(oldest);
            }
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn flood_from_one_host_evicts_only_its_own_oldest_handshakes() {
        let (mut handshakes, member) = (Handshakes::default(), IpAddr::from([192, 0, 2, 1]));
        let mut pending = vec![handshakes.begin(member)];
        for _ in 0..2 * MAX_HANDSHAKES {
            // Finished handshakes do not count.
            drop(handshakes.begin(member));
        }
        for suffix in 1..=100 {
            pending
                .push(handshakes.begin(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, suffix).into()));
        }
        pending.push(handshakes.begin(member));
        let evicted =
            (0..pending.len()).filter(|it| pending[*it].try_recv() == Err(TryRecvError::Closed));
        assert_eq!(
            Vec::from_iter(evicted),
            Vec::from_iter(1..=102 - MAX_HANDSHAKES)
        );
    }
}
