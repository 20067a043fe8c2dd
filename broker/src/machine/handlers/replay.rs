//! Replays retained messages to the new filters of mailboxes, in batches.
//!
//! A durable mailbox stores a record of the replay together with the filter. Each batch then stores its persistent
//! copies together with the new position, so a crash neither loses nor repeats one. Every filter has its own write in
//! flight, so that a short replay precedes the persistent messages that are sent after the filter was bound.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::{DiscardReason, Message};
use corriere_store::EnqueueReason;

use super::access::STEP_INTERVAL;
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::destinations::{Replay, ReplayBatch};
use crate::machine::errors::Expected;
use crate::machine::ids::{QueueKey, Target};
use crate::machine::mailboxes::{Filter, ReplayWrite};
use crate::machine::queue::Queue;
use crate::machine::records::{MailboxPart, RecordKey};
use crate::machine::state::Machine;
use crate::machine::timers::Timer;

/// The time after which a replay that is waiting for memory or for the store tries again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Machine {
    /// Starts or restarts the replay to `filter`. Returns the record that the caller must store, if it needs one.
    pub(super) fn begin_replay(&mut self, number: u64, filter: &Filter) -> Option<Message> {
        let mailbox = self.mailboxes.get_mut(number).expected()?;
        let has_record = mailbox.cancel_replay(filter.id);
        let mut replay = Replay {
            filter: filter.settings.topic.clone(),
            after: None,
            last_id: self.cache.last_id(),
            is_stored: mailbox.is_durable,
        };
        if replay.is_stored && !has_record {
            // A replay needs no record if it can finish at once without any room in the store.
            let trial = self.retained.continue_replay(&replay, 0);
            self.context.budget().charge(trial.cost());
            replay.is_stored = trial.rest.is_some();
        }
        let record = if replay.is_stored { Some(replay.to_record()) } else { None };
        mailbox.replays.insert(filter.id, replay);
        record
    }

    /// Adds retained messages to the mailbox `number` until the step's budget is spent or it must wait for space. An
    /// offline mailbox continues when it is resumed.
    pub(super) fn continue_replays(&mut self, number: u64) {
        let Some(mailbox) = self.mailboxes.get_mut(number) else { return };
        if let Some(due) = mailbox.replay_due.take() {
            self.timers.remove(due, Timer::ReplayRetained(number));
        }
        let Some(connection) = mailbox.connection else { return };
        // Taking the map also frees its memory once it is empty.
        let (queue, mut replays) = (mailbox.queue, std::mem::take(&mut mailbox.replays));
        let user = self.clients.user(connection);
        let mut delay = STEP_INTERVAL;
        while let Some((filter_id, replay)) = replays.pop_first() {
            let limit = self.replay_limit(queue);
            if self.cache.used() >= limit {
                replays.insert(filter_id, replay);
                delay = RETRY_DELAY;
                break;
            }
            let store_bytes = self.store_room_for_replay(&user, limit);
            let batch = self.retained.continue_replay(&replay, store_bytes);
            self.context.budget().charge(batch.cost());
            let is_blocked = batch.is_blocked;
            if replay.is_stored && (!batch.messages.is_empty() || batch.rest.is_none()) {
                self.write_replay(number, filter_id, replay, batch, &user);
            } else {
                for (_, message) in batch.messages {
                    self.enqueue_retained(queue, message);
                }
                if let Some(rest) = batch.rest {
                    replays.insert(filter_id, rest);
                }
            }
            if is_blocked {
                delay = RETRY_DELAY;
                break;
            }
            if self.context.budget().is_spent() {
                break;
            }
        }
        if !replays.is_empty()
            && let Some(mailbox) = self.mailboxes.get_mut(number).expected()
        {
            mailbox.replays = replays;
            self.schedule_replays(number, delay);
        }
    }

    /// Returns the size at which a replay waits. Other clients' backlogs must not keep retained messages from a client
    /// that has consumed everything.
    fn replay_limit(&self, queue: QueueKey) -> u64 {
        let has_backlog = self.destinations.backlog(queue).is_some_and(|it| it.len() > 0)
            || self.destinations.incoming(Target::Queue(queue)) > 0;
        self.cache.limit().saturating_mul(if has_backlog { 1 } else { 2 })
    }

    /// Stored copies can be paged out, so without `limit` a user who may only read could fill the disk by subscribing.
    fn store_room_for_replay(&self, user: &str, limit: u64) -> u64 {
        if self.admission.store_full_reason().is_some() {
            return 0;
        }
        limit.saturating_sub(self.store_account.used(user)).min(self.store_account.remaining(user))
    }

    fn schedule_replays(&mut self, number: u64, delay: Duration) {
        if let Some(mailbox) = self.mailboxes.get_mut(number).expected()
            && mailbox.replay_due.is_none()
        {
            let due = self.context.now().saturating_add(delay);
            mailbox.replay_due = Some(due);
            self.timers.insert(due, Timer::ReplayRetained(number));
        }
    }

    /// Stores the persistent copies of `batch`, atomically with moving the replay's record past them.
    fn write_replay(
        &mut self,
        number: u64,
        filter_id: u64,
        start: Replay,
        batch: ReplayBatch,
        user: &Arc<str>,
    ) {
        let Some(mailbox) = self.mailboxes.get_mut(number).expected() else { return };
        let queue = mailbox.queue;
        let Some(topic) = self.destinations.queue(queue).map(Queue::target).expected() else { return };
        mailbox.writing_replays.insert(filter_id, start.last_id);
        let (mut copies, mut appends) = (Vec::new(), Vec::new());
        for (name, message) in batch.messages {
            if message.headers().is_expired(self.context.wall()) {
                continue;
            }
            let copy = self.cache.insert(message, topic);
            let mut routed = self.routed_to(Target::Queue(queue), copy);
            self.charge_store_share(user, &mut routed);
            // A full store rejects a copy, and duplicate detection ignores its message id.
            appends.extend(self.destinations.append_operation(&routed, EnqueueReason::Copied, || None));
            copies.push((name, routed));
        }
        let record = batch.rest.as_ref().map(Replay::to_record);
        let write = ReplayWrite { mailbox: number, queue, filter_id, copies, start, rest: batch.rest };
        self.writes.begin_batch(None, OnStored::Replay(Box::new(write)));
        for append in appends {
            self.writes.extend_last(append);
        }
        self.add_record(RecordKey::Mailbox(number, MailboxPart::Replay(filter_id)), record);
    }

    pub(super) fn on_replay_stored(&mut self, write: ReplayWrite, is_stored: bool) {
        let ReplayWrite { mailbox: number, queue, filter_id, copies, start, rest } = write;
        for (topic, routed) in copies {
            if !is_stored {
                self.cache.release_routed(routed);
            } else if self.retained.is_current(&topic, &start) {
                self.enqueue_routed(routed, EnqueueReason::Copied, None);
            } else {
                self.discard_outdated_copy(queue, routed);
            }
        }
        // During the write, the mailbox may have been deleted, or the filter removed or bound again.
        let Some(mailbox) = self.mailboxes.get_mut(number) else { return };
        if mailbox.writing_replays.get(&filter_id) != Some(&start.last_id) {
            return;
        }
        mailbox.writing_replays.remove(&filter_id);
        let (next, delay) = if is_stored { (rest, STEP_INTERVAL) } else { (Some(start), RETRY_DELAY) };
        if let Some(next) = next {
            mailbox.replays.insert(filter_id, next);
            self.schedule_replays(number, delay);
        }
    }

    /// Drops a copy that a newer message has overtaken during its write. It passes through the queue, because the queue
    /// and the store must number their messages alike.
    fn discard_outdated_copy(&mut self, key: QueueKey, routed: RoutedMessage) {
        let Some(queue) = self.destinations.queue_mut(key) else { return self.cache.release_routed(routed) };
        let position = queue.push(routed.message, EnqueueReason::Copied, self.context.now());
        self.discard(key.at(position), DiscardReason::Superseded);
    }
}
