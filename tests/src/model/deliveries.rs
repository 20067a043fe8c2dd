//! Checks that every dispatch is in order and within the subscription's credit.

use corriere_broker::machine::{ConnectionKey, Effects};
use corriere_core::Message;
use corriere_core::provider::{Credit, Dispatch};

use super::effects::check_dead_letter;
use super::entry::{DeadLetter, Entry, Holder, QueueKey, SubscriptionKey, id_of};
use super::invariants::FairnessRun;
use super::session::Subscription;
use super::{CheckResult, Model, Violation, violation};

impl Model {
    /// Checks the messages that the broker dispatched in one step.
    ///
    /// Each subscription must receive its messages in order, but the order across subscriptions is
    /// unspecified. The check is therefore greedy: it finds a subscription whose next dispatch is
    /// valid, applies that dispatch to the model, and repeats. No backtracking is needed, because
    /// each queued message goes to only one subscription.
    pub(super) fn check_deliveries(&mut self, effects: &Effects) -> CheckResult {
        let mut remaining: Vec<(SubscriptionKey, &Dispatch)> = effects
            .deliveries
            .iter()
            .flat_map(|(connection, batch)| {
                batch
                    .iter()
                    .map(|dispatch| ((*connection, dispatch.subscription), dispatch))
            })
            .filter(|(key, _)| self.browsers.iter().all(|browser| browser.key != *key))
            .collect();
        while !remaining.is_empty() {
            let mut first_violation = None;
            let mut accepted = None;
            for (index, (key, dispatch)) in remaining.iter().enumerate() {
                let is_first = remaining[..index].iter().all(|(other, _)| other != key);
                if !is_first {
                    continue;
                }
                match self.check_dispatch(key, dispatch) {
                    Ok(entry) => {
                        accepted = Some((index, entry));
                        break;
                    }
                    Err(violation) => first_violation = first_violation.or(Some(violation)),
                }
            }
            let Some((index, entry)) = accepted else {
                return Err(first_violation
                    .unwrap_or_else(|| Violation("dispatch matches no subscription".to_owned())));
            };
            let (key, dispatch) = remaining.remove(index);
            let entry = self.swap_with_sibling(entry, &dispatch.message);
            self.record_dispatch(&key, dispatch, entry);
        }
        Ok(())
    }

    /// Checks that the model allows `dispatch`. Returns the index of the dispatched message in
    /// `entries`.
    fn check_dispatch(
        &self,
        key: &SubscriptionKey,
        dispatch: &Dispatch,
    ) -> Result<usize, Violation> {
        let name = format!("{} for {key:?}", id_of(&dispatch.message));
        let Some(subscription) = self
            .subscription(key)
            .filter(|subscription| subscription.is_open)
        else {
            violation!("{name} was dispatched to a closed subscription");
        };

        if !self.has_credit(subscription) {
            violation!("{name} exceeds the credit of {subscription:?}");
        }
        // The model leaves open when a postponed message has its turn. Until then, the others pass
        // it. An operator's copy has the same id, so the delivery count must match too.
        let has_turn = |entry: &Entry| {
            !entry.takes_turns
                || entry.reserved_for.is_some()
                || (entry.id() == id_of(&dispatch.message)
                    && entry.delivery_count() == dispatch.delivery_count)
        };
        let Some(mut index) = self.next_matching(subscription, has_turn) else {
            violation!("{name} was dispatched although no message is ready");
        };

        if self.entries[index].id() != id_of(&dispatch.message)
            && let Some(next) = self.next_matching(subscription, |entry| {
                has_turn(entry) && !self.just_admitted.contains(&entry.instance)
            })
        {
            index = next;
        }

        let entry = &self.entries[index];
        if self.loading.contains(&entry.stored.unwrap_or_default()) {
            violation!("{name} was dispatched while its body was being paged in");
        }
        if entry.is_recovered && subscription.policy.is_exhausted(entry.failed_deliveries) {
            violation!(
                "{name} was dispatched although consumer crashes exhausted its redeliveries"
            );
        }

        if entry.id() != id_of(&dispatch.message) {
            violation!(
                "{name} was dispatched out of order, expected {} at {:?}",
                entry.id(),
                entry.position
            );
        }

        if dispatch.number != subscription.last_dispatched + 1 {
            violation!(
                "{name} has delivery number {}, expected {}",
                dispatch.number,
                subscription.last_dispatched + 1
            );
        }

        if dispatch.epoch != subscription.epoch {
            violation!(
                "{name} has epoch {}, expected {}",
                dispatch.epoch,
                subscription.epoch
            );
        }

        if dispatch.delivery_count != entry.delivery_count() {
            violation!(
                "{name} has delivery count {}, expected {}",
                dispatch.delivery_count,
                entry.delivery_count()
            );
        }

        if dispatch.message.headers().destination.as_ref() != Some(entry.queue_key.destination()) {
            violation!(
                "{name} is not addressed to {}",
                entry.queue_key.destination()
            );
        }

        match &entry.dead_letter {
            Some(dead_letter) => {
                let result = check_dead_letter(&dispatch.message, dead_letter);
                if self.find_sibling(index, &dispatch.message).is_none() {
                    result?;
                }
            }
            None if dispatch.message != entry.message => {
                violation!("{name} was modified: {:?}", dispatch.message)
            }
            None => {}
        }
        Ok(index)
    }

    /// Finds the sibling of entry `index` that matches the dispatched message `copy`. Returns
    /// `None` if entry `index` itself matches.
    ///
    /// Two DLQ entries are siblings if different subscriptions dead-lettered the same topic message
    /// at the same time. The broker may dispatch siblings in either order.
    fn find_sibling(&self, index: usize, copy: &Message) -> Option<usize> {
        let entry = &self.entries[index];
        let expected = entry.dead_letter.as_ref()?;
        if check_dead_letter(copy, expected).is_ok() {
            return None;
        }
        self.entries.iter().position(|sibling| {
            let is_sibling = |dead_letter: &DeadLetter| {
                dead_letter.at == expected.at
                    && dead_letter.source == expected.source
                    && check_dead_letter(copy, dead_letter).is_ok()
            };
            sibling.is_queued()
                && sibling.queue_key == entry.queue_key
                && sibling.id() == entry.id()
                && sibling.failed_deliveries == entry.failed_deliveries
                && sibling.dead_letter.as_ref().is_some_and(is_sibling)
        })
    }

    /// Returns the index of the entry that the broker dispatched as `copy`, given that the model
    /// expected entry `index`. If the broker chose an equally valid dead letter instead (see
    /// [`Self::find_sibling`]), swaps the queue positions of the two entries.
    fn swap_with_sibling(&mut self, index: usize, copy: &Message) -> usize {
        let Some(sibling) = self.find_sibling(index, copy) else {
            return index;
        };
        let expected = self.entries[index].position;
        self.entries[index].position =
            std::mem::replace(&mut self.entries[sibling].position, expected);
        sibling
    }

    /// Returns the index of the entry that `subscription` should receive next, whether or not it
    /// currently has credit.
    pub(super) fn next_for(&self, subscription: &Subscription) -> Option<usize> {
        self.next_matching(subscription, |_| true)
    }

    fn next_matching(
        &self,
        subscription: &Subscription,
        predicate: impl Fn(&Entry) -> bool,
    ) -> Option<usize> {
        let queued = || {
            self.entries.iter().enumerate().filter(|(_, entry)| {
                entry.is_queued() && entry.queue_key == subscription.queue_key && predicate(entry)
            })
        };
        // Reserved messages come first, in their original order, and block new messages until they
        // are due.
        let reserved = queued()
            .filter(|(_, entry)| entry.reserved_for == Some(subscription.key))
            .min_by_key(|(_, entry)| entry.position);
        if let Some((index, entry)) = reserved {
            return (!entry.is_delayed(self.now)).then_some(index);
        }
        queued()
            .filter(|(_, entry)| entry.reserved_for.is_none() && !entry.is_delayed(self.now))
            .min_by_key(|(_, entry)| entry.position)
            .map(|(index, _)| index)
    }

    pub(super) fn has_credit(&self, subscription: &Subscription) -> bool {
        let unsettled: Vec<u64> = self
            .entries
            .iter()
            .filter_map(|entry| entry.holder.as_ref())
            .filter(|holder| holder.subscription == subscription.key)
            .map(|holder| holder.number)
            .collect();
        subscription.has_credit(&unsettled)
    }

    fn record_dispatch(&mut self, key: &SubscriptionKey, dispatch: &Dispatch, index: usize) {
        let entry = &mut self.entries[index];
        let was_reserved = entry.reserved_for.take().is_some();
        entry.is_recovered = false;
        entry.holder = Some(Holder {
            subscription: *key,
            number: dispatch.number,
            was_reserved,
            locked_by: None,
        });
        let queue_key = entry.queue_key.clone();
        if dispatch.delivery_count > 1 {
            self.stats_mut(queue_key.destination()).redelivered += 1;
        }

        if let Some(subscription) = self.subscription_mut(key) {
            subscription.last_dispatched = dispatch.number;
            if subscription.credit == Credit::Explicit {
                subscription.granted -= 1;
                subscription.draining = subscription.draining.saturating_sub(1);
            }
        }

        if let QueueKey::Queue(queue) = queue_key
            && !was_reserved
        {
            FairnessRun::record(&mut self.fairness_runs, &queue, *key);
        }
    }

    /// Returns the subscription's unsettled delivery numbers in ascending order.
    #[must_use]
    pub fn unsettled(
        &self,
        connection: ConnectionKey,
        subscription: corriere_core::SubscriptionId,
    ) -> Vec<u64> {
        let key = (connection, subscription);
        let mut numbers: Vec<u64> = self
            .entries
            .iter()
            .filter(|entry| entry.is_unacked_by(&key))
            .filter_map(|entry| entry.holder.as_ref().map(|holder| holder.number))
            .collect();
        numbers.sort_unstable();
        numbers
    }
}
