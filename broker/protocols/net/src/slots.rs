//! Enforces a connection limit in a way that peers who never log in cannot use to keep the users
//! out.
//!
//! Such peers cost their owner almost nothing, and can return after every timeout. At the limit,
//! one of them therefore makes way for each new connection.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::source::source;
use crate::strangers::Stranger;

/// The connections that one limit allows.
#[derive(Debug)]
pub(crate) struct Slots {
    free: Arc<Semaphore>,
    newcomers: Mutex<Newcomers>,
}

impl Slots {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        let free = Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS)));
        Arc::new(Self {
            free,
            newcomers: Mutex::default(),
        })
    }

    /// Takes a free slot, or that of a connection which has not logged in. This method is cancel
    /// safe.
    pub(crate) async fn reserve(self: &Arc<Self>) -> Option<Slot> {
        loop {
            if let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() {
                return Some(Slot {
                    slots: Arc::clone(self),
                    _permit: permit,
                });
            }
            let newcomer = self.newcomers.lock().pop()?;
            newcomer.stranger.displace();
            // Its socket must be closed first, because the limit also protects the store's file
            // descriptors.
            _ = newcomer.left.await;
        }
    }
}

/// The right to keep one connection open.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Arc<Slots>,
    _permit: OwnedSemaphorePermit,
}

/// The slots of an accepted connection, one for each limit that applies to it.
pub(crate) struct Admission {
    // Dropped before the tickets, so that whoever waits for this connection finds the slots free.
    _slots: Vec<Slot>,
    tickets: Vec<Ticket>,
    stranger: Arc<Stranger>,
}

impl Admission {
    pub(crate) fn new(slots: Vec<Slot>, address: IpAddr, stranger: Arc<Stranger>) -> Self {
        let tickets = slots
            .iter()
            .map(|slot| Ticket::new(&slot.slots, source(address), &stranger))
            .collect();
        Self {
            _slots: slots,
            tickets,
            stranger,
        }
    }

    pub(crate) fn stranger(&self) -> Arc<Stranger> {
        Arc::clone(&self.stranger)
    }

    /// Completes if the connection must make way, which it never does after its login. Keep polling
    /// this future for as long as the connection is open, and drop the admission right after the
    /// socket.
    pub(crate) async fn displaced(&mut self) {
        tokio::select! {
            biased;
            () = self.stranger.logged_in() => {}
            () = self.stranger.displaced() => {}
        }
        // Cancelling a verification would count as a wrong password. Another connection makes way
        // meanwhile.
        if self.stranger.is_being_verified() {
            self.tickets.clear();
            // The box keeps this state out of every connection's task.
            Box::pin(self.stranger.verification_ended()).await;
        }
        if self.stranger.has_logged_in() {
            self.tickets = Vec::new();
            pending::<()>().await;
        }
    }
}

/// Keeps a connection among the [`Newcomers`] until it is dropped.
struct Ticket {
    slots: Arc<Slots>,
    source: IpAddr,
    number: u64,
    _leaving: oneshot::Sender<()>,
}

impl Ticket {
    fn new(slots: &Arc<Slots>, source: IpAddr, stranger: &Arc<Stranger>) -> Self {
        let (leaving, left) = oneshot::channel();
        let number = slots.newcomers.lock().push(
            source,
            Newcomer {
                stranger: Arc::clone(stranger),
                left,
            },
        );
        Self {
            slots: Arc::clone(slots),
            source,
            number,
            _leaving: leaving,
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.slots
            .newcomers
            .lock()
            .update(self.source, |newcomers| newcomers.remove(&self.number));
    }
}

#[derive(Debug)]
struct Newcomer {
    stranger: Arc<Stranger>,
    /// Completes when the connection has closed, or has turned out to be logging in.
    left: oneshot::Receiver<()>,
}

/// The connections that have not logged in, numbered in their order of arrival.
#[derive(Debug, Default)]
struct Newcomers {
    by_source: HashMap<IpAddr, BTreeMap<u64, Newcomer>>,
    /// Each source, after its count of newcomers and its oldest one. The last makes way first.
    ranking: BTreeSet<(usize, Reverse<u64>, IpAddr)>,
    last_number: u64,
}

impl Newcomers {
    fn push(&mut self, source: IpAddr, newcomer: Newcomer) -> u64 {
        self.last_number += 1;
        let number = self.last_number;
        self.update(source, |newcomers| newcomers.insert(number, newcomer));
        number
    }

    /// Removes the oldest newcomer of the source that has the most, so that a flood displaces only
    /// its own peers.
    fn pop(&mut self) -> Option<Newcomer> {
        let &(count, Reverse(oldest), source) = self.ranking.last()?;
        // Clients that compete for the last slot would displace each other, and none would learn of
        // the limit.
        if count == 1 && self.ranking.len() == 1 {
            return None;
        }
        self.update(source, |newcomers| newcomers.remove(&oldest))
    }

    /// Changes the newcomers of `source`, and its rank with them.
    fn update<T>(
        &mut self,
        source: IpAddr,
        change: impl FnOnce(&mut BTreeMap<u64, Newcomer>) -> T,
    ) -> T {
        let newcomers = self.by_source.entry(source).or_default();
        if let Some(&oldest) = newcomers.keys().next() {
            self.ranking
                .remove(&(newcomers.len(), Reverse(oldest), source));
        }
        let result = change(newcomers);
        if let Some(&oldest) = newcomers.keys().next() {
            self.ranking
                .insert((newcomers.len(), Reverse(oldest), source));
        } else {
            self.by_source.remove(&source);
        }
        result
    }
}
