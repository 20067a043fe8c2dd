//! Harness methods that crash and restart the broker and verify the recovered state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use corriere_broker::machine::{Input, Machine};
use corriere_broker_simulation::CrashMode;
use corriere_broker_store::{
    Durability, Hold, Recipient, Recovered, ScanRange, StoreOperation, StoredId,
};
use corriere_core::Message;

use super::{AttemptWrite, Harness, LoadResult, SubmittedBatch, open_store};
use crate::crash::disk::SteppedStore;
use crate::crash::oracle::{
    Branch, CheckResult, Definition, Guarantees, Snapshot, SnapshotMessage, Violation, copy_id,
};

/// The error text that `SimFileSystem` uses for injected faults.
const INJECTED_FAULT_TEXT: &str = "injected fault";
/// The error text that `SimFileSystem` uses after a crash.
const CRASH_TEXT: &str = "the simulated process has crashed";

impl Harness {
    /// Crashes the broker if it has not crashed yet, restarts it, and verifies the recovered state.
    pub(crate) fn restart(&mut self) -> CheckResult {
        let mut is_process_crash = true;
        loop {
            self.disk.set_capacity(None);
            let crash_mode = self
                .armed
                .map_or(self.crash_mode, |(_, crash)| crash.crash_mode);
            self.log.push(format!("crash: {crash_mode:?}"));
            self.coverage.crashes += 1;
            is_process_crash &= crash_mode == CrashMode::Process;
            self.failures = self.failures();
            self.save_disk_log();
            self.disk = self.disk.crash(crash_mode);
            self.arm();
            let disk_fault = self.disk_fault.take();
            if let Some(disk_fault) = disk_fault {
                disk_fault.inject(&*self.disk);
            }
            match self.disk.open() {
                Ok(store) => {
                    if is_process_crash
                        && !self.failures.iter().any(|line| line.contains("/attempts"))
                    {
                        self.record_in_flight_attempts();
                    }
                    let base = self.base.clone();
                    match self.recover_from(store, is_process_crash) {
                        // The injected fault hit the verification itself. Retry on a healthy disk.
                        Err(Violation(text))
                            if disk_fault.is_some() && text.contains(INJECTED_FAULT_TEXT) =>
                        {
                            self.base = base;
                        }
                        // So did the next scheduled crash.
                        Err(Violation(text)) if self.has_crashed() && text.contains(CRASH_TEXT) => {
                            self.base = base;
                        }
                        result => return result,
                    }
                }
                Err(error) if self.has_crashed() || disk_fault.is_some() => {
                    self.log.push(format!("cannot open the store: {error}"));
                }
                Err(error) => return Err(Violation(format!("cannot open the store: {error}"))),
            }
        }
    }

    /// Saves the log of disk operations before a restart. Also updates the coverage counters with
    /// the number of journal segments that were recycled and large-message files that were created.
    fn save_disk_log(&mut self) {
        self.previous_disk_log = self.disk.log();
        let count = |operation: &str, fragment: &str| {
            self.previous_disk_log
                .iter()
                .filter(|line| line.contains(operation) && line.contains(fragment))
                .count() as u64
        };
        self.coverage.recycled +=
            count("rename", " to /data/broker/journal/spare-") - count("rename", ".new to");
        self.coverage.large += count("create", ".large");
    }

    /// Returns the logged disk operations from before and after the most recent restart.
    pub(crate) fn disk_log(&self) -> Vec<String> {
        let separator = ["after restart:".to_owned()];
        self.previous_disk_log
            .iter()
            .cloned()
            .chain(separator)
            .chain(self.disk.log())
            .collect()
    }

    /// Returns all failed disk operations so far.
    pub(crate) fn failures(&self) -> Vec<String> {
        let failed = self
            .disk
            .log()
            .into_iter()
            .filter(|line| line.contains(" fails: "));
        self.failures.iter().cloned().chain(failed).collect()
    }

    /// Closes the store gracefully and reopens it. Data that was not fsynced is discarded in
    /// between, to verify that closing syncs everything.
    pub(crate) fn reopen(&mut self) -> CheckResult {
        self.log.push("the store is closed".to_owned());
        self.shared
            .close()
            .map_err(|error| Violation(format!("cannot close the store: {error}")))?;
        self.process_store_output()?;
        self.save_disk_log();
        self.disk = self.disk.crash(CrashMode::OnlySynced);
        let store = self
            .disk
            .open()
            .map_err(|error| Violation(format!("cannot open the store: {error}")))?;
        self.recover_from(store, true)
    }

    fn recover_from(
        &mut self,
        store: Box<dyn SteppedStore>,
        is_process_crash: bool,
    ) -> CheckResult {
        self.store = store;
        self.shared = self.store.store();
        let (mut opened, inbox) = open_store(&*self.shared)?;
        let (recovered, can_load) = (std::mem::take(&mut opened.recovered), opened.can_load);
        let expanded = self.expand_pages(recovered.clone())?;
        self.check_store(&expanded, is_process_crash)?;
        let snapshot = self.read_snapshot(&expanded)?;
        let guarantees = self.guarantees(is_process_crash);
        self.oracle
            .check_recovery(&snapshot, self.now, &guarantees)?;
        (self.coverage.recreated, self.coverage.no_local_excluded) = self.oracle.durable_coverage();
        self.coverage.recovered_branches += recovered.prepared.len() as u64;
        self.clients.reset(&recovered);
        (self.inbox, self.opened) = (inbox, opened);
        self.submitted.clear();
        self.attempt_writes.clear();
        self.events.clear();
        self.has_failed = false;
        self.current_step = 0;
        self.loading = 0;
        self.machine = Machine::recovered(self.config.clone(), recovered, can_load, self.now)
            .with_step_limits(self.limits);
        self.input(Input::Tick)
    }

    pub(crate) fn guarantees(&self, is_process_crash: bool) -> Guarantees {
        let last_confirmed_step = |min| {
            let (before, after) = self.submitted.split_at(self.confirmed_len(min));
            let last = before.last().map_or_default(|batch| batch.step);
            // A step counts only if all of its batches are confirmed.
            let is_complete = after.first().is_none_or(|next| next.step > last);
            if is_complete { last } else { last - 1 }
        };
        Guarantees {
            is_process_crash,
            written: last_confirmed_step(Durability::Written),
            durable: last_confirmed_step(Durability::Durable),
        }
    }

    /// Returns how many of the submitted batches must survive a crash. These are all batches up to
    /// and including the last one that succeeded with a durability of at least `min`.
    fn confirmed_len(&self, min: Durability) -> usize {
        let is_confirmed = |batch: &SubmittedBatch| {
            batch.outcome == Some(Ok(())) && StoreOperation::durability(&batch.operations) >= min
        };
        self.submitted
            .iter()
            .rposition(is_confirmed)
            .map_or(0, |last| last + 1)
    }

    /// Checks that the recovered state equals the result of applying some prefix of the submitted
    /// batches. The prefix must include every batch that the store reported as durable. If only the
    /// process crashed (`is_process_crash`), it must also include every batch reported as written.
    fn check_store(&mut self, recovered: &Recovered, is_process_crash: bool) -> CheckResult {
        let batches: Vec<&SubmittedBatch> = self.submitted.iter().collect();
        let confirmed_len = self.confirmed_len(if is_process_crash {
            Durability::Written
        } else {
            Durability::Durable
        });
        self.coverage.unconfirmed_batches += (batches.len() - confirmed_len) as u64;
        let mut state = self.base.clone();
        batches[..confirmed_len]
            .iter()
            .for_each(|batch| batch.apply_to(&mut state));
        let mut differences = Vec::new();
        for next in confirmed_len..=batches.len() {
            let mut after = state.clone();
            after.restart();
            let difference = after.difference(recovered, |stored, model, found| {
                let is_valid_flag = found.possibly_delivered == model.possibly_delivered
                    || (found.possibly_delivered && self.marked.contains(&stored));
                is_valid_flag
                    && self.is_valid_count(
                        stored,
                        model.failed_deliveries,
                        found.failed_deliveries,
                        is_process_crash,
                    )
            });
            let Some(difference) = difference.filter(|_| !self.clients_only) else {
                self.coverage.counted_attempts += after.adopt_attempts(recovered);
                self.base = after;
                return Ok(());
            };
            differences.push(format!("after {next} batches: {difference}"));
            if let Some(batch) = batches.get(next) {
                batch.apply_to(&mut state);
            }
        }

        Err(Violation(format!(
            "recovered state matches no prefix of {confirmed_len} (confirmed) to {} (submitted) batches:\n{}",
            batches.len(),
            differences.join("\n")
        )))
    }

    /// Returns whether `found` is a valid failed-delivery count for message `stored` after
    /// recovery. The count must be at least `failed`, the count that the broker wrote to the store
    /// before the restart. It may be higher only if a recorded delivery attempt accounts for the
    /// difference.
    fn is_valid_count(
        &self,
        stored: StoredId,
        failed: u32,
        found: u32,
        is_process_crash: bool,
    ) -> bool {
        let recorded = |writes: &[AttemptWrite]| {
            let mut slots = BTreeMap::new();
            for write in writes {
                slots.insert(write.slot, write.attempt);
            }
            let attempts = slots
                .into_values()
                .flatten()
                .filter(|attempt| attempt.stored == stored);
            attempts
                .map(|attempt| attempt.delivery)
                .max()
                .unwrap_or_default()
        };
        if !is_process_crash
            || self
                .failures()
                .iter()
                .any(|line| line.contains("/attempts"))
        {
            // Any of the attempt records may have reached the disk.
            let all = self.attempt_writes.iter().filter_map(|write| write.attempt);
            let max = all
                .filter(|attempt| attempt.stored == stored)
                .map(|attempt| attempt.delivery)
                .max();
            return (failed..=failed.max(max.unwrap_or_default())).contains(&found);
        }

        // The crash may have interrupted the last write.
        let before = &self.attempt_writes[..self.attempt_writes.len().saturating_sub(1)];
        [recorded(&self.attempt_writes), recorded(before)]
            .iter()
            .any(|recorded| failed.max(*recorded) == found)
    }

    fn read_snapshot(&mut self, recovered: &Recovered) -> Result<Snapshot, Violation> {
        let mut snapshot = Snapshot::default();
        self.parked.clear();
        for queue in &recovered.queues {
            let ids = queue
                .messages
                .iter()
                .map(|message| message.stored)
                .collect();
            let messages = self.read(ids)?;
            self.coverage.recovered_messages += messages.len() as u64;
            for (message, state) in messages
                .iter()
                .zip(queue.messages.iter().map(|it| it.state))
            {
                if state.hold == Some(Hold::Parked) {
                    if state.failed_deliveries == 0 || !queue.destination.name().starts_with("DLQ.")
                    {
                        return Err(Violation(format!(
                            "{message:?} is parked without having failed in a DLQ"
                        )));
                    }
                    self.parked.extend([copy_id(message)]);
                }
            }
            let states = queue.messages.iter().map(|message| message.state);
            let found = messages.into_iter().zip(states).map(SnapshotMessage::new);
            snapshot
                .queues
                .insert(queue.destination.clone(), found.collect());
            snapshot
                .totals
                .insert(queue.destination.clone(), queue.totals);
        }

        for found in &recovered.subscriptions {
            let definition = Definition {
                topic: found.topic.clone(),
                no_local: found.no_local,
                selector: found.selector.clone(),
            };
            snapshot
                .definitions
                .insert(found.subscription.clone(), definition);
            let messages = self.read(
                found
                    .messages
                    .iter()
                    .map(|message| message.stored)
                    .collect(),
            )?;
            self.coverage.recovered_copies += messages.len() as u64;
            let states = found.messages.iter().map(|message| message.state);
            let backlog = messages.into_iter().zip(states);
            let backlog = backlog.map(SnapshotMessage::new);
            snapshot
                .subscriptions
                .insert(found.subscription.clone(), backlog.collect());
        }

        for branch in &recovered.prepared {
            let (mut sends, mut copies) = (Vec::new(), Vec::new());
            let read = self.read(
                branch
                    .sends
                    .iter()
                    .map(|(_, message)| message.stored)
                    .collect(),
            )?;
            for ((to, _), message) in branch.sends.iter().zip(read) {
                match to {
                    Recipient::Queue(_) => sends.push(message),
                    Recipient::Subscription(name) => copies.push((name.clone(), message)),
                }
            }
            let settled = branch.acknowledged.iter().map(|stored| {
                self.base.id_of(*stored).ok_or_else(|| {
                    Violation(format!(
                        "{:?} acknowledges unknown message {stored:?}",
                        branch.xid
                    ))
                })
            });
            let settled = settled.collect::<Result<_, _>>()?;
            snapshot.prepared.push(Branch {
                xid: branch.xid.clone(),
                sends,
                copies,
                settled,
            });
        }
        Ok(snapshot)
    }

    /// Replaces each `PageSummary` in `recovered` with the messages that it covers. Scans the store
    /// for those messages and checks them against the summary.
    fn expand_pages(&self, mut recovered: Recovered) -> Result<Recovered, Violation> {
        let queues = recovered.queues.iter_mut().map(|it| {
            (
                Recipient::Queue(it.destination.clone()),
                &mut it.messages,
                &mut it.pages,
            )
        });
        let subscriptions = recovered.subscriptions.iter_mut().map(|it| {
            (
                Recipient::Subscription(it.subscription.clone()),
                &mut it.messages,
                &mut it.pages,
            )
        });
        for (recipient, messages, pages) in queues.chain(subscriptions) {
            for page in pages.drain(..) {
                let (sender, result) = std::sync::mpsc::channel();
                let range = ScanRange {
                    recipient: recipient.clone(),
                    priority: Some(page.priority),
                    sequences: page.sequences.clone(),
                };
                self.shared
                    .scan(range, Box::new(move |it| drop(sender.send(it))));
                self.store.write();
                let found = result.try_recv().expect("a scan completes in one step");
                let mut found =
                    found.map_err(|error| Violation(format!("cannot scan {page:?}: {error}")))?;
                found.retain(|it| !messages.contains(it));
                let expires_early = found
                    .iter()
                    .filter_map(|it| it.expiration)
                    .any(|time| page.earliest_expiration.is_none_or(|bound| time < bound));
                if found.len() != page.count as usize || expires_early {
                    return Err(Violation(format!("{page:?} does not summarize {found:?}")));
                }
                messages.extend(found);
                messages.sort_by_key(|it| it.sequence);
            }
        }
        Ok(recovered)
    }

    /// Loads messages from the store synchronously.
    fn read(&self, ids: Vec<StoredId>) -> Result<Vec<Arc<Message>>, Violation> {
        let inbox = Arc::new(Mutex::new(None));
        let sender = Arc::clone(&inbox);
        self.shared.load(
            ids,
            Box::new(move |read| {
                *sender.lock().unwrap_or_else(PoisonError::into_inner) = Some(read);
            }),
        );
        self.store.write();
        let read: Option<Vec<LoadResult>> =
            inbox.lock().unwrap_or_else(PoisonError::into_inner).take();
        let read = read.ok_or_else(|| Violation("a load never completed".to_owned()))?;
        read.into_iter()
            .map(|(stored, read)| {
                read.map_err(|error| {
                    Violation(format!("message {} cannot be read: {error}", stored.0))
                })
            })
            .collect()
    }
}
