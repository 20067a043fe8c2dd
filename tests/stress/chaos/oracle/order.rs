//! Checks that queues with a single consumer deliver each producer's messages in send order.

use std::collections::BTreeMap;

use super::state::State;
use super::{MessageKey, Oracle};

impl Oracle {
    /// Checks that the initial deliveries of each producer's messages happened in send order.
    /// Applies to queues and durable subscriptions that have a single consumer.
    ///
    /// Redeliveries are not checked here. If a message is redelivered to the same consumer, that
    /// consumer verifies the order on receipt. If a message is redelivered to a different consumer,
    /// no order is guaranteed, because new messages may overtake it.
    pub(super) fn check_order(&self, state: &mut State) {
        let mut last = BTreeMap::<(usize, usize), (u64, MessageKey)>::new();
        let mut inversions = Vec::new();
        for name in state.names().filter(|name| state.has_known_order(*name)) {
            for enqueued in &state.entry(name).copies {
                // Unconfirmed sends, and deliveries to clients that were already disconnected, have
                // no reliable order.
                let Some(first) = enqueued.deliveries.first().filter(|first| !first.is_stale)
                else {
                    continue;
                };
                if !self.queues[enqueued.queue].is_single_consumer {
                    continue;
                }
                match last.get(&(enqueued.queue, name.producer)) {
                    Some((before, earlier)) if first.at < *before => {
                        inversions.push((enqueued.queue, *earlier, name));
                    }
                    _ => drop(last.insert((enqueued.queue, name.producer), (first.at, name))),
                }
            }
        }

        for (queue, earlier, later) in inversions {
            let text = format!(
                "{later} overtook {earlier} on {}, which has one consumer:\n{}\n{}",
                self.queues[queue].name,
                self.history(state, later),
                self.history(state, earlier)
            );
            state.violations.push(text);
        }
    }
}
