//! Replays retained messages to retroactive consumers and to the new filters of mailboxes, in
//! batches.
//!
//! A *mailbox* is a subscription with several topic filters, such as an MQTT session. A [`Replay`]
//! is one filter's position among the retained messages. A durable mailbox stores that position in
//! a keyed record, which is the replay's *fact*.
//!
//! # Invariants
//!
//! 1. An unfinished replay is either in `Machine::replays` or in one [`ReplayWrite`]. Code that
//!    pops a replay must insert it again, insert its rest, or begin a write. A replay is dropped
//!    only if its subscription has closed, or its filter was removed or bound again.
//! 2. Something wakes each unfinished replay: a task, the retry timer, the end of a load or a
//!    write, or the return of an offline mailbox's client.
//! 3. A batch stores its persistent copies atomically with the new position. A crash therefore
//!    neither loses nor repeats a copy, and a failed write starts again at the old position.
//! 4. Each filter has at most one write in flight, and does not wait for another filter's write. A
//!    replay whose only batch is admitted at once therefore precedes the persistent messages that
//!    are sent after the filter was bound.
//! 5. While the queue exists, every stored copy enters it, even an outdated copy. The queue and the
//!    store must number their messages alike.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_broker_store::{EnqueueReason, StoreError, StoredId};
use corriere_core::internal::{MessageInternals, SelectorInternals};
use corriere_core::provider::{ProviderError, Subscribe};
use corriere_core::{DeliveryMode, DiscardReason, Message, Timestamp};

use crate::machine::accounts::Ticket;
use crate::machine::admission::{Demand, Limit, Origin};
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::destinations::{Replay, ReplayBatch, ReplayWrite};
use crate::machine::errors::Expected;
use crate::machine::ids::{NO_CONNECTION, QueueKey, Target};
use crate::machine::queue::{Backlog, Queue};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;

/// How often a replay that is waiting for memory or for the store tries again, in milliseconds.
const RETRY_MILLIS: u64 = 50;

/// The admitted retained messages with which a new subscription starts.
#[derive(Debug, Default)]
pub(super) struct InitialMessages {
    messages: Vec<Arc<Message>>,
    /// Whether the flagged messages follow in batches.
    needs_replay: bool,
}

impl Machine {
    /// Admits the retained messages for a subscription that is about to be created, if its consumer
    /// is retroactive.
    ///
    /// Flagged messages that do not fit are left to a [`Replay`]. Recent messages cannot wait,
    /// because newer ones would overtake them, so this fails if they do not fit.
    pub(super) fn admit_retained(
        &mut self,
        subscribe: &Subscribe,
    ) -> Result<InitialMessages, ProviderError> {
        if !subscribe.is_retroactive {
            return Ok(InitialMessages::default());
        }
        let topic = &subscribe.destination;
        let (all, is_complete) = self.retained.matching(topic);
        if let Ok(messages) = self.admit_selected(subscribe, all) {
            return Ok(InitialMessages {
                messages,
                needs_replay: !is_complete,
            });
        }

        let recent = self.retained.matching_recent(topic);
        match self.admit_selected(subscribe, recent) {
            Ok(messages) => Ok(InitialMessages {
                messages,
                needs_replay: true,
            }),
            Err(limit) => {
                let limit = self.describe_limit(limit);
                let reason = format!("no room to copy the retained messages of {topic}: {limit}");
                Err(ProviderError::QuotaExceeded { reason })
            }
        }
    }

    /// Returns those of `messages` that the subscription selects, if there is room for their
    /// copies.
    fn admit_selected(
        &mut self,
        subscribe: &Subscribe,
        mut messages: Vec<Arc<Message>>,
    ) -> Result<Vec<Arc<Message>>, Limit> {
        if let Some(selector) = &subscribe.selector {
            messages.retain(|message| selector.matches_delivery(message, 1));
        }
        if !messages.is_empty() {
            // These copies use no share, so they have no payer and their ticket is empty.
            self.admit_internal(&Demand {
                destination: subscribe.destination.clone(),
                message: None,
                size: messages.iter().map(|message| message.size() as u64).sum(),
                origin: Origin::Replay {
                    store_bytes: 0,
                    is_awaited: true,
                },
                sender: NO_CONNECTION,
                user: Arc::default(),
            })?;
        }
        Ok(messages)
    }

    /// Enqueues what [`Self::admit_retained`] has admitted for the new subscription `queue`, and
    /// starts to replay the rest.
    pub(super) fn replay_retained(
        &mut self,
        queue: QueueKey,
        subscribe: &Subscribe,
        initial: InitialMessages,
    ) {
        for message in initial.messages {
            self.enqueue_retained(queue, message, EnqueueReason::Sent);
        }
        if initial.needs_replay {
            let replay = Replay::new(subscribe.destination.clone(), self.cache.next_id());
            self.replays.insert(
                (queue, 0),
                Replay {
                    selector: subscribe.selector.clone(),
                    ..replay
                },
            );
            self.continue_replays(queue);
        }
    }

    /// Adds retained messages to a subscription until the step's budget is spent or it must wait.
    /// An offline mailbox continues when it is resumed.
    pub(super) fn continue_replays(&mut self, queue: QueueKey) {
        let Some(subscription) = self.destinations.queue(queue).filter(|it| !it.is_closed()) else {
            while self.replays.pop(queue).is_some() {}
            return;
        };
        let Some((user, max_backlog)) = self
            .mailboxes
            .replay_terms(subscription.destination(), &self.clients)
        else {
            return;
        };

        while let Some((key, replay)) = self.replays.pop(queue) {
            let backlog = self.destinations.backlog(queue).map_or(0, Backlog::len);
            if backlog >= max_backlog {
                self.replays.insert(key, replay);
                return self.retry_replays(queue);
            }

            // Reading a batch does not advance `replay`, so a refused batch can be dropped.
            let mut batch = self
                .retained
                .continue_replay(&replay, self.context.limits().replay_topics);
            self.context.budget().charge(batch.cost);

            // The subscriber awaits this batch if it has nothing else to receive.
            let is_awaited = backlog + self.destinations.incoming(Target::Queue(queue)) == 0;
            let demand = Demand {
                destination: replay.filter.clone(),
                message: None,
                size: batch.bytes,
                origin: Origin::Replay {
                    store_bytes: batch.store_bytes,
                    is_awaited,
                },
                sender: NO_CONNECTION,
                user: Arc::clone(&user),
            };
            let admitted = if batch.bytes == 0 {
                Ok(Ticket::default())
            } else {
                self.admit_internal(&demand)
            };
            let Ok(ticket) = admitted else {
                // Try a single topic before waiting, because a whole batch may never fit.
                let is_smallest = replay.max_topics == 1;
                self.replays.insert(
                    key,
                    Replay {
                        max_topics: 1,
                        ..replay
                    },
                );
                if is_smallest {
                    return self.retry_replays(queue);
                }
                continue;
            };

            // Both branches take over the replay. A durable replay writes even an empty last batch,
            // because that write deletes its fact.
            let (paged_out, is_blocked) = (std::mem::take(&mut batch.paged_out), batch.is_blocked);
            if replay.fact.is_some() && (!batch.messages.is_empty() || batch.rest.is_none()) {
                self.write_replay(key, replay, batch, &ticket);
            } else {
                self.enqueue_replay(key, &replay, batch);
            }

            // Each return arranges a wake-up, which continues all replays of the queue.
            if !paged_out.is_empty() {
                return match self.retained.begin_loads(paged_out, queue) {
                    Some(ids) => self.context.effects().load.extend(ids),
                    None => self.retry_replays(queue),
                };
            }
            if is_blocked {
                return self.retry_replays(queue);
            }
            if self.context.budget().is_spent() {
                return self.tasks.push(Task::Replay(queue));
            }
        }
    }

    /// Continues the replays that have waited for any of `messages`.
    pub(super) fn on_retained_loaded(
        &mut self,
        messages: &[(StoredId, Result<Arc<Message>, StoreError>)],
    ) {
        let mut waiters = BTreeSet::new();
        for (stored, result) in messages {
            if let Some(topic) = self
                .retained
                .end_load(*stored, result.as_ref().ok(), &mut waiters)
                && let Err(error) = result
            {
                self.report_discard(&topic, DiscardReason::NotRetained);
                self.warn(
                    topic,
                    None,
                    format!("cannot read the retained message: {error}"),
                );
            }
        }

        for (index, queue) in waiters.into_iter().enumerate() {
            // At least one replay uses the messages before they can be paged out again.
            if index == 0 || !self.context.budget().is_spent() {
                self.continue_replays(queue);
            } else {
                self.tasks.push(Task::Replay(queue));
            }
        }
        self.retained.page_out_excess();
    }

    fn retry_replays(&mut self, queue: QueueKey) {
        // Rounding lets repeated attempts share one timer.
        let due = Timestamp((self.context.now().0 + 1).next_multiple_of(RETRY_MILLIS));
        self.timers.insert(due, Timer::RetryReplay(queue));
    }

    /// Enqueues the copies of `batch` without storing them.
    fn enqueue_replay(&mut self, key: (QueueKey, u64), replay: &Replay, batch: ReplayBatch) {
        for (_, message) in batch.messages {
            if let Some(selector) = &replay.selector {
                self.context
                    .budget()
                    .charge(selector.cost(message.header_size()));
                if !selector.matches_delivery(&message, 1) {
                    continue;
                }
            }
            self.enqueue_retained(key.0, message, EnqueueReason::Copied);
        }
        if let Some(rest) = batch.rest {
            self.replays.insert(key, rest);
        }
    }

    /// Enqueues a copy of a retained message, unless the message has expired.
    fn enqueue_retained(
        &mut self,
        key: QueueKey,
        mut message: Arc<Message>,
        reason: EnqueueReason,
    ) {
        let Some(queue) = self.destinations.queue(key) else {
            return;
        };
        if message.headers().is_expired(self.context.wall()) {
            return;
        }
        if queue.is_persistent() {
            // A durable subscription expects every persistent message to be in the store.
            Arc::make_mut(&mut message).headers_mut().delivery_mode = DeliveryMode::NonPersistent;
        }
        let message = self.cache.insert(message, queue.target());
        self.enqueue(key, message, reason);
    }

    /// Stores the persistent copies of `batch`, atomically with moving the replay's fact past them.
    fn write_replay(
        &mut self,
        key: (QueueKey, u64),
        start: Replay,
        batch: ReplayBatch,
        ticket: &Ticket,
    ) {
        let queue = key.0;
        let Some(topic) = self.destinations.queue(queue).map(Queue::target).expected() else {
            return;
        };
        self.replays.begin_write(key, &start);

        let (mut copies, mut appends) = (Vec::new(), Vec::new());
        for (name, message) in batch.messages {
            if message.headers().is_expired(self.context.wall()) {
                continue;
            }
            let copy = self.cache.insert(message, topic);
            let mut routed = self.routed_to(Target::Queue(queue), copy);
            self.charge(ticket.clone(), &mut routed);
            // A full store rejects a copy, and duplicate detection ignores its message id.
            appends.extend(self.destinations.append_operation(
                &routed,
                EnqueueReason::Copied,
                || None,
            ));
            copies.push((name, routed));
        }

        let position = start.fact.as_ref().map(|fact| match &batch.rest {
            Some(rest) => fact.put(rest.to_fields()),
            None => fact.delete(),
        });
        let write = ReplayWrite {
            key,
            copies,
            start,
            rest: batch.rest,
        };
        self.writes
            .begin_batch(position, OnStored::Replay(Box::new(write)));
        for append in appends {
            self.writes.extend_last(append);
        }
    }

    /// Enqueues the copies of a finished write, or releases them if the write has failed.
    pub(super) fn on_replay_stored(&mut self, write: ReplayWrite, is_stored: bool) {
        let ReplayWrite {
            key,
            copies,
            start,
            rest,
        } = write;
        let queue = key.0;
        for (topic, routed) in copies {
            if !is_stored {
                self.cache.release_routed(routed);
            } else if self.retained.is_current(&topic, &start) {
                self.enqueue_routed(routed, EnqueueReason::Copied, None);
            } else {
                self.discard_outdated_copy(queue, routed);
            }
        }

        // During the write, the mailbox may have been deleted, or the filter removed or bound
        // again.
        if !self.replays.end_write(key, &start) {
            return;
        }

        if !is_stored {
            self.replays.insert(key, start);
            self.retry_replays(queue);
        } else if let Some(rest) = rest {
            self.replays.insert(key, rest);
            self.tasks.push(Task::Replay(queue));
        }
    }

    /// Drops a copy that a newer message has overtaken during its write. It passes through the
    /// queue, because the queue and the store must number their messages alike.
    fn discard_outdated_copy(&mut self, key: QueueKey, routed: RoutedMessage) {
        let Some(queue) = self.destinations.queue_mut(key) else {
            return self.cache.release_routed(routed);
        };
        let position = queue.push(
            routed.message,
            EnqueueReason::Copied,
            None,
            self.context.now(),
        );
        self.discard(key.at(position), DiscardReason::Superseded);
    }
}
