//! Frees memory by writing messages to a temporary file (*spilling*). Only messages that have no copy in the
//! store are spilled.
//!
//! A message stays in memory during the write, so a failed write loses no data. After the write succeeds, the
//! message can be paged out (dropped from memory and reloaded on demand) like a persistent message.
//!
//! Spilling starts at 75% of the memory limit, so that memory is freed before producers block.

use std::time::Duration;

use crate::machine::cache::SpillState;
use crate::machine::io::SpillRequest;
use crate::machine::state::Machine;
use crate::machine::timers::Timer;
use crate::machine::warnings::WarningKind;

/// Each write to temporary storage spills about `memory_limit / BATCH_DIVISOR` bytes, capped at
/// [`MAX_BATCH_BYTES`].
const BATCH_DIVISOR: u64 = 16;
const MAX_BATCH_BYTES: u64 = 4 * 1024 * 1024;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Machine {
    /// Starts spilling messages to temporary storage if memory is low, unless a spill is already in progress.
    /// `needed` is the number of bytes that a blocked send is waiting for, if any.
    pub(super) fn spill_excess(&mut self, needed: Option<u64>) {
        let spills = self.pager.spills_mut().filter(|it| it.writing.is_empty() && it.error.is_none());
        let Some(spills) = spills else { return };
        let is_short =
            self.cache.used() > self.cache.limit() / 4 * 3 || needed.is_some_and(|it| !self.cache.fits(it));
        let (mut bytes, max_bytes) = (0, (self.cache.limit() / BATCH_DIVISOR).min(MAX_BATCH_BYTES));
        while bytes <= max_bytes
            && let Some(at) = spills.urgent.pop().or_else(|| is_short.then(|| spills.candidates.pop())?)
        {
            if let Some(entry) =
                self.destinations.backlog_mut(at.queue).and_then(|it| it.get_mut(at.position))
                && entry.has_idle_body()
                && entry.message().spill_state() == SpillState::Absent
                && let Some(body) = entry.body().cloned()
                && let Some(shared) = self.cache.shared_message(entry.message()).cloned()
            {
                entry.set_spill_state(SpillState::Writing, &mut self.cache);
                bytes += entry.message().size();
                spills.writing.push(at);
                self.context.effects().spill.push(SpillRequest {
                    id: entry.message().id(),
                    message: body,
                    shared,
                });
            }
        }
        if let Some(&at) = spills.writing.first() {
            self.warn_queue(at.queue, WarningKind::Spill, |_| {
                "spilling messages to disk: the backlog is near `broker.memory_limit` or its policy's limit"
                    .to_owned()
            });
        }
    }

    pub(super) fn on_spilled(&mut self, written: usize, error: Option<String>) {
        let Some(spills) = self.pager.spills_mut() else { return };
        if error.is_some() {
            self.timers.insert(self.context.now().saturating_add(RETRY_INTERVAL), Timer::RetrySpill);
        }
        spills.error = error;
        for (index, at) in std::mem::take(&mut spills.writing).into_iter().enumerate().rev() {
            if let Some(entry) =
                self.destinations.backlog_mut(at.queue).and_then(|it| it.get_mut(at.position))
            {
                let state = if index < written { SpillState::Written } else { SpillState::Absent };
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
