//! The subscriptions and pull points of a listener. Only the user who has created one can use it.
//!
//! Each has a task that removes it when its time is up. Removing it drops the sender of its
//! deadline, which ends the task.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_net::shutdown_requested;
use corriere_core::internal::ClockInternals;
use corriere_core::{Clock, Destination, Timestamp};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::push::{self, Target};
use super::source::Source;
use crate::caller::Caller;
use crate::error::Result;
use crate::registry::{Permit, User, random_id};

/// How long a pull point lasts after its last request and the end of its last subscription.
const PULL_POINT_IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
const REVOCATION_INTERVAL: Duration = Duration::from_secs(1);

type Key = (User, String);

#[derive(Debug, Default)]
pub(super) struct Resources(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    subscriptions: HashMap<Key, Subscription>,
    pull_points: HashMap<Key, PullPoint>,
}

/// Where the messages of a subscription go.
#[derive(Debug)]
pub(super) enum Sink {
    PullPoint(String),
    Push(Box<Target>),
}

#[derive(Debug)]
struct Subscription {
    lease: watch::Sender<Lease>,
    pull_point: Option<Key>,
    _permit: Permit,
}

#[derive(Debug)]
struct PullPoint {
    lease: watch::Sender<Lease>,
    sources: VecDeque<Arc<Source>>,
    clock: Clock,
    _permit: Permit,
}

#[derive(Clone, Debug)]
struct Lease {
    ends: Timestamp,
    /// The steady time before which the lease does not end, so that a step of the clock cannot make
    /// it look idle.
    kept_until: Timestamp,
    /// The login that a push subscription must not outlive. Any other resource needs a new login to
    /// be of use.
    login: Option<User>,
}

impl PullPoint {
    fn keep_beyond(&self, time: Timestamp) {
        self.lease.send_modify(|lease| {
            lease.ends = lease.ends.max(time.saturating_add(PULL_POINT_IDLE_TIMEOUT));
            lease.kept_until = self.clock.steady().saturating_add(PULL_POINT_IDLE_TIMEOUT);
        });
    }
}

impl Resources {
    /// Starts a subscription, and returns its address, which begins with `prefix`. Returns `None`
    /// if `sink` is an unknown pull point.
    pub(super) async fn subscribe(
        self: &Arc<Self>,
        caller: &Caller,
        prefix: &str,
        topic: Destination,
        sink: Sink,
        ends: Timestamp,
    ) -> Result<Option<String>> {
        let _permit = caller.context.registry.reserve(caller.user.user())?;
        let consumer = Box::pin(caller.subscribe(topic.clone(), None)).await?;
        let (user, id) = (caller.user.clone(), random_id());
        let address = format!("{prefix}{id}");
        let source = Arc::new(Source {
            id: id.clone(),
            address: address.clone(),
            topic,
            consumer,
        });

        let mut state = self.0.lock();
        let (pull_point, target, login) = match sink {
            Sink::Push(target) => (None, Some(target), Some(user.clone())),
            Sink::PullPoint(id) => {
                let key = (user.clone(), id);
                let Some(pull_point) = state.pull_points.get_mut(&key) else {
                    return Ok(None);
                };
                pull_point.sources.push_back(Arc::clone(&source));
                pull_point.keep_beyond(ends);
                (Some(key), None, None)
            }
        };
        let (lease, renewals) = watch::channel(Lease {
            ends,
            kept_until: Timestamp(0),
            login,
        });
        state.subscriptions.insert(
            (user.clone(), id.clone()),
            Subscription {
                lease,
                pull_point,
                _permit,
            },
        );
        drop(state);

        let (resources, clock) = (Arc::downgrade(self), caller.context.broker.provider.clock());
        let (mut stopping, meter) = (caller.stopping(), caller.output_meter());
        let network = caller.context.broker.network.clone();
        tokio::spawn(async move {
            let work = async {
                match target {
                    Some(target) => push::run(&source, &target, &network, meter).await,
                    None => {
                        while !source.consumer.is_revoked() {
                            tokio::time::sleep(REVOCATION_INTERVAL).await;
                        }
                    }
                }
            };
            tokio::select! {
                biased;
                () = shutdown_requested(&mut stopping) => {}
                () = ended(renewals, clock) => {}
                () = Box::pin(work) => {}
            }
            if let Some(resources) = resources.upgrade() {
                resources.unsubscribe(&user, &id);
            }
        });
        Ok(Some(address))
    }

    pub(super) fn renew(&self, user: &User, id: &str, ends: Timestamp) -> Option<()> {
        let state = self.0.lock();
        let subscription = state.subscriptions.get(&(user.clone(), id.to_owned()))?;
        let login = match &subscription.pull_point {
            Some(key) => {
                state.pull_points.get(key)?.keep_beyond(ends);
                None
            }
            None => Some(user.clone()),
        };
        subscription.lease.send_replace(Lease {
            ends,
            kept_until: Timestamp(0),
            login,
        });
        Some(())
    }

    pub(super) fn unsubscribe(&self, user: &User, id: &str) -> Option<()> {
        let mut state = self.0.lock();
        let subscription = state.subscriptions.remove(&(user.clone(), id.to_owned()))?;
        let mut removed = None;
        if let Some(key) = &subscription.pull_point
            && let Some(pull_point) = state.pull_points.get_mut(key)
            && let Some(index) = pull_point.sources.iter().position(|source| source.id == id)
        {
            removed = pull_point.sources.remove(index);
        }
        // Dropping the last reference to a consumer calls the broker.
        drop(state);
        drop(removed);
        Some(())
    }

    /// Creates a pull point, and returns its id.
    pub(super) fn create_pull_point(self: &Arc<Self>, caller: &Caller) -> Result<String> {
        let _permit = caller.context.registry.reserve(caller.user.user())?;
        let (resources, clock) = (Arc::downgrade(self), caller.context.broker.provider.clock());
        let ends = clock.now().saturating_add(PULL_POINT_IDLE_TIMEOUT);
        let kept_until = clock.steady().saturating_add(PULL_POINT_IDLE_TIMEOUT);
        let (lease, renewals) = watch::channel(Lease {
            ends,
            kept_until,
            login: None,
        });
        let id = random_id();
        let key = (caller.user.clone(), id.clone());
        let pull_point = PullPoint {
            lease,
            sources: VecDeque::new(),
            clock: clock.clone(),
            _permit,
        };
        self.0.lock().pull_points.insert(key.clone(), pull_point);
        tokio::spawn(async move {
            ended(renewals, clock).await;
            if let Some(resources) = resources.upgrade() {
                resources.destroy_pull_point(&key.0, &key.1);
            }
        });
        Ok(id)
    }

    /// Returns the subscriptions of a pull point. Each call starts with another, so that none of
    /// them starves.
    pub(super) fn sources(
        &self,
        user: &User,
        id: &str,
        now: Timestamp,
    ) -> Option<VecDeque<Arc<Source>>> {
        let mut state = self.0.lock();
        let pull_point = state.pull_points.get_mut(&(user.clone(), id.to_owned()))?;
        pull_point.keep_beyond(now);
        let sources = pull_point.sources.clone();
        pull_point.sources.rotate_left(sources.len().min(1));
        Some(sources)
    }

    /// Removes a pull point and its subscriptions.
    pub(super) fn destroy_pull_point(&self, user: &User, id: &str) -> Option<()> {
        let pull_point = self
            .0
            .lock()
            .pull_points
            .remove(&(user.clone(), id.to_owned()))?;
        for source in &pull_point.sources {
            self.unsubscribe(user, &source.id);
        }
        Some(())
    }
}

/// Waits until the latest lease has expired, its login has lapsed, or its resource has been
/// removed.
async fn ended(mut renewals: watch::Receiver<Lease>, clock: Clock) {
    loop {
        let Lease {
            ends,
            kept_until,
            login,
        } = renewals.borrow_and_update().clone();
        // The anonymous identity never lapses.
        let login = login.unwrap_or_default();
        let expired = async {
            clock.sleep_until_steady(kept_until).await;
            clock.sleep_until(ends).await;
        };
        tokio::select! {
            biased;
            renewed = renewals.changed() => if renewed.is_err() { return },
            () = expired => return,
            _ = login.lapsed() => return,
        }
    }
}
