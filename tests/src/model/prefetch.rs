//! Models prefetch changes and slow consumer detection.

use corriere_broker::machine::{ConnectionKey, Effects, RequestId};
use corriere_core::provider::{Credit, Event};
use corriere_core::{Destination, SubscriptionId};

use super::entry::SubscriptionKey;
use super::session::Subscription;
use super::{CheckResult, ExpectedResponse, Model, violation};

impl Model {
    /// Returns four coverage counters:
    /// - prefetch changes made by a policy
    /// - prefetch changes made by an admin request
    /// - prefetch changes made by a client
    /// - slow-consumer events
    #[must_use]
    pub fn window_coverage(&self) -> [u64; 4] {
        self.window_coverage
    }

    /// Applies a client's request to change a subscription's prefetch. Pull subscriptions
    /// (`Credit::Explicit`) are unaffected, because they have no prefetch window.
    pub(super) fn change_window(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        subscription: SubscriptionId,
        window: Credit,
    ) {
        let key = (connection, subscription);
        let Some(subscription) = self.open_subscription_mut(&key) else {
            return self
                .requests
                .expect_now(connection, request_id, ExpectedResponse::NotFound);
        };
        if subscription.credit != Credit::Explicit {
            subscription.credit = window;
            subscription.has_default_credit = false;
            self.window_coverage[2] += 1;
        }
        self.expect_after_dispatch(key, request_id);
    }

    /// Sets the prefetch of `queue` as the admin API does. Only consumers that did not set their
    /// own prefetch are affected.
    pub(super) fn set_prefetch(&mut self, queue: &Destination, prefetch: u32) {
        self.prefetches.push((queue.clone(), prefetch));
        let consumers = self
            .subscriptions
            .iter()
            .filter(|subscription| subscription.queue_key.destination() == queue);
        for key in consumers
            .map(|subscription| subscription.key)
            .collect::<Vec<_>>()
        {
            self.window_coverage[1] += u64::from(self.adopt_prefetch(&key));
        }
    }

    /// Applies the broker's configured prefetch size to subscription `key`, unless the client set a
    /// size explicitly. Returns `true` if the size changed, in which case the broker must send a
    /// `PrefetchChanged` event.
    ///
    /// If the subscription has a limited prefetch extension (extra deliveries allowed beyond the
    /// prefetch size), the extension limit is reset to half the new size, rounded up.
    pub(super) fn adopt_prefetch(&mut self, key: &SubscriptionKey) -> bool {
        let Some(subscription) = self
            .subscription(key)
            .filter(|it| it.is_open && it.has_default_credit)
        else {
            return false;
        };

        let adopted = self
            .prefetch_for(subscription.queue_key.destination())
            .map(|prefetch| prefetch.max(1));
        let (
            Some(adopted),
            Credit::Window {
                prefetch,
                extension,
            },
        ) = (adopted, subscription.credit)
        else {
            return false;
        };
        if prefetch == adopted {
            return false;
        }

        let extension = extension.map(|extension| {
            if extension == 0 {
                0
            } else {
                adopted.div_ceil(2)
            }
        });
        if let Some(subscription) = self.subscription_mut(key) {
            subscription.credit = Credit::Window {
                prefetch: adopted,
                extension,
            };
        }

        self.expected_events.push((
            key.0,
            Event::PrefetchChanged {
                subscription: key.1,
                prefetch: adopted,
            },
        ));
        true
    }

    /// Clears `is_reported_slow` for each consumer that has credit again, so that the consumer is
    /// reported the next time it stalls.
    pub(super) fn reset_slow_flags(&mut self) {
        for index in 0..self.subscriptions.len() {
            if self.has_credit(&self.subscriptions[index]) {
                self.subscriptions[index].is_reported_slow = false;
            }
        }
    }

    /// Checks the broker's `SlowConsumer` events. A stalled consumer must be reported exactly once
    /// per stall, and only if messages are waiting for it.
    pub(super) fn check_slow_consumers(&mut self, effects: &Effects) -> CheckResult {
        let mut reported = Vec::new();
        for (connection, event) in &effects.slow_consumers {
            let Event::SlowConsumer {
                subscription,
                destination,
                unacknowledged,
            } = event
            else {
                violation!("expected a slow consumer event, got {event:?}");
            };
            let key = (*connection, *subscription);
            let stalled = self
                .subscription(&key)
                .filter(|it| it.is_open && !it.is_reported_slow);
            let Some(subscription) = stalled else {
                violation!("{key:?} received unexpected {event:?}")
            };
            if !self.has_backlog(subscription)
                || self.stalled(subscription) != Some(*unacknowledged)
                || subscription.queue_key.destination() != destination
            {
                violation!("{subscription:?} received inaccurate {event:?}");
            }
            reported.push(key);
        }

        for subscription in self
            .subscriptions
            .iter()
            .filter(|it| it.is_open && !it.is_reported_slow)
        {
            let is_slow = self.stalled(subscription).is_some() && self.has_backlog(subscription);
            // The event may be delayed while a body is being paged in.
            let is_certain = !(0..self.entries.len()).any(|index| {
                self.entries[index].queue_key == subscription.queue_key && self.is_loading(index)
            });
            if is_slow && is_certain && !reported.contains(&subscription.key) {
                violation!("{subscription:?} is stalled but was not reported as slow");
            }
        }

        for key in reported {
            self.window_coverage[3] += 1;
            if let Some(subscription) = self.subscription_mut(&key) {
                subscription.is_reported_slow = true;
            }
        }
        Ok(())
    }

    /// Returns the number of unacknowledged messages if the consumer is stalled. A consumer is
    /// stalled when the application has received a full prefetch window without acknowledging it.
    fn stalled(&self, subscription: &Subscription) -> Option<u64> {
        let Credit::Window {
            extension: Some(1..),
            ..
        } = subscription.credit
        else {
            return None;
        };
        let unsettled = self
            .entries
            .iter()
            .filter_map(|entry| entry.holder.as_ref());
        let unsettled: Vec<u64> = unsettled
            .filter(|holder| holder.subscription == subscription.key)
            .map(|holder| holder.number)
            .collect();
        let all_delivered = unsettled
            .iter()
            .all(|number| subscription.reached_application(*number));
        (!unsettled.is_empty() && all_delivered && !subscription.has_credit(&unsettled))
            .then_some(unsettled.len() as u64)
    }

    /// Returns whether a queued message is held up by this subscription. That is the case if the
    /// message is reserved for this subscription, or if no consumer of the queue has credit to take
    /// it.
    fn has_backlog(&self, subscription: &Subscription) -> bool {
        let Some(index) = self.next_for(subscription) else {
            return false;
        };
        let is_reserved = |key: SubscriptionKey| {
            self.entries
                .iter()
                .any(|entry| entry.is_queued() && entry.reserved_for == Some(key))
        };
        let can_receive = |other: &&Subscription| {
            other.is_open
                && other.queue_key == subscription.queue_key
                && self.has_credit(other)
                && !is_reserved(other.key)
        };
        self.entries[index].reserved_for.is_some()
            || !self.subscriptions.iter().any(|other| can_receive(&other))
    }
}
