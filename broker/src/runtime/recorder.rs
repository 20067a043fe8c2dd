//! Writes dispatch marks and delivery attempts to the store outside the effect queue, so that a
//! slow store delays only the consumers that depend on these records.
//!
//! Updates are written in groups, one group at a time. An effect that concerns a waiting consumer
//! is held with the consumer's newest group, and is released to the effect queue when that group
//! has been written. The effects of one consumer therefore keep their order, and deliveries still
//! precede the receipt that promises them.

use std::collections::{BTreeSet, VecDeque};
use std::mem::take;
use std::sync::Arc;

use corriere_broker_store::DispatchMark;
use corriere_core::SubscriptionId;
use corriere_core::provider::{AcceptorCommand, Command, DeliverySink, Dispatch, Event};

use super::work::Work;
use crate::machine::{ConnectionKey, ConsumerKey, SlotUpdate};

/// The consumers of a connection whose earlier effects a response or an event must not overtake.
#[derive(Clone, Copy, Debug)]
pub(super) enum Follows {
    Nothing,
    Consumer(SubscriptionId),
    AllConsumers,
}

impl Follows {
    pub(super) fn response_to(command: &Command) -> Self {
        match command {
            Command::OpenSubscription(subscribe) => Self::Consumer(subscribe.subscription),
            Command::Acknowledge(ack) => Self::Consumer(ack.subscription),
            Command::CloseSubscription { subscription, .. }
            | Command::Acceptor(
                AcceptorCommand::AbortSubscription { subscription, .. }
                | AcceptorCommand::Requeue { subscription, .. },
            )
            | Command::MarkDelivered { subscription, .. }
            | Command::GrantCredit { subscription, .. }
            | Command::Drain { subscription }
            | Command::SetPrefetch { subscription, .. } => Self::Consumer(*subscription),
            // These take back deliveries or clear attempts, of consumers that only the state
            // machine knows.
            Command::Rollback { .. }
            | Command::Prepare { .. }
            | Command::CloseSession { .. }
            | Command::Close => Self::AllConsumers,
            _ => Self::Nothing,
        }
    }

    pub(super) fn event(event: &Event) -> Self {
        match event {
            Event::SubscriptionEnded { subscription, .. }
            | Event::PrefetchChanged { subscription, .. }
            | Event::SlowConsumer { subscription, .. } => Self::Consumer(*subscription),
            Event::ConnectionLost { .. } => Self::AllConsumers,
            _ => Self::Nothing,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Updates {
    pub(super) attempts: Vec<SlotUpdate>,
    pub(super) marks: Vec<(u32, DispatchMark)>,
}

impl Updates {
    fn is_empty(&self) -> bool {
        self.attempts.is_empty() && self.marks.is_empty()
    }
}

/// The consumers that wait for one group of updates, and their effects.
#[derive(Debug, Default)]
struct Waiters {
    consumers: BTreeSet<ConsumerKey>,
    held: Vec<Work>,
}

impl Waiters {
    fn holds(&self, connection: ConnectionKey, follows: Follows) -> bool {
        match follows {
            Follows::Nothing => false,
            Follows::Consumer(subscription) => self.consumers.contains(&(connection, subscription)),
            Follows::AllConsumers => {
                let next = self
                    .consumers
                    .range((connection, SubscriptionId(0))..)
                    .next();
                next.is_some_and(|(owner, _)| *owner == connection)
            }
        }
    }
}

/// The indexes of `Recorder::waiters`.
const WRITING: usize = 0;
const NEXT: usize = 1;

#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// The updates of the next group.
    next: Updates,
    is_writing: bool,
    waiters: [Waiters; 2],
}

impl Recorder {
    /// Adds the updates of a state machine step, and makes `consumers` wait for all updates so far.
    pub(super) fn add(&mut self, updates: Updates, consumers: Vec<ConsumerKey>) {
        if self.next.is_empty() {
            self.next = updates;
        } else {
            self.next.attempts.extend(updates.attempts);
            for (slot, mark) in updates.marks {
                // Consecutive steps usually rewrite the same slot.
                self.next.marks.pop_if(|(last, _)| *last == slot);
                self.next.marks.push((slot, mark));
            }
        }
        if !self.next.is_empty() {
            self.waiters[NEXT].consumers.extend(consumers);
        } else if self.is_writing {
            self.waiters[WRITING].consumers.extend(consumers);
        }
    }

    /// Holds `work` if it must follow an effect that waits for a record. Otherwise appends it to
    /// `ready`.
    pub(super) fn route(
        &mut self,
        connection: ConnectionKey,
        follows: Follows,
        work: Work,
        ready: &mut VecDeque<Work>,
    ) {
        match self.group(connection, follows) {
            Some(group) => self.waiters[group].held.push(work),
            None => ready.push_back(work),
        }
    }

    /// Routes a connection's deliveries, splitting the batch if its consumers wait for different
    /// records.
    pub(super) fn route_deliveries(
        &mut self,
        connection: ConnectionKey,
        sink: &Arc<dyn DeliverySink>,
        mut batch: Vec<Dispatch>,
        ready: &mut VecDeque<Work>,
    ) {
        while let Some(first) = batch.first() {
            let follows = Follows::Consumer(first.subscription);
            let group = self.group(connection, follows);
            let differs = |it: &mut Dispatch| {
                self.group(connection, Follows::Consumer(it.subscription)) != group
            };
            let rest = if self.is_idle() {
                Vec::new()
            } else {
                batch.extract_if(.., differs).collect()
            };
            self.route(
                connection,
                follows,
                Work::Deliver(connection, Arc::clone(sink), batch),
                ready,
            );
            batch = rest;
        }
    }

    fn group(&self, connection: ConnectionKey, follows: Follows) -> Option<usize> {
        self.waiters
            .iter()
            .rposition(|waiters| waiters.holds(connection, follows))
    }

    /// Returns whether [`Recorder::begin_write`] would return a group.
    pub(super) fn is_due(&self) -> bool {
        !self.is_writing && !self.next.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_writing && self.next.is_empty()
    }

    /// Takes the next group of updates. The caller must write them and then call
    /// [`Recorder::end_write`].
    pub(super) fn begin_write(&mut self) -> Option<Updates> {
        if !self.is_due() {
            return None;
        }
        self.is_writing = true;
        self.waiters.swap(WRITING, NEXT);
        Some(take(&mut self.next))
    }

    pub(super) fn end_write(&mut self, ready: &mut VecDeque<Work>) {
        self.is_writing = false;
        self.waiters[WRITING].consumers.clear();
        ready.extend(self.waiters[WRITING].held.drain(..));
    }

    /// Removes all held effects, oldest first.
    pub(super) fn take_held(&mut self) -> impl Iterator<Item = Work> + use<> {
        take(&mut self.waiters)
            .into_iter()
            .flat_map(|waiters| waiters.held)
    }
}
