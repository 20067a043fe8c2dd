//! The oracle's final invariant checks, which run after the consumers have drained all queues.

use std::sync::atomic::Ordering;

use super::state::{Entry, QueueCopy, SendOutcome, State, Transaction};
use super::{AckState, MessageKey, Oracle, TransactionStatus};

/// Summary statistics for one chaos test run.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    /// The number of messages that were sent successfully, either directly or in a committed
    /// transaction.
    pub(crate) sent: u64,
    pub(crate) in_doubt: u64,
    pub(crate) not_sent: u64,
    /// The number of commits that received no response.
    pub(crate) commits_in_doubt: u64,
    pub(crate) in_doubt_applied: u64,
    pub(crate) dead_letters: u64,
    pub(crate) delivered: u64,
    /// The number of deliveries from durable subscriptions.
    pub(crate) durable_deliveries: u64,
    /// The number of deliveries that were acknowledged successfully.
    pub(crate) settled: u64,
    pub(crate) acks_flushed: u64,
    /// The number of redeliveries that occurred because an automatic ack was lost when the client
    /// or broker failed.
    pub(crate) acks_lost: u64,
    /// The number of redeliveries on a lost connection whose handler was called after the next
    /// delivery.
    pub(crate) overtaken: u64,
    pub(crate) subscriptions_removed: u64,
}

impl Oracle {
    /// Runs the final checks and returns all violations, each with its message history.
    pub(crate) fn check(&self) -> Vec<String> {
        let mut state = self.state();
        let names: Vec<MessageKey> = state.names().collect();
        for name in names {
            if let Some(problem) = self.final_violation(&state, state.entry(name)) {
                self.push_violation(&mut state, name, problem);
            }
        }
        for number in 0..state.transactions.len() {
            self.check_in_doubt(&mut state, number);
        }
        self.check_order(&mut state);
        std::mem::take(&mut state.violations)
    }

    /// Returns the event histories of up to `max` messages that were sent but never processed. Used
    /// for diagnostics when the queues fail to drain.
    pub(crate) fn unhandled(&self, max: usize) -> Vec<String> {
        let state = self.state();
        let open = state.names().filter(|name| {
            let entry = state.entry(*name);
            state.send_outcome(entry) == SendOutcome::Sent
                && entry
                    .copies
                    .iter()
                    .any(|enqueued| !enqueued.may_be_handled())
        });
        open.take(max)
            .map(|name| format!("{name}:\n{}", self.history(&state, name)))
            .collect()
    }

    pub(crate) fn summary(&self) -> Summary {
        let state = self.state();
        let mut summary = Summary::default();
        for entry in state.messages.iter().flatten() {
            *match state.send_outcome(entry) {
                SendOutcome::Sent => &mut summary.sent,
                SendOutcome::InDoubt => &mut summary.in_doubt,
                SendOutcome::NotSent => &mut summary.not_sent,
            } += 1;
            summary.dead_letters += entry.dead_letters as u64;
            for copy @ QueueCopy { queue, deliveries } in &entry.copies {
                summary.overtaken += (0..deliveries.len())
                    .map(|index| copy.overtaken_by(index) as u64)
                    .sum::<u64>();
                let delivered = deliveries.len() as u64;
                summary.delivered += delivered;
                summary.durable_deliveries += if self.queues[*queue].topic.is_some() {
                    delivered
                } else {
                    0
                };
                let count_with = |outcome| {
                    deliveries
                        .iter()
                        .filter(|delivery| delivery.outcome == outcome)
                        .count() as u64
                };
                summary.settled += count_with(AckState::Settled);
                summary.acks_flushed += count_with(AckState::AckFlushed);
                let redelivered = deliveries
                    .windows(2)
                    .filter(|pair| pair[0].outcome == AckState::AutoAcked);
                summary.acks_lost += redelivered.count() as u64;
            }
        }

        summary.subscriptions_removed = state.subscribed.iter().map(|item| item.removals).sum();
        let in_doubt = state
            .transactions
            .iter()
            .filter(|transaction| transaction.status == TransactionStatus::InDoubt);
        for transaction in in_doubt {
            summary.commits_in_doubt += 1;
            summary.in_doubt_applied += u64::from(!state.evidence(transaction).applied.is_empty());
        }
        summary
    }

    fn final_violation(&self, state: &State, entry: &Entry) -> Option<&'static str> {
        let may_flag = self.may_flag.load(Ordering::SeqCst);
        if entry
            .copies
            .iter()
            .any(|enqueued| enqueued.has_inflated_count(may_flag))
        {
            return Some("has a delivery count that is too high");
        }

        let was_delivered = entry
            .copies
            .iter()
            .any(|enqueued| !enqueued.deliveries.is_empty());
        match state.send_outcome(entry) {
            SendOutcome::NotSent if was_delivered || entry.dead_letters > 0 => {
                return Some("exists although its send was rejected or never committed");
            }
            SendOutcome::NotSent => return None,
            // An in-doubt send that reached one subscription must have reached all of them.
            SendOutcome::InDoubt if !entry.was_observed() => return None,
            SendOutcome::InDoubt | SendOutcome::Sent => {}
        }

        let may_be_dead_lettered = |enqueued: &QueueCopy| {
            enqueued.may_be_dead_lettered(self.queues[enqueued.queue].maximum_redeliveries)
        };
        if entry.dead_letters
            > entry
                .copies
                .iter()
                .filter(|enqueued| may_be_dead_lettered(enqueued))
                .count()
        {
            return Some("has more dead letters than expected");
        }

        // A non-persistent message may be lost in a restart or with its sender's connection.
        let may_be_lost =
            self.generation() != Some(entry.sender.generation) || entry.sender.is_lost();
        if may_be_lost && !entry.is_persistent {
            return None;
        }

        let dead = entry
            .copies
            .iter()
            .filter(|enqueued| enqueued.is_dead_lettered())
            .count();
        if entry.dead_letters < dead && entry.is_persistent {
            return Some("is missing from the DLQ");
        }

        let required = entry
            .copies
            .iter()
            .filter(|enqueued| state.is_required(entry, enqueued.queue));
        let unhandled: Vec<&QueueCopy> = required
            .filter(|enqueued| !enqueued.may_be_handled())
            .collect();

        // Non-persistent messages are discarded instead of dead-lettered.
        let is_lost = entry.is_persistent && unhandled.len() > entry.dead_letters
            || unhandled
                .iter()
                .any(|enqueued| !may_be_dead_lettered(enqueued));
        is_lost.then_some("is lost: it was neither processed nor dead-lettered")
    }

    /// Checks that transaction `number` was applied completely or not at all, if its commit
    /// received no response.
    fn check_in_doubt(&self, state: &mut State, number: usize) {
        let transaction = &state.transactions[number];
        if transaction.status != TransactionStatus::InDoubt {
            return;
        }
        let evidence = state.evidence(transaction);
        if evidence.applied.is_empty() || evidence.not_applied.is_empty() {
            return;
        }
        let histories = |names: &[MessageKey]| {
            let all = names
                .iter()
                .map(|name| format!("  {name}\n{}", self.history(state, *name)));
            all.collect::<Vec<_>>().join("\n")
        };
        let text = format!(
            "transaction {number} was partially applied.\n Applied:\n{}\n Not applied:\n{}",
            histories(&evidence.applied),
            histories(&evidence.not_applied)
        );
        state.violations.push(text);
    }
}

/// The messages of an in-doubt transaction, split into those that prove the transaction committed
/// and those that prove it did not.
#[derive(Debug, Default)]
struct Evidence {
    applied: Vec<MessageKey>,
    not_applied: Vec<MessageKey>,
}

impl State {
    fn evidence(&self, transaction: &Transaction) -> Evidence {
        let mut evidence = Evidence::default();
        for name in &transaction.sends {
            let entry = self.entry(*name);
            if entry.was_observed() {
                evidence.applied.push(*name);
            } else if self.is_provably_absent(entry) {
                evidence.not_applied.push(*name);
            }
        }

        for delivery in &transaction.deliveries {
            let name = delivery.name;
            let entry = self.entry(name);
            let Some(enqueued) = entry.copies.get(delivery.enqueued) else {
                continue;
            };
            // Non-persistent messages and those of removed subscriptions can disappear without a
            // commit.
            if delivery.is_stale || !entry.is_persistent || !self.is_required(entry, enqueued.queue)
            {
                continue;
            }
            let later = &enqueued.deliveries[delivery.index + 1..];
            if later.iter().any(|later| !later.is_stale) {
                evidence.not_applied.push(name);
            } else if later.is_empty() && entry.dead_letters == 0 {
                evidence.applied.push(name);
            }
        }
        evidence
    }

    /// Returns `true` if the transaction that sent this message definitely did not commit. Once
    /// committed, a persistent message that has a recipient is always delivered. If such a message
    /// was never delivered, the commit must have failed.
    fn is_provably_absent(&self, entry: &Entry) -> bool {
        let is_required = |enqueued: &QueueCopy| self.is_required(entry, enqueued.queue);
        entry.is_persistent
            && entry
                .copies
                .iter()
                .all(|enqueued| enqueued.deliveries.is_empty())
            && entry.copies.iter().any(is_required)
    }
}
