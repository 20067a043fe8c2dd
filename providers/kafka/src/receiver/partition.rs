//! Moves the records of one assigned partition into the window.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use corriere_core::Destination;
use corriere_provider_kit::{Incoming, Window};
use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::error::KafkaResult;

use super::checkpoint::Checkpoint;
use super::ledger::{Admission, Ledger};
use super::member::Events;
use super::turn::Turn;
use crate::record::{self, Tag};

pub(super) struct Partition {
    pub(super) id: i32,
    pub(super) ledger: Ledger,
    /// Whether the partition is being handed over, and delivers nothing more.
    pub(super) is_revoked: bool,
    /// The first end of the partition that a lag report has read. Its leader may have been down at the takeover.
    pub(super) log_end: Arc<OnceLock<i64>>,
    queue: PartitionQueue<Events>,
    has_fetched: bool,
    /// The next record, if the ledger has not admitted it yet.
    waiting: Option<Incoming<Tag>>,
    /// The admitted records that the kit has given back, by offset.
    returned: BTreeMap<i64, Incoming<Tag>>,
    turn: Turn,
}

impl Partition {
    pub(super) fn new(id: i32, ledger: Ledger, queue: PartitionQueue<Events>) -> Self {
        Self {
            id,
            ledger,
            is_revoked: false,
            log_end: Arc::default(),
            queue,
            has_fetched: false,
            waiting: None,
            returned: BTreeMap::new(),
            turn: Turn::default(),
        }
    }

    /// Pushes or skips the next record. Returns `false` if there is none, or if it has to wait.
    pub(super) fn feed(&mut self, destination: &Destination, window: &mut Window<Tag>) -> KafkaResult<bool> {
        if self.is_revoked {
            return Ok(false);
        }
        if let Some((_, incoming)) = self.returned.pop_first() {
            window.push(incoming);
            return Ok(true);
        }
        let mut incoming = match self.waiting.take() {
            Some(incoming) => incoming,
            None => match self.queue.poll(Duration::ZERO) {
                Some(fetched) => record::decode(destination, &fetched?),
                None => return Ok(false),
            },
        };
        self.has_fetched = true;
        let offset = incoming.tag.offset;
        if offset < self.ledger.next_offset() {
            tracing::warn!(%destination, partition = self.id, offset, "the partition was truncated or recreated; rewinding");
            self.abandon(window);
            self.ledger = Ledger::default();
        }
        match self.ledger.offer(offset) {
            Admission::Deliver { failures, is_redelivered } => {
                incoming.failures = failures;
                incoming.is_redelivered = is_redelivered;
                window.push(incoming);
            }
            Admission::Skip => {}
            Admission::Wait => self.waiting = Some(incoming),
            Admission::Isolate => {
                if self.turn.try_begin(Instant::now()) {
                    self.ledger.begin_attempt();
                }
                self.waiting = Some(incoming);
            }
        }
        Ok(self.waiting.is_none())
    }

    /// Passes the transaction markers below the consumer's `position`, which would otherwise count as lag.
    pub(super) fn on_position(&mut self, position: i64) {
        // Before the first record, the position may be left over from an earlier assignment.
        if self.waiting.is_none() && self.has_fetched {
            self.ledger.advance(position);
        }
    }

    pub(super) fn on_commit(&mut self, checkpoint: Checkpoint) {
        self.ledger.on_commit(checkpoint);
        if let Some(&log_end) = self.log_end.get() {
            self.ledger.on_log_end(log_end);
        }
        if !self.ledger.has_attempt() {
            self.turn.end();
        }
    }

    pub(super) fn take_back(&mut self, incoming: Incoming<Tag>) {
        self.ledger.record_attempts(incoming.tag.offset, incoming.failures, incoming.is_redelivered);
        self.returned.insert(incoming.tag.offset, incoming);
    }

    /// Returns `true` if the window has records of this partition.
    pub(super) fn is_busy(&self) -> bool {
        self.ledger.unsettled() > self.returned.len()
    }

    /// Returns `true` if a record below `end` can be delivered without waiting for the application.
    pub(super) fn has_records_below(&self, end: i64) -> bool {
        let is_blocked = self.is_revoked || (self.ledger.is_isolating() && self.is_busy());
        !is_blocked && (self.ledger.next_offset() < end || !self.returned.is_empty())
    }

    /// Removes the partition's records from the window.
    pub(super) fn abandon(&mut self, window: &mut Window<Tag>) {
        if self.is_busy() {
            window.revoke(|tag| tag.partition == self.id);
            self.ledger.abandon();
        }
    }
}
