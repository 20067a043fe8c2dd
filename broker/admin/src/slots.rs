//! Shares the server's connections, so that no client can lock out health probes or another user.
//!
//! Requests can occupy only some of the connections, and a user gets at most half of those that
//! others leave free. A full server therefore always has a connection without a request, which it
//! closes to admit a new client.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::{ApiError, ApiResult};

/// The maximum number of open HTTP connections, apart from the one that was just accepted. The
/// limit prevents HTTP clients from exhausting the file descriptors that the message store needs.
pub(crate) const MAX_CONNECTIONS: usize = 64;
/// The maximum number of authenticated requests in progress.
const MAX_REQUESTS: usize = 56;
/// The time that a new connection has to authenticate or to complete a public request before it can
/// be evicted. It is well below the 1 s default timeout of a Kubernetes probe.
const GRACE_PERIOD: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Holder {
    /// A client that has not authenticated.
    Address(IpAddr),
    User(Option<Arc<str>>),
}

#[derive(Debug)]
struct Entry {
    holder: Holder,
    requests: usize,
    /// When the connection was accepted, or when its last authenticated request ended.
    idle_since: Instant,
    eviction: Arc<Notify>,
}

/// The open connections, by the address of their eviction signal.
#[derive(Debug, Default)]
pub(crate) struct Slots(Mutex<HashMap<usize, Entry>>);

impl Slots {
    pub(crate) fn add(self: &Arc<Self>, peer: IpAddr) -> Arc<Slot> {
        let slot = Slot {
            slots: Arc::clone(self),
            eviction: Arc::default(),
        };
        let (holder, eviction) = (Holder::Address(peer), Arc::clone(&slot.eviction));
        self.0.lock().insert(
            slot.key(),
            Entry {
                holder,
                requests: 0,
                idle_since: Instant::now(),
                eviction,
            },
        );
        Arc::new(slot)
    }

    pub(crate) fn is_overfull(&self) -> bool {
        self.0.lock().len() > MAX_CONNECTIONS
    }

    /// Evicts the longest idle connection of the client that has the most, or waits for the end of
    /// that connection's grace period. This method is cancel safe.
    pub(crate) async fn make_room(&self) {
        if let Some(deadline) = self.evict() {
            tokio::time::sleep_until(deadline).await;
        }
    }

    /// Returns when to try again if the connection is too new.
    fn evict(&self) -> Option<Instant> {
        let mut entries = self.0.lock();
        let held = |holder: &Holder| entries.values().filter(|it| it.holder == *holder).count();
        let idle = entries.iter().filter(|(_, entry)| entry.requests == 0);
        let (&key, entry) =
            idle.max_by_key(|(_, entry)| (held(&entry.holder), Reverse(entry.idle_since)))?;
        let deadline = entry.idle_since + GRACE_PERIOD;
        if matches!(entry.holder, Holder::Address(_)) && deadline > Instant::now() {
            return Some(deadline);
        }
        entries.remove(&key)?.eviction.notify_one();
        None
    }
}

/// The place of one connection.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Arc<Slots>,
    eviction: Arc<Notify>,
}

impl Slot {
    fn key(&self) -> usize {
        Arc::as_ptr(&self.eviction).addr()
    }

    /// Waits until the connection must be closed.
    pub(crate) async fn evicted(&self) {
        self.eviction.notified().await;
    }

    /// Protects the connection from eviction until the guard is dropped. Fails if `user` has too
    /// many requests.
    pub(crate) fn begin_request(
        self: &Arc<Self>,
        user: Option<&Arc<str>>,
    ) -> ApiResult<RequestGuard> {
        let (holder, mut entries) = (Holder::User(user.cloned()), self.slots.0.lock());
        let all: usize = entries.values().map(|it| it.requests).sum();
        let own: usize = entries
            .values()
            .filter(|it| it.holder == holder)
            .map(|it| it.requests)
            .sum();
        let Some(entry) = entries.get_mut(&self.key()) else {
            return Err(ApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "the admin server is full; retry",
            ));
        };

        entry.holder = holder;
        if own >= MAX_REQUESTS - all {
            let reason = format!(
                "this user has {own} admin requests in progress; retry when one has finished"
            );
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, reason));
        }
        entry.requests += 1;
        Ok(RequestGuard(Arc::clone(self)))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.0.lock().remove(&self.key());
    }
}

#[derive(Debug)]
pub(crate) struct RequestGuard(Arc<Slot>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        if let Some(entry) = self.0.slots.0.lock().get_mut(&self.0.key()) {
            entry.requests -= 1;
            entry.idle_since = Instant::now();
        }
    }
}
