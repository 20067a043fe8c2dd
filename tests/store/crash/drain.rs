//! The final phase of every crash test. It commits or rolls back all prepared XA branches, consumes
//! the backlog and closes the store gracefully. The reopened store must then contain no messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker::machine::RequestId;
use corriere_core::provider::{Dispatch, ProviderError};
use corriere_core::{MessageId, RedeliveryPolicy};

use crate::crash::clients::{MessageSpec, id_of};
use crate::crash::harness::Harness;
use crate::crash::history::{Target, TransactionMode};
use crate::crash::oracle::{CheckResult, Location, Origin, Violation};
use crate::crash::runner::{config, destination};

/// The maximum number of receive loop iterations when consuming the backlog, as a guard against an
/// endless loop.
const MAX_ROUNDS: u64 = 10_000;
/// An upper bound on the memory of the message that `check_sends_resume` sends.
const PROBE_BYTES: u64 = 1_024;

pub(crate) fn drain_and_verify(harness: &mut Harness) -> CheckResult {
    let connection = harness.connect()?;
    harness.open_session(connection, TransactionMode::NonTransacted)?;
    for number in 0.. {
        let branches = harness.prepared_branches();
        let Some(branch) = branches.first() else {
            break;
        };
        harness.resolve_branch(*branch, connection, number % 3 != 1)?;
        harness.write()?;
    }

    // Advance past all redelivery delays and expirations.
    harness.advance(10_000)?;
    // Let two consumers per queue compete for the recovered message groups.
    let unlimited = RedeliveryPolicy::default().with_maximum_redeliveries(None);
    for target in [Target::A, Target::A, Target::B, Target::B] {
        harness.subscribe(0, &destination(target), None, 2, &unlimited)?;
    }

    run_until_idle(harness)?;
    harness.close(connection, false)?;
    run_until_idle(harness)?;
    // Reopen the store, so that the oracle sees the resolved XA branches and any messages that the
    // broker has dead-lettered.
    harness.reopen()?;
    consume_all(harness)?;
    harness.reopen()?;
    if let Some((name, remaining)) = harness
        .oracle
        .subscriptions()
        .into_iter()
        .find(|(_, remaining)| !remaining.is_empty())
    {
        return Err(Violation(format!(
            "{name} still holds {remaining:?} after the drain"
        )));
    }

    for (id, record, location) in harness
        .oracle
        .known_locations()
        .filter(|(id, ..)| !harness.parked.contains(id))
    {
        if record.is_persistent()
            && !record.queue.is_topic()
            && !matches!(location, Location::Consumed | Location::NotEnqueued)
        {
            return Err(Violation(format!("{id} is {location:?} after the drain")));
        }
    }
    // The store is empty, so it must no longer be full.
    harness.checkpoint()?;
    check_sends_resume(harness)
}

/// Removes the disk limit and checks that a new send succeeds.
pub(crate) fn check_sends_resume(harness: &mut Harness) -> CheckResult {
    harness.disk.set_capacity(None);
    harness.housekeep()?;
    run_until_idle(harness)?;
    harness.advance(1_000)?;
    let connection = harness.connect()?;
    harness.open_session(connection, TransactionMode::NonTransacted)?;
    let spec = MessageSpec {
        priority: 4,
        persistent: true,
        size: 100,
        ttl_ms: None,
    };
    let request_id = harness.last_id + 1;
    harness.send(
        harness.clients.sessions.len() - 1,
        &destination(Target::A),
        &spec,
    )?;
    run_until_idle(harness)?;

    // This broker has no temporary storage and is too small for a reserve. It cannot free the
    // memory of messages that are not in the store, and flow control then rightly waits for whoever
    // holds them.
    while harness.oracle.outcome(RequestId(request_id)).is_none()
        && harness.end_holder_of_unstored_messages(connection)?
    {
        run_until_idle(harness)?;
    }

    // That leaves the non-persistent messages in queues and durable subscriptions. If they can fill
    // the memory, the send may time out, but not for lack of disk space.
    let may_be_full = harness.clients.non_persistent_bytes + PROBE_BYTES > config().memory_limit;
    if may_be_full && harness.oracle.outcome(RequestId(request_id)).is_none() {
        harness.advance(1_000)?;
        run_until_idle(harness)?;
    }

    match harness.oracle.outcome(RequestId(request_id)) {
        Some(Ok(_)) => Ok(()),
        Some(Err(ProviderError::MemoryFull { .. })) if may_be_full => Ok(()),
        outcome => Err(Violation(format!(
            "space is available, but a send returned {outcome:?}"
        ))),
    }
}

/// Runs the store until all requests have completed.
fn run_until_idle(harness: &mut Harness) -> CheckResult {
    for _ in 0..100 {
        harness.write()?;
        harness.housekeep()?;
        if !harness.has_pending_io() {
            return Ok(());
        }
    }
    Err(Violation("a store batch never completed".to_owned()))
}

/// Consumes the backlog with new consumers and checks that each message arrives exactly once and in
/// order. Messages that are parked in a DLQ are not expected, because the broker no longer
/// dispatches them.
fn consume_all(harness: &mut Harness) -> CheckResult {
    let expected: BTreeMap<MessageId, Location> = harness
        .oracle
        .known_locations()
        .filter(|(_, record, location)| {
            record.is_persistent()
                && !record.queue.is_topic()
                && matches!(location, Location::Queue | Location::Dlq)
        })
        .map(|(id, _, location)| (id.clone(), location))
        .collect();
    let connection = harness.connect()?;
    harness.open_session(connection, TransactionMode::NonTransacted)?;
    let unlimited = RedeliveryPolicy::default().with_maximum_redeliveries(None);
    let queues = harness
        .machine
        .destinations()
        .into_iter()
        .filter(|destination| !destination.is_topic());
    for queue in queues.collect::<Vec<_>>() {
        harness.subscribe(0, &queue, None, 7, &unlimited)?;
    }

    let subscriptions = harness.oracle.subscriptions();
    let other = harness.connect()?;
    harness.open_session(other, TransactionMode::NonTransacted)?;
    for name in subscriptions.keys() {
        let session = harness
            .session_for(name)
            .expect("both client ids are connected");
        harness.consume_from(session, name.clone(), None, 7, &unlimited)?;
    }

    let mut copies: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    let mut consumed: BTreeMap<(MessageId, bool), u64> = BTreeMap::new();
    let mut order = BTreeMap::new();
    for _ in 0..MAX_ROUNDS {
        let mut is_idle = true;
        for consumer in 0..harness.clients.consumers.len() {
            let dispatches = harness.take_buffer(consumer);
            is_idle &= dispatches.is_empty();
            let count = dispatches.len();
            let from = harness.clients.consumers[consumer].from.clone();
            for dispatch in dispatches {
                check_order(&mut order, &from, &dispatch)?;
                let id = id_of(&dispatch);
                if let Some((name, _)) = from.durable.clone() {
                    if !copies.entry(name.clone()).or_default().insert(id.clone()) {
                        return Err(Violation(format!("{id} was delivered twice from {name}")));
                    }
                } else {
                    let is_dead = from.destination.name().starts_with("DLQ.");
                    *consumed.entry((id, is_dead)).or_default() += 1;
                }
                harness.push_unacked(consumer, dispatch);
            }
            harness.acknowledge(consumer, count)?;
        }
        let was_busy = harness.has_pending_io();
        harness.write()?;
        if is_idle && !was_busy {
            break;
        }
    }

    for (name, expected) in &subscriptions {
        let received = copies.remove(name).unwrap_or_default();
        if received != *expected {
            return Err(Violation(format!(
                "{name} delivered {received:?}, expected {expected:?}"
            )));
        }
    }

    harness.coverage.drained += consumed.len() as u64;
    harness.coverage.dead_letters += consumed.keys().filter(|(_, is_dead)| *is_dead).count() as u64;
    for (id, location) in &expected {
        match consumed.get(&(id.clone(), *location == Location::Dlq)) {
            None if harness.parked.contains(id) => {}
            Some(1) if !harness.parked.contains(id) => {}
            times => {
                return Err(Violation(format!(
                    "{id} is {location:?} and was delivered {times:?} times"
                )));
            }
        }
    }

    let is_topic_message = |id: &MessageId| {
        harness
            .oracle
            .message_record(id)
            .is_some_and(|record| record.queue.is_topic())
    };
    if let Some((id, _)) = consumed
        .keys()
        .find(|(id, _)| !expected.contains_key(id) && !is_topic_message(id))
    {
        return Err(Violation(format!("unexpected delivery of {id}")));
    }
    Ok(())
}

/// Checks that `dispatch` is not out of order. Messages with the same queue, producer and priority
/// must be delivered in the order in which they were sent.
fn check_order(
    order: &mut BTreeMap<(String, u8, Arc<str>), u64>,
    from: &Origin,
    dispatch: &Dispatch,
) -> CheckResult {
    let id = id_of(dispatch);
    let source = from.durable.as_ref().map_or_else(
        || from.destination.to_string(),
        |(name, _)| name.to_string(),
    );
    let key = (
        source.clone(),
        dispatch.message.headers().priority.level(),
        Arc::clone(&id.producer),
    );
    let previous = order.insert(key, id.sequence);
    if previous.is_some_and(|previous| previous >= id.sequence)
        && !from.destination.name().starts_with("DLQ.")
    {
        return Err(Violation(format!(
            "{id} was delivered from {source} after sequence {previous:?} of the same producer"
        )));
    }
    Ok(())
}
