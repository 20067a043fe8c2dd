//! Detects that the broker has taken back a message that the application is still processing.

use std::future::pending;
use std::sync::{Arc, Weak};

use super::{Delivery, SessionInner};
use crate::id::SubscriptionId;

/// Watches whether the broker takes back a message, or any message of a batch from one consumer.
///
/// Unlike a [`Delivery`], a watch does not keep the session open.
#[derive(Clone, Debug)]
pub struct LossWatch {
    session: Weak<SessionInner>,
    subscription: SubscriptionId,
    first: u64,
    last: u64,
}

impl LossWatch {
    /// Watches the deliveries from `first` to `last`.
    #[must_use]
    #[inline]
    pub fn new(first: &Delivery, last: &Delivery) -> Self {
        let (subscription, number) = first.position();
        Self {
            session: first.session().downgrade(),
            subscription,
            first: number,
            last: last.position().1,
        }
    }

    /// Returns whether any of the watched messages is lost.
    ///
    /// A message is lost if it is still unsettled, and either the broker has revoked it or the
    /// connection that delivered it has ended.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        let Some(session) = self.session.upgrade() else {
            return false;
        };
        let sink = session.connection().sink();
        let state = session.state.lock();
        let Some(tracker) = state.subscriptions.get(&self.subscription) else {
            return false;
        };
        (self.first..=self.last).any(|number| {
            (sink.is_stale(number) || tracker.buffer.is_revoked(number))
                && (tracker.unsettled.contains(number) || tracker.held_ack == Some(number))
        })
    }

    /// Returns whether the connection has failed permanently. A `failover:` connection fails
    /// permanently only when it gives up reconnecting.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        self.session
            .upgrade()
            .is_some_and(|session| session.connection().sink().failure().is_some())
    }

    /// Waits until `condition` returns `true`. The condition must depend only on the other methods
    /// of this type. This method is cancel safe.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let sink = self
            .session
            .upgrade()
            .map(|session| Arc::clone(session.connection().sink()));
        let Some(sink) = sink else {
            return pending().await;
        };
        loop {
            // The future sees every `notify_waiters` call after its creation.
            let changed = sink.losses().notified();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }
}
