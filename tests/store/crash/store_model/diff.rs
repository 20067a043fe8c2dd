//! Compares the recovered state with the store model.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use corriere_broker_store::{
    DeliveryState, LifetimeStats, Recovered, RecoveredMessage, StoreOperation, StoreTransaction,
    StoredId,
};

use super::{ModelMessage, ModelQueue, Staged, StoreModel};

impl StoreModel {
    /// Describes how `recovered` differs from the model. Returns `None` if they match.
    ///
    /// The callback `allowed(stored_id, model_state, recovered_state)` decides whether a recovered
    /// failure count is acceptable.
    pub(crate) fn difference(
        &self,
        recovered: &Recovered,
        allowed: impl Fn(StoredId, DeliveryState, DeliveryState) -> bool,
    ) -> Option<String> {
        let empty = ModelQueue::default();
        let mut report = String::new();
        let names = self
            .queues
            .keys()
            .chain(recovered.queues.iter().map(|queue| &queue.destination));
        for name in names.collect::<BTreeSet<_>>() {
            let expected = self.queues.get(name).unwrap_or(&empty);
            let actual = recovered
                .queues
                .iter()
                .find(|queue| queue.destination == *name);
            let totals = actual.map_or_else(LifetimeStats::default, |queue| queue.totals);
            if totals != expected.totals {
                let _ = writeln!(
                    report,
                    "{name}: lifetime statistics are {totals:?}, expected {:?}",
                    expected.totals
                );
            }
            let messages = actual.map_or(&[][..], |queue| &queue.messages[..]);
            compare_messages(
                &name.to_string(),
                messages,
                &expected.messages,
                &allowed,
                &mut report,
            );
        }

        self.compare_subscriptions(recovered, &allowed, &mut report);
        self.compare_prepared(recovered, &mut report);
        if recovered.last_id < self.last_id {
            let _ = writeln!(
                report,
                "last id is {:?}, expected {:?}",
                recovered.last_id, self.last_id
            );
        }

        for (producer, stored) in &self.producers {
            let actual = recovered
                .producers
                .iter()
                .find(|(name, _)| **name == **producer);
            if actual.is_none_or(|(_, actual)| !actual.runs().flatten().eq(stored.iter().copied()))
            {
                let _ = writeln!(
                    report,
                    "sequences of {producer} are {actual:?}, expected {stored:?}"
                );
            }
        }
        (!report.is_empty()).then_some(report)
    }

    fn compare_subscriptions(
        &self,
        recovered: &Recovered,
        allowed: &impl Fn(StoredId, DeliveryState, DeliveryState) -> bool,
        report: &mut String,
    ) {
        let actual = recovered.subscriptions.iter();
        let actual: Vec<_> = actual
            .map(|item| {
                (
                    &item.subscription,
                    &item.topic,
                    item.no_local,
                    &item.selector,
                    item.totals,
                )
            })
            .collect();
        let expected = self.subscriptions.iter();
        let expected: Vec<_> = expected
            .map(|item| {
                (
                    &item.name,
                    &item.topic,
                    item.no_local,
                    &item.selector,
                    item.backlog.totals,
                )
            })
            .collect();
        if actual != expected {
            let _ = writeln!(
                report,
                "durable subscriptions are {actual:?}, expected {expected:?}"
            );
            return;
        }

        for (actual, expected) in recovered.subscriptions.iter().zip(&self.subscriptions) {
            compare_messages(
                &expected.name.to_string(),
                &actual.messages,
                &expected.backlog.messages,
                allowed,
                report,
            );
        }
    }

    fn compare_prepared(&self, recovered: &Recovered, report: &mut String) {
        let actual: Vec<_> = recovered
            .prepared
            .iter()
            .map(|prepared| prepared.xid.clone())
            .collect();
        if actual != self.prepared {
            let _ = writeln!(
                report,
                "prepared transactions are {actual:?}, expected {:?}",
                self.prepared
            );
            return;
        }

        for prepared in &recovered.prepared {
            let name = StoreTransaction::Xa(prepared.xid.clone());
            let (mut sends, mut acknowledged) = (Vec::new(), Vec::new());
            for operation in self.transactions.get(&name).into_iter().flatten() {
                match operation {
                    Staged::Operation(StoreOperation::Remove { stored, .. }) => {
                        acknowledged.push(*stored);
                    }
                    Staged::Copy {
                        stored,
                        to,
                        generation,
                        ..
                    } if self.exists(*generation) => {
                        sends.push((to.recipient(), *stored));
                    }
                    _ => {}
                }
            }
            let actual: Vec<_> = prepared
                .sends
                .iter()
                .map(|(queue, message)| (queue.clone(), message.stored))
                .collect();
            if actual != sends || prepared.acknowledged != acknowledged {
                let _ = writeln!(
                    report,
                    "{:?} sends {actual:?} and acknowledges {:?}, expected {sends:?} and \
                     {acknowledged:?}",
                    prepared.xid, prepared.acknowledged
                );
            }
        }
    }
}

fn compare_messages(
    label: &str,
    messages: &[RecoveredMessage],
    expected: &[ModelMessage],
    allowed: &impl Fn(StoredId, DeliveryState, DeliveryState) -> bool,
    report: &mut String,
) {
    let (ids, expected_ids): (Vec<_>, Vec<_>) = (
        messages.iter().map(|message| message.stored.0).collect(),
        expected.iter().map(|message| message.stored.0).collect(),
    );
    if ids != expected_ids {
        let _ = writeln!(report, "{label}: holds {ids:?}, expected {expected_ids:?}");
        return;
    }

    for (message, model) in messages.iter().zip(expected) {
        let count_is_valid = allowed(model.stored, model.state, message.state);
        let state = DeliveryState {
            failed_deliveries: model.state.failed_deliveries,
            possibly_delivered: model.state.possibly_delivered,
            ..message.state
        };
        let same = message.priority.level() == model.priority
            && message.expiration == model.expiration
            && message.size == model.size
            && (message.sequence, message.group) == (model.sequence, model.group);
        if !count_is_valid || state != model.state || !same {
            let _ = writeln!(report, "{label}: got {message:?}, expected {model:?}");
        }
    }
}
