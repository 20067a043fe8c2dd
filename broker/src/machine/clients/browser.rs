//! Queue browsers, which read messages without consuming them.
//!
//! A browser sees the messages that were in the queue when the browser was opened, including
//! in-flight and delayed messages. It skips messages that have since been removed or quarantined.
//! Browsing does not page messages back into the queue: the browser reads paged-out messages into
//! its own bounded buffer.

use std::collections::VecDeque;
use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_core::internal::{MessageInternals, SelectorInternals};
use corriere_core::provider::Dispatch;
use corriere_core::quota::Charge;
use corriere_core::{Message, Selector, SessionId, SubscriptionId, Timestamp};

use super::credit::ExplicitCredit;
use crate::machine::budget::{MESSAGE_COST, WorkBudget};
use crate::machine::ids::{EntryKey, Position, QueueKey};
use crate::machine::queue::{Backlog, BrowseCursor, Entry, EntryState, Queue};

const MAX_READ_AHEAD_MESSAGES: u64 = 16;
/// The maximum number of bytes that a browser reads ahead from the store. A message larger than
/// this limit is loaded on its own.
const MAX_READ_AHEAD_BYTES: u64 = 1024 * 1024;

#[derive(Debug)]
pub(crate) struct Browser {
    id: SubscriptionId,
    pub(super) session: SessionId,
    pub(super) credit: ExplicitCredit,
    selector: Option<Selector>,
    /// The queue on which the browser was opened, if it existed.
    pub(super) opened_on: Option<QueueKey>,
    /// The queue being browsed and the position in it. `None` once the browser has reached the end.
    cursor: Option<(QueueKey, BrowseCursor)>,
    /// Paged-out messages that have been requested from the store but not yet delivered. Each body
    /// is `None` until it is loaded.
    read_ahead: VecDeque<(Position, StoredId, Option<Arc<Message>>)>,
    last_number: u64,
    _charge: Option<Charge>,
}

/// The broker's next action for a queue browser.
pub(crate) enum BrowseStep {
    Deliver(Dispatch),
    /// Skip a message that has expired or does not match the browser's selector.
    Skip,
    Load(Vec<(StoredId, EntryKey)>),
    /// The index entry of the next message is not in memory and must be read from the store first.
    Scan(EntryKey),
    End,
}

impl Browser {
    /// Creates a browser. If the queue does not exist (`queue` is `None`), the browser returns no
    /// messages.
    pub(crate) fn new(
        id: SubscriptionId,
        session: SessionId,
        queue: Option<&Queue>,
        selector: Option<Selector>,
        _charge: Option<Charge>,
    ) -> Self {
        let cursor = queue.map(|queue| (queue.key(), queue.backlog().cursor()));
        let credit = ExplicitCredit::default();
        let opened_on = queue.map(Queue::key);
        Self {
            id,
            session,
            credit,
            selector,
            opened_on,
            cursor,
            read_ahead: VecDeque::new(),
            last_number: 0,
            _charge,
        }
    }

    /// Returns the queue being browsed, or `None` once the browser has reached the end of the
    /// queue.
    pub(crate) fn queue(&self) -> Option<QueueKey> {
        self.cursor.map(|(queue, _)| queue)
    }

    pub(super) fn is_waiting_for_load(&self) -> bool {
        self.cursor.is_some() && !self.credit.is_drained()
    }

    /// Handles the result of loading a message. If the load failed, `body` is `None` and the
    /// browser skips the message.
    pub(crate) fn on_loaded(&mut self, id: StoredId, body: Option<&Arc<Message>>) {
        let Some(index) = self
            .read_ahead
            .iter()
            .position(|(_, stored, _)| *stored == id)
        else {
            return;
        };
        match body {
            Some(body) => self.read_ahead[index].2 = Some(Arc::clone(body)),
            None => _ = self.read_ahead.remove(index),
        }
    }

    /// Returns the browser's next action, or `None` while it waits for credit or for a message to
    /// load. `backlog` is `None` if the queue was deleted.
    pub(crate) fn poll(
        &mut self,
        backlog: Option<&Backlog>,
        budget: &mut WorkBudget,
        now: Timestamp,
    ) -> Option<BrowseStep> {
        let Some(backlog) = backlog else {
            return Some(self.finish());
        };
        let has_credit = self.credit.available() > 0;
        while let Some((position, id, body)) = self.read_ahead.front() {
            // Only messages that have never been delivered are unloaded.
            let unloaded = || backlog.pages().contains(*position).then_some(1);
            let entry = backlog
                .find(*position, *id)
                .filter(|entry| !entry.awaits_expiry(now));
            if let Some(delivery_count) = entry.map(Entry::delivery_count).or_else(unloaded) {
                let body = body.clone().filter(|_| has_credit)?;
                self.read_ahead.pop_front();
                return Some(self.deliver(body, delivery_count, budget));
            }
            self.read_ahead.pop_front();
        }
        let Some((at, entry, next)) = self.peek(backlog) else {
            return Some(self.finish());
        };
        let Some(entry) = entry else {
            return Some(BrowseStep::Scan(at));
        };
        if entry.awaits_expiry(now) {
            self.cursor = Some((at.queue, next));
            return Some(BrowseStep::Skip);
        }
        if !has_credit {
            return None;
        }
        let Some(body) = entry.body() else {
            return Some(self.start_read_ahead(backlog));
        };
        self.cursor = Some((at.queue, next));
        Some(self.deliver(Arc::clone(body), entry.delivery_count(), budget))
    }

    /// Finds the next message that is not quarantined. Returns the message's key, its index entry
    /// if the entry is in memory, and a cursor positioned after the message.
    fn peek<'a>(
        &mut self,
        backlog: &'a Backlog,
    ) -> Option<(EntryKey, Option<&'a Entry>, BrowseCursor)> {
        let (queue, cursor) = self.cursor.as_mut()?;
        loop {
            let mut next = *cursor;
            let (position, entry) = backlog.advance(&mut next)?;
            if entry.is_none_or(|entry| entry.state() != EntryState::Quarantined) {
                return Some((queue.at(position), entry, next));
            }
            *cursor = next;
        }
    }

    /// Returns a step that loads the next paged-out messages from the store. The number of messages
    /// is capped by the read-ahead limits. For a browser without a selector, it is also capped by
    /// the available credit.
    fn start_read_ahead(&mut self, backlog: &Backlog) -> BrowseStep {
        let (mut loads, mut bytes) = (Vec::new(), 0_u64);
        let wanted = if self.selector.is_some() {
            u64::MAX
        } else {
            self.credit.available()
        };
        for _ in 0..wanted.min(MAX_READ_AHEAD_MESSAGES) {
            let Some((at, Some(entry), next)) = self.peek(backlog) else {
                break;
            };
            bytes = bytes.saturating_add(entry.message().size());
            if !entry.is_paged_out() || (!loads.is_empty() && bytes > MAX_READ_AHEAD_BYTES) {
                break;
            }
            self.cursor = Some((at.queue, next));
            self.read_ahead
                .push_back((at.position, entry.message().id(), None));
            loads.push((entry.message().id(), at));
        }
        BrowseStep::Load(loads)
    }

    fn deliver(
        &mut self,
        message: Arc<Message>,
        delivery_count: u32,
        budget: &mut WorkBudget,
    ) -> BrowseStep {
        budget.charge(MESSAGE_COST);
        if let Some(selector) = &self.selector {
            budget.charge(selector.cost(message.header_size()));
            if !selector.matches_delivery(&message, delivery_count) {
                return BrowseStep::Skip;
            }
        }
        self.credit.consume();
        self.last_number += 1;
        let (subscription, number) = (self.id, self.last_number);
        BrowseStep::Deliver(Dispatch {
            subscription,
            number,
            epoch: 0,
            message,
            delivery_count,
            is_last_attempt: false,
        })
    }

    fn finish(&mut self) -> BrowseStep {
        self.cursor = None;
        self.read_ahead.clear();
        BrowseStep::End
    }
}
