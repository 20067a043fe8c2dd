//! The state that outlives a request: leases on messages and topic subscriptions.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use corriere_broker_net::mapping::excerpt;
use corriere_core::{Clock, Destination, Timestamp};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::consumer::Consumer;
use crate::error::{Error, Result};

pub(crate) const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a topic subscription may have no requests and no leased messages before it is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The owner of a lease or a subscription.
pub(crate) type User = corriere_broker_net::Identity;
/// The user, the `clientId` parameter and the topic of a subscription.
pub(crate) type SubscriberKey = (User, String, Destination);

#[derive(Debug)]
pub(crate) struct Registry {
    pub(crate) clock: Clock,
    capacity: Arc<Semaphore>,
    /// One reference for each permit that a verified user holds.
    shares: Mutex<HashMap<Arc<str>, Arc<()>>>,
    leases: Mutex<HashMap<(User, String), (Lease, Timestamp)>>,
    subscribers: Mutex<HashMap<SubscriberKey, Subscriber>>,
}

/// A message that a client has received but not acknowledged.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) consumer: Arc<Consumer>,
    pub(crate) number: u64,
    pub(crate) _permit: Permit,
}

#[derive(Debug)]
struct Subscriber {
    consumer: Arc<Consumer>,
    last_used: Timestamp,
    _permit: Permit,
}

/// A part of the `maximumConsumers` limit.
#[derive(Debug)]
pub(crate) struct Permit {
    _capacity: OwnedSemaphorePermit,
    _share: Option<Arc<()>>,
}

impl Registry {
    /// Creates a registry and a task that removes expired entries until the registry is dropped.
    pub(crate) fn start(clock: Clock, capacity: u16) -> Arc<Self> {
        let capacity = Arc::new(Semaphore::new(capacity.into()));
        let registry = Arc::new(Self {
            clock,
            capacity,
            shares: Mutex::default(),
            leases: Mutex::default(),
            subscribers: Mutex::default(),
        });
        let weak = Arc::downgrade(&registry);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(EXPIRY_INTERVAL).await;
                let Some(registry) = weak.upgrade() else {
                    break;
                };
                registry.remove_expired();
            }
        });
        registry
    }

    /// Takes a permit from the `maximumConsumers` limit. A permit covers either one topic
    /// subscription, or one receive request and any lease that the request creates.
    ///
    /// A verified user can take at most half of what the other users leave, and so cannot lock them
    /// out.
    pub(crate) fn reserve(&self, user: Option<&Arc<str>>) -> Result<Permit> {
        let _share =
            user.map(|user| Arc::clone(self.shares.lock().entry(Arc::clone(user)).or_default()));
        // The map and `_share` have one reference each.
        let held = _share
            .as_ref()
            .map_or(0, |share| Arc::strong_count(share) - 2);
        if held < self.capacity.available_permits()
            && let Ok(_capacity) = Arc::clone(&self.capacity).try_acquire_owned()
        {
            return Ok(Permit { _capacity, _share });
        }
        let reason =
            "the limit on receives, leases and subscriptions is reached (maximumConsumers)";
        Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, reason))
    }

    /// Stores a lease and returns its id.
    pub(crate) fn add_lease(&self, user: User, lease: Lease, duration: Duration) -> String {
        let id = random_id();
        self.leases.lock().insert(
            (user, id.clone()),
            (lease, self.clock.steady().saturating_add(duration)),
        );
        id
    }

    pub(crate) fn take_lease(&self, user: User, id: &str) -> Result<Lease> {
        let (lease, _) = self
            .leases
            .lock()
            .remove(&(user, id.to_owned()))
            .ok_or_else(|| unknown_lease(id))?;
        Ok(lease)
    }

    pub(crate) fn extend_lease(&self, user: User, id: &str, duration: Duration) -> Result {
        let mut leases = self.leases.lock();
        let (_, expiry) = leases
            .get_mut(&(user, id.to_owned()))
            .ok_or_else(|| unknown_lease(id))?;
        *expiry = self.clock.steady().saturating_add(duration);
        Ok(())
    }

    /// Returns the consumer of a topic subscription. If the subscription is new, `open` creates the
    /// consumer.
    pub(crate) async fn subscriber(
        &self,
        key: &SubscriberKey,
        open: impl Future<Output = Result<Arc<Consumer>>>,
    ) -> Result<Arc<Consumer>> {
        if let Some(subscriber) = self.subscribers.lock().get_mut(key) {
            subscriber.last_used = self.clock.steady();
            return Ok(Arc::clone(&subscriber.consumer));
        }
        let subscriber = Subscriber {
            _permit: self.reserve(key.0.user())?,
            consumer: open.await?,
            last_used: self.clock.steady(),
        };
        // A concurrent request may have created the subscription in the meantime.
        Ok(Arc::clone(
            &self
                .subscribers
                .lock()
                .entry(key.clone())
                .or_insert(subscriber)
                .consumer,
        ))
    }

    pub(crate) fn unsubscribe(&self, key: &SubscriberKey) {
        self.subscribers.lock().remove(key);
    }

    fn remove_expired(&self) {
        self.shares
            .lock()
            .retain(|_, share| Arc::strong_count(share) > 1);
        let now = self.clock.steady();
        let expired: Vec<_> = self
            .leases
            .lock()
            .extract_if(|_, (lease, expiry)| *expiry <= now || lease.consumer.is_revoked())
            .collect();
        for (_, (lease, _)) in expired {
            drop(
                lease
                    .consumer
                    .release(lease.number, "the lease of the HTTP client expired"),
            );
        }

        self.subscribers.lock().retain(|_, subscriber| {
            let is_in_use = Arc::strong_count(&subscriber.consumer) > 1;
            if is_in_use {
                subscriber.last_used = now;
            }
            now.since(subscriber.last_used) < IDLE_TIMEOUT && !subscriber.consumer.is_revoked()
        });
    }
}

/// Returns a randomly keyed hash, which other clients cannot guess.
pub(crate) fn random_id() -> String {
    let random = RandomState::new();
    format!("{:016x}{:016x}", random.hash_one(0), random.hash_one(1))
}

fn unknown_lease(id: &str) -> Error {
    Error::new(
        StatusCode::NOT_FOUND,
        format!("lease `{}` has expired or does not exist", excerpt(id)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn user_takes_at_most_half_of_the_remaining_permits() {
        let registry = Registry::start(Clock::system(), 8);
        let take_all = |user: &str| {
            let user: Arc<str> = user.into();
            std::iter::from_fn(|| registry.reserve(Some(&user)).ok()).collect::<Vec<_>>()
        };
        let (eve, ada) = (take_all("eve"), take_all("ada"));
        assert_eq!((eve.len(), ada.len()), (4, 2));
        drop(eve);
        assert_eq!(take_all("eve").len(), 3);
    }
}
