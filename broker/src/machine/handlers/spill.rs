//! Frees memory by writing messages to a temporary file (*spilling*). Only messages that have no
//! copy in the store are spilled.
//!
//! A message stays in memory during the write, so a failed write loses no data. After the write
//! succeeds, the message can be paged out (dropped from memory and reloaded on demand) like a
//! persistent message.
//!
//! Spilling starts at 75% of the memory limit, so that memory is freed before producers block.

use std::time::Duration;

use crate::machine::cache::{MessageCache, MessageRef, SpillState};
use crate::machine::errors::Expected;
use crate::machine::ids::{EntryKey, TransactionKey};
use crate::machine::io::SpillRequest;
use crate::machine::paging::Spilling;
use crate::machine::state::Machine;
use crate::machine::timers::Timer;
use crate::machine::warnings::WarningKind;
use crate::reserved_names::public_name;

/// Each write to temporary storage spills about `memory_limit / BATCH_DIVISOR` bytes, capped at
/// [`MAX_BATCH_BYTES`].
const BATCH_DIVISOR: u64 = 16;
const MAX_BATCH_BYTES: u64 = 4 * 1024 * 1024;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Machine {
    /// Starts spilling messages to temporary storage if memory is low, unless a spill is already in
    /// progress. `needed` is the number of bytes that a blocked send is waiting for, if any.
    pub(super) fn spill_excess(&mut self, needed: Option<u64>) {
        if !self
            .pager
            .spills()
            .is_some_and(|it| it.writing.is_empty() && it.error.is_none())
        {
            return;
        }

        let is_short = self.cache.used() > self.cache.limit() / 4 * 3
            || needed.is_some_and(|it| !self.cache.fits(it));
        let (mut bytes, max_bytes) = (0, (self.cache.limit() / BATCH_DIVISOR).min(MAX_BATCH_BYTES));
        let mut urgent = self.transactions_at_destination_limit();
        while bytes <= max_bytes
            && let Some(spills) = self.pager.spills_mut()
        {
            if let Some(at) = spills.urgent.pop() {
                bytes += self.spill_queued(at);
            } else if let Some(key) = urgent.pop() {
                bytes += self.spill_uncommitted(&key, max_bytes - bytes);
            } else if !is_short {
                return;
            } else if let Some(at) = spills.candidates.pop() {
                bytes += self.spill_queued(at);
            } else if let Some(key) = self.transactions.next_spillable() {
                // Transactions come last, because most are about to be committed and consumed.
                bytes += self.spill_uncommitted(&key, max_bytes - bytes);
            } else {
                return;
            }
        }
    }

    /// Starts spilling a queued message, unless it has been dispatched or spilled. Returns the
    /// bytes to write.
    fn spill_queued(&mut self, at: EntryKey) -> u64 {
        let entry = self
            .destinations
            .backlog_mut(at.queue)
            .and_then(|it| it.get_mut(at.position));
        let Some(entry) = entry
            .filter(|it| it.has_idle_body() && it.message().spill_state() == SpillState::Absent)
        else {
            return 0;
        };
        let Some(spills) = self.pager.spills_mut().expected() else {
            return 0;
        };

        entry.set_spill_state(SpillState::Writing, &mut self.cache);
        let (size, is_first) = (entry.message().size(), spills.writing.is_empty());
        spills.writing.push(Spilling::Queued(at));
        self.context
            .effects()
            .spill
            .extend(spill_request(entry.message(), &self.cache).expected());
        if is_first {
            self.warn_queue(at.queue, WarningKind::Spill, |_| {
                "spilling messages to disk: the backlog is near `broker.memory_limit` or its policy's limit"
                    .to_owned()
            });
        }
        size
    }

    /// Starts spilling the sends of a transaction, until they exceed `max_bytes`. Returns the bytes
    /// to write.
    fn spill_uncommitted(&mut self, key: &TransactionKey, max_bytes: u64) -> u64 {
        let (mut bytes, mut first_target) = (0, None);
        while bytes <= max_bytes {
            if self
                .transactions
                .get(key)
                .is_some_and(|it| it.sends().awaits_binding())
            {
                self.bind_next(key);
            }
            let Some(spills) = self.pager.spills_mut().expected() else {
                break;
            };
            let mut size = 0;
            let target =
                self.transactions
                    .spill_next(key, &mut self.cache, |copy, message, cache| {
                        // The copies of a message are written once.
                        size = message.size();
                        spills
                            .writing
                            .push(Spilling::Uncommitted(key.clone(), copy));
                        self.context
                            .effects()
                            .spill
                            .extend(spill_request(message, cache).expected());
                    });
            let Some(target) = target else { break };
            if size > 0 {
                bytes += size;
                first_target.get_or_insert(target);
            }
        }

        if let Some(destination) = first_target.and_then(|target| self.destinations.name(target))
            && self
                .warnings
                .is_due(destination, WarningKind::Spill, self.context.now())
        {
            let text = "spilling uncommitted messages to disk: memory usage is near `broker.memory_limit` or its \
                        policy's limit";
            self.warn(public_name(destination), None, text.to_owned());
        }
        bytes
    }

    pub(super) fn on_spilled(&mut self, written: usize, error: Option<String>) {
        let Some(spills) = self.pager.spills_mut() else {
            return;
        };
        if error.is_some() {
            self.timers.insert(
                self.context.now().saturating_add(RETRY_INTERVAL),
                Timer::RetrySpill,
            );
        }

        spills.error = error;
        let committed = std::mem::take(&mut spills.committed);
        for (index, message) in std::mem::take(&mut spills.writing)
            .into_iter()
            .enumerate()
            .rev()
        {
            let state = if index < written {
                SpillState::Written
            } else {
                SpillState::Absent
            };
            let at = match message {
                Spilling::Queued(at) => at,
                Spilling::Uncommitted(key, copy) => {
                    let Some(&at) = committed.get(&copy.id) else {
                        self.transactions
                            .on_spilled(key, copy, state, &mut self.cache);
                        continue;
                    };
                    at
                }
            };
            if let Some(entry) = self
                .destinations
                .backlog_mut(at.queue)
                .and_then(|it| it.get_mut(at.position))
            {
                entry.set_spill_state(state, &mut self.cache);
                self.pager.mark_idle(at);
            }
        }
    }

    pub(super) fn resume_spilling(&mut self) {
        if let Some(spills) = self.pager.spills_mut() {
            spills.error = None;
        }
    }
}

fn spill_request(message: &MessageRef, cache: &MessageCache) -> Option<SpillRequest> {
    let shared = cache.shared_message(message)?.clone();
    Some(SpillRequest {
        id: message.id(),
        message: message.body()?.clone(),
        shared,
    })
}
