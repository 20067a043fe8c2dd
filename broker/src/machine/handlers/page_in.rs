//! Loads paged-out bodies for dispatch, browsing and dead-lettering, and quarantines those that
//! cannot be read.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_broker_store::{StoreError, StoredId};
use corriere_core::Message;

use crate::machine::errors::Expected;
use crate::machine::ids::{EntryKey, Position, QueueKey};
use crate::machine::io::QuarantinedMessage;
use crate::machine::paging::Load;
use crate::machine::queue::EntryState;
use crate::machine::state::Machine;

/// Each queue's read-ahead is limited to `memory_limit / READ_AHEAD_DIVISOR` bytes.
const READ_AHEAD_DIVISOR: u64 = 8;

impl Machine {
    /// Starts loading the paged-out messages that a queue is about to dispatch or dead-letter.
    pub(super) fn read_ahead(&mut self, key: QueueKey) {
        let Some(queue) = self.destinations.queue(key).expected() else {
            return;
        };
        let max_loads = self.context.limits().loads;
        if !queue.backlog().needs_read_ahead(max_loads) || self.destinations.is_being_replaced(key)
        {
            return;
        }

        let mut without_demand = Vec::new();
        let credit = |key| match self.clients.consumer(key).expected() {
            Some(consumer) if consumer.has_demand() => consumer.credit(),
            _ => {
                without_demand.push(key);
                0
            }
        };
        let candidates = queue
            .dispatcher()
            .read_ahead(queue.backlog(), max_loads, credit);

        // Nothing is loaded for these consumers of several queues, so the queue needs another turn
        // later.
        for consumer in without_demand {
            if let Some(consumer) = self.clients.consumer_mut(consumer)
                && let Some(queue) = self.destinations.queue_mut(key)
            {
                consumer.keep_waiting(queue);
            }
        }
        self.scan_ahead(key, &candidates);
        self.load_bodies(key, candidates);
    }

    /// Starts loading the bodies of `candidates` in order, until the queue reaches its read-ahead
    /// limit.
    pub(super) fn load_bodies(&mut self, key: QueueKey, candidates: Vec<Position>) {
        let Some(backlog) = self.destinations.backlog_mut(key).expected() else {
            return;
        };
        let max_bytes = self.cache.limit() / READ_AHEAD_DIVISOR;
        for (position, id) in backlog.read_ahead(candidates, self.context.limits().loads, max_bytes)
        {
            self.pager.load_for_queue(id, key.at(position));
        }
    }

    /// Passes the results of store reads to the queues and browsers that requested them.
    pub(super) fn on_loaded(
        &mut self,
        messages: Vec<(StoredId, Result<Arc<Message>, StoreError>)>,
    ) {
        let mut due_browsers = BTreeSet::new();
        for (id, result) in messages {
            let Some(Load {
                at,
                for_queue,
                browsers,
            }) = self.pager.complete(id)
            else {
                continue;
            };
            for key in browsers {
                if let Some(browser) = self.clients.browser_mut(key) {
                    browser.on_loaded(id, result.as_ref().ok());
                    due_browsers.insert(key);
                }
            }
            if for_queue {
                self.page_in(at, result.as_ref().ok().cloned());
            }
            if let Err(error) = result {
                self.quarantine(at, id, error);
            }
        }
        for key in due_browsers {
            self.poll_browser(key);
        }
    }

    /// Finishes paging in a message that its queue requested. `body` is `None` if the read failed.
    fn page_in(&mut self, at: EntryKey, body: Option<Arc<Message>>) {
        // A subscription that was closed during the load has discarded the message.
        let backlog = self
            .destinations
            .backlog_mut(at.queue)
            .filter(|it| it.get(at.position).is_some());
        let Some(backlog) = backlog else { return };
        let (is_loaded, reserved_for) = (body.is_some(), backlog.reserved_for(at.position));
        backlog.end_load(at.position, body, &mut self.cache);
        if is_loaded && !self.resume_dead_letter(at) {
            self.pager.mark_idle(at);
        }
        if let Some(consumer) = reserved_for {
            self.schedule_consumer(consumer);
        }
        self.schedule_queue(at.queue);
    }

    fn quarantine(&mut self, at: EntryKey, stored: StoredId, error: StoreError) {
        let Some(queue) = self.destinations.queue_mut(at.queue) else {
            return;
        };
        // A browser can fail to read a message that a consumer already has and will settle.
        let entry = queue
            .backlog()
            .find(at.position, stored)
            .filter(|it| it.state() != EntryState::InFlight);
        if entry
            .is_some_and(|entry| entry.is_paged_out() && entry.state() != EntryState::Quarantined)
        {
            let reserved_for = queue.backlog().reserved_for(at.position);
            queue
                .backlog_mut()
                .set_state(at.position, EntryState::Quarantined);
            let report = QuarantinedMessage {
                queue: queue.destination().clone(),
                stored,
                error,
            };
            self.context.effects().quarantined.push(report);
            self.context.schedule_queue(queue);
            self.cancel_reservation(at, reserved_for);
        }
    }
}
