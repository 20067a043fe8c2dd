//! Bounds the memory used by large backlogs by evicting queue entries and reloading them from the
//! store on demand.
//!
//! A message whose body is paged out still has a queue entry in memory. When there are more than
//! `index_cache_size` such entries, the oldest are *unloaded*. The queue then keeps only a summary
//! for each *page*, which is a range of unloaded messages.
//!
//! A *scan* reads a page's entries back from the store. A page is scanned when a consumer or
//! browser reaches it, or when one of its messages may have expired. Unloading and scanning never
//! write to the store.

use corriere_broker_store::{RecoveredMessage, StoreError};
use corriere_core::provider::Confirmation;

use crate::machine::errors::Expected;
use crate::machine::ids::{EntryKey, PageKey, Position, QueueKey};
use crate::machine::paging::ScanWaiter;
use crate::machine::queue::{Backlog, MAX_PAGE_SPAN};
use crate::machine::state::Machine;
use crate::machine::timers::Timer;

/// The maximum number of index pages that one queue reads ahead from the store concurrently.
const MAX_SCANS: usize = 4;

impl Machine {
    /// Keeps the number of in-memory queue entries for paged-out messages within
    /// `index_cache_size`, by evicting the oldest entries.
    pub(super) fn unload_excess(&mut self) {
        for _ in 0..self.pager.excess_entries() {
            let Some(at) = self.pager.pop_unloadable() else {
                return;
            };
            let is_being_replaced = self.destinations.is_being_replaced(at.queue);
            let backlog = self.destinations.backlog_mut(at.queue);
            let Some(backlog) =
                backlog.filter(|it| !is_being_replaced && it.can_unload(at.position))
            else {
                continue;
            };
            // A page gets no timer for an expiration that has passed, so the entry must keep its
            // own.
            if backlog
                .get(at.position)
                .is_some_and(|entry| entry.awaits_expiry(self.context.wall()))
            {
                continue;
            }
            if let Some(entry) = backlog.unload(at.position, self.pager.page_span()) {
                entry.cancel_timers(at, &mut self.timers, self.context.now());
                backlog
                    .pages_mut()
                    .update_timer(at.queue, &mut self.timers, self.context.wall());
                entry.release(&mut self.cache);
            } else {
                self.pager.mark_unloadable(at);
            }
        }
    }

    /// Starts store reads for the index pages that contain the `wanted` positions.
    ///
    /// Also reads the next page that has expired messages, unless many messages are already waiting
    /// to be dead-lettered. This throttling keeps a mass expiry from loading the whole backlog into
    /// memory.
    pub(super) fn scan_ahead(&mut self, key: QueueKey, wanted: &[Position]) {
        let Some(backlog) = self
            .destinations
            .backlog(key)
            .filter(|it| it.pages().count() > 0)
        else {
            return;
        };

        let pages = backlog.pages();
        let expired = pages.next_expiry().filter(|(due, _)| {
            *due <= self.context.wall() && backlog.awaiting_dead_letter() < MAX_PAGE_SPAN
        });
        let unloaded = wanted
            .iter()
            .copied()
            .filter(|position| pages.contains(*position));
        for position in unloaded
            .chain(expired.map(|(_, page)| page))
            .collect::<Vec<_>>()
        {
            if self
                .destinations
                .backlog(key)
                .is_some_and(|it| it.pages().scans_in_flight() < MAX_SCANS)
            {
                self.scan_page(key.at(position), None);
            }
        }
    }

    /// Asks the store for the index page that contains the message at `at`, unless that page is
    /// already being read. `waiter`, if given, is resumed when the read completes.
    pub(super) fn scan_page(&mut self, at: EntryKey, waiter: Option<ScanWaiter>) {
        let Some(queue) = self.destinations.queue_mut(at.queue).expected() else {
            return;
        };
        let Some(start) = queue.backlog().pages().key_of(at.position).expected() else {
            return;
        };
        let page = PageKey(at.queue.at(start));
        if let Some(range) = queue.begin_scan(start) {
            self.context.effects().scan.push((page, range));
        }
        if let Some(waiter) = waiter {
            self.pager.await_scan(page, waiter);
        }
    }

    pub(super) fn on_scanned(
        &mut self,
        page: PageKey,
        result: Result<Vec<RecoveredMessage>, StoreError>,
    ) {
        let EntryKey {
            queue,
            position: start,
        } = page.0;
        let mut messages = self.end_scan(page.0, result);
        let waiters = self.pager.complete_scan(page, messages.len());
        self.scheduler().index_scanned_jobs(page.0, &messages);

        // Browsers and admin requests need every entry, and so does an index of keys. The scheduler
        // needs only the jobs that are due next.
        let needs_all = waiters
            .iter()
            .any(|waiter| !matches!(waiter, ScanWaiter::JobIds(_)))
            || self
                .destinations
                .backlog(queue)
                .is_some_and(Backlog::has_last_values);
        let distant = if needs_all {
            Vec::new()
        } else {
            self.scheduler()
                .split_off_distant_jobs(queue, &mut messages)
        };
        for (sequence, message) in messages {
            self.restore_unloaded(queue.at(start.with_sequence(sequence)), &message);
        }

        if !distant.is_empty() {
            self.leave_unloaded(page.0, &distant);
        }
        self.schedule_queue(queue);
        for waiter in waiters {
            match waiter {
                ScanWaiter::Browser(key) => self.context.schedule_consumer(key),
                ScanWaiter::Admin(request) | ScanWaiter::JobIds(request) => {
                    self.confirm(request, Ok(Confirmation::Done));
                }
            }
        }
    }

    /// Puts messages that were read from the store back into their index page, without creating
    /// queue entries.
    ///
    /// Call this only after creating the entries for the page's other messages, because creating an
    /// entry decrements the page's message count.
    fn leave_unloaded(&mut self, page: EntryKey, messages: &[(u64, RecoveredMessage)]) {
        let Some(backlog) = self.destinations.backlog_mut(page.queue) else {
            return;
        };
        let (pages, span) = (backlog.pages_mut(), self.pager.page_span());
        for (sequence, message) in messages {
            let position = page.position.with_sequence(*sequence);
            let is_inserted = pages.insert(
                position,
                message.stored,
                message.sequence,
                message.expiration,
                span,
            );
            debug_assert!(
                is_inserted,
                "pages do not overlap, so no other scan covers this position"
            );
        }
        pages.update_timer(page.queue, &mut self.timers, self.context.wall());
    }

    /// Handles the result of reading an index page from the store. Returns the queue sequence
    /// number and the metadata of each message in the page. If the read failed, quarantines the
    /// page and returns an empty list.
    fn end_scan(
        &mut self,
        page: EntryKey,
        result: Result<Vec<RecoveredMessage>, StoreError>,
    ) -> Vec<(u64, RecoveredMessage)> {
        let is_being_replaced = self.destinations.is_being_replaced(page.queue);
        let Some(queue) = self.destinations.queue_mut(page.queue) else {
            return Vec::new();
        };
        let pages = queue.backlog_mut().pages_mut();
        if is_being_replaced {
            pages.cancel_scan(page.position);
            return Vec::new();
        }
        let messages = pages.end_scan(page.position, result);
        pages.update_timer(page.queue, &mut self.timers, self.context.wall());
        messages.unwrap_or_else(|error| {
            self.context
                .effects()
                .quarantined_pages
                .push((queue.destination().clone(), error));
            Vec::new()
        })
    }

    /// Rebuilds an evicted queue entry from the metadata in `message`. Expires the message
    /// immediately if its expiration time has passed.
    pub(super) fn restore_unloaded(&mut self, at: EntryKey, message: &RecoveredMessage) {
        let Some(queue) = self.destinations.queue_mut(at.queue).expected() else {
            return;
        };
        queue.restore_unloaded(at.position, message, self.context.moment());
        if !self.scheduler().is_imminent_job(at) {
            self.pager.mark_unloadable(at);
        }
        match message.expiration {
            Some(expiration) if expiration <= self.context.wall() => self.expire(at),
            Some(expiration) => self.timers.insert(expiration, Timer::Expiry(at)),
            None => {}
        }
    }
}
