//! Works out which messages a corrupt store has, from what remains of its checkpoint and journal.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use corriere_broker_store::fs::OpenMode;
use corriere_broker_store::{
    EnqueueReason, RETAINED_QUEUE, StoreError, StoredId, SubscriptionName,
};

use super::RepairReport;
use crate::checkpoint::{CheckpointError, CheckpointPosition, Remains, Scratch};
use crate::error::OpenError;
use crate::format::change::{AppendMeta, Change, Entry};
use crate::index::{
    Changes, CorruptPage, Index, Operation, Owner, QueueState, Reference, Snapshot,
    TransactionChange, TransactionSnapshot,
};
use crate::inspect::verify::{corruption_finding, missing_finding, torn_tail_finding};
use crate::inspect::view::DirectoryView;
use crate::inspect::walk::{Piece, WalkStart, walk};
use crate::inspect::{Finding, InspectError, describe};
use crate::recovery::scan::length_error;
use crate::segments::Segments;

/// Reads as much of the checkpoint as possible.
pub(super) fn read_checkpoint(
    view: &DirectoryView,
    report: &mut RepairReport,
) -> Result<Remains, InspectError> {
    let path = view.directory.checkpoint();
    let finding = |description| Finding {
        file: path.clone(),
        offset: None,
        description,
    };
    let (error, mut remains) = match view.copy_checkpoint() {
        Ok((_, snapshot, position)) => {
            return Ok(Remains {
                snapshot,
                position: Some(position),
                ..Remains::default()
            });
        }
        Err(error @ CheckpointError::Missing) => (error, Remains::default()),
        Err(error @ (CheckpointError::Unreadable(_) | CheckpointError::Io(_))) => {
            let remains = view
                .files
                .open(&path, OpenMode::ReadOnly)
                .and_then(|file| Remains::read(&*file));
            (error, remains.map_err(OpenError::io(&path))?)
        }
        Err(error) => return Err(OpenError::checkpoint(error, &path, view.directory.root()).into()),
    };
    if remains.position.is_none() {
        report.lost.push(finding(format!(
            "cannot open the checkpoint: {error}; rebuilding from the journal, so consumed messages may reappear, \
             and delivery counts and queue statistics are recomputed; facts, such as the filters of MQTT \
             sessions, may be outdated or missing"
        )));
    } else if remains.lost.is_empty() {
        report
            .notes
            .push(finding(format!("{error}; all of its rows were recovered")));
    } else {
        report.lost.extend(remains.lost.drain(..).map(finding));
    }
    Ok(remains)
}

/// The state recovered from the source directory so far.
pub(super) struct Salvage {
    scratch: Scratch,
    position: CheckpointPosition,
    index: Index,
    epoch: u64,
    has_checkpoint: bool,
    /// Whether any journal records after the checkpoint were lost. If so, a transaction that
    /// appears to be open may in fact have committed.
    has_gaps: bool,
}

impl Salvage {
    /// Returns the state that the remains of the checkpoint and the journal add up to.
    pub(super) fn run(
        view: &DirectoryView,
        remains: Remains,
        report: &mut RepairReport,
    ) -> Result<Snapshot, InspectError> {
        let mut salvage = Self::new(view, remains, report)?;
        salvage.replay_journal(view, report)?;
        salvage.finish(view, report)
    }

    fn new(
        view: &DirectoryView,
        remains: Remains,
        report: &mut RepairReport,
    ) -> Result<Self, InspectError> {
        let path = view.directory.checkpoint();
        let open_error = |error| OpenError::checkpoint(error, &path, view.directory.root());
        let (has_checkpoint, position) = (
            remains.position.is_some(),
            remains.position.unwrap_or_default(),
        );
        let scratch = Scratch::empty().map_err(open_error)?;
        let snapshot = scratch
            .merge(snapshot_to_changes(remains.snapshot), position)
            .map_err(open_error)?;
        let changes = expand_pages(view, snapshot, position, report)?;
        let snapshot = scratch.merge(changes, position).map_err(open_error)?;
        let mut index = view.restore(snapshot);
        index.infer_subscriptions();
        let has_gaps = !has_checkpoint;
        Ok(Self {
            scratch,
            position,
            index,
            epoch: position.epoch,
            has_checkpoint,
            has_gaps,
        })
    }

    /// Replays the intact journal records into the index. Replay starts at the checkpoint, or at
    /// the beginning of the journal if there is no checkpoint.
    fn replay_journal(
        &mut self,
        view: &DirectoryView,
        report: &mut RepairReport,
    ) -> Result<(), InspectError> {
        let lsn = if self.has_checkpoint {
            self.position.tail
        } else {
            view.first_lsn()
        };
        let from = WalkStart {
            lsn,
            epoch: self.position.epoch,
            durable: self.position.durable,
        };
        let walked = walk(&view.segments, from, |piece| match piece {
            Piece::Intact(entries) => entries.into_iter().for_each(|entry| self.apply(entry)),
            Piece::Corrupt(range) => {
                report.lost.push(corruption_finding(&range));
                self.has_gaps = true;
                range
                    .entries
                    .into_iter()
                    .for_each(|entry| self.apply(entry));
            }
            Piece::Missing { file, from, to } => {
                let mut finding = missing_finding(file, from, to);
                self.has_gaps = true;
                if self.has_checkpoint {
                    report.lost.push(finding);
                } else {
                    finding.description += ", unless the segment was reclaimed normally";
                    report.notes.push(finding);
                }
            }
        });
        for segment in view.segments.live() {
            if let Some(description) = length_error(&view.segments, &segment, self.position) {
                let description = format!("{description}; the truncated data is lost");
                report.lost.push(Finding {
                    file: segment.path,
                    offset: Some(segment.length),
                    description,
                });
            }
        }

        let journal_error = |error| InspectError::scan(error, view.directory.root());
        self.epoch = walked.map_err(journal_error)?.max(self.epoch);
        if self.has_checkpoint
            && let Ok(scanned) = view.scan(self.position, &mut Index::default())
        {
            report
                .notes
                .extend(scanned.torn_tail.map(torn_tail_finding));
        }
        Ok(())
    }

    fn apply(&mut self, mut entry: Entry) {
        // Without a checkpoint, a relocated copy may be the only trace of a message.
        if let Change::Relocate(copy) = &entry.change
            && !self.has_checkpoint
            && copy.ids().all(|stored| self.index.find(stored).is_none())
        {
            entry.change = Change::Append(AppendMeta {
                transaction: None,
                ..copy.clone()
            });
        }
        self.index.apply(entry);
    }

    /// Returns the snapshot to write to the new directory. Its LSNs still refer to the source
    /// journal.
    fn finish(
        mut self,
        view: &DirectoryView,
        report: &mut RepairReport,
    ) -> Result<Snapshot, InspectError> {
        if !self.has_gaps {
            self.index.drop_open();
        }
        if let Err(error) = view.apply_attempts(&mut self.index) {
            let description = format!("the last delivery attempts are not counted: {error}");
            report.lost.push(Finding {
                file: view.directory.attempts(),
                offset: None,
                description,
            });
        }

        let file = view.directory.journal();
        let note = |name: &SubscriptionName| {
            let description = format!(
                "{name} was recreated from its messages because its creation record is missing; \
                 it collects all messages of its topic until its subscriber returns with the selector"
            );
            Finding {
                file: file.clone(),
                offset: None,
                description,
            }
        };
        report
            .notes
            .extend(self.index.inferred_subscriptions().map(note));
        let merged = self.scratch.merge(self.index.take_changes(), self.position);
        let path = view.directory.checkpoint();
        let mut snapshot =
            merged.map_err(|error| OpenError::checkpoint(error, &path, view.directory.root()))?;
        snapshot.counters.last_id = snapshot.counters.last_id.max(last_large_id(&view.segments));
        let transactions = std::mem::take(&mut snapshot.transactions);
        for transaction in transactions {
            if transaction.prepared.is_some() {
                snapshot.transactions.push(transaction);
            } else {
                commit_sends(&mut snapshot, transaction, view, report);
            }
        }
        Ok(snapshot)
    }
}

/// Loads all paged-out index entries into memory and returns the resulting index changes. Corrupt
/// index pages are rebuilt from the journal.
fn expand_pages(
    view: &DirectoryView,
    snapshot: Snapshot,
    position: CheckpointPosition,
    report: &mut RepairReport,
) -> Result<Changes, InspectError> {
    let pages = snapshot.pages.clone();
    let names = Snapshot {
        queues: snapshot.queues.clone(),
        ..Snapshot::default()
    };
    let mut index = view.restore(snapshot);
    index.enable_paging(Arc::clone(&view.segments));
    let mut corrupt = Vec::new();
    for (key, summary) in pages {
        match index.dissolve(&[key]) {
            Ok(()) => {}
            Err(StoreError::Corrupt { .. } | StoreError::Io(_)) => {
                corrupt.push(CorruptPage::new(key, summary));
            }
            Err(error) => {
                return Err(
                    OpenError::io(&view.directory.journal())(io::Error::other(error)).into(),
                );
            }
        }
    }

    if !corrupt.is_empty() {
        let from = WalkStart {
            lsn: view.first_lsn(),
            epoch: 0,
            durable: position.durable,
        };
        let walked = walk(&view.segments, from, |piece| {
            let entries = match piece {
                Piece::Intact(entries) => entries,
                Piece::Corrupt(range) => range.entries,
                Piece::Missing { .. } => return,
            };
            for entry in entries.iter().filter(|entry| entry.lsn < position.tail) {
                corrupt
                    .iter_mut()
                    .for_each(|page| page.observe(&index, entry));
            }
        });
        walked.map_err(|error| InspectError::scan(error, view.directory.root()))?;
    }

    for page in corrupt {
        let (file, offset) = view.location(page.summary.lsn);
        let (queue, expected) = (names.queue_name(page.key.0), page.summary.count());
        let found = page.restore(&mut index);
        let description = format!(
            "an index page with {expected} messages of {queue} is unreadable; {found} messages were restored \
             from the journal, which may be out of order or include consumed or rolled-back messages"
        );
        let findings = if found < expected {
            &mut report.lost
        } else {
            &mut report.notes
        };
        findings.push(Finding {
            file,
            offset,
            description,
        });
    }
    Ok(index.take_changes())
}

/// Adds the messages of `journal` that `snapshot` lacks and whose ids are `doubtful`. Each goes
/// before the first message of its queue that has a higher id.
pub(super) fn add_doubtful(
    snapshot: &mut Snapshot,
    mut journal: Snapshot,
    doubtful: &[RangeInclusive<StoredId>],
    view: &DirectoryView,
    report: &mut RepairReport,
) {
    let mut found: BTreeMap<_, _> = journal.references.drain(..).collect();
    found.extend(uncommitted_sends(&journal));
    for (stored, _) in snapshot
        .references
        .iter()
        .copied()
        .chain(uncommitted_sends(snapshot))
    {
        found.remove(&stored);
    }

    let mut added = BTreeMap::<u32, Vec<_>>::new();
    for (stored, reference) in found {
        if doubtful.iter().any(|ids| ids.contains(&stored)) {
            added
                .entry(reference.queue)
                .or_default()
                .push((stored, reference));
        }
    }

    for (number, messages) in added {
        let Some(owner) = journal.owner(number) else {
            continue;
        };
        let description = format!(
            "{} messages of {owner} were restored from the journal; they may be out of order, or have been \
             consumed or rolled back",
            messages.len()
        );
        report.notes.push(Finding {
            file: view.directory.checkpoint(),
            offset: None,
            description,
        });
        let known = snapshot
            .queues
            .iter()
            .position(|(_, it, _)| it.recipient() == owner.recipient());
        let index = known.unwrap_or_else(|| {
            snapshot.queues.push((
                snapshot.counters.queues as u32,
                owner.clone(),
                QueueState::default(),
            ));
            snapshot.counters.queues += 1;
            snapshot.queues.len() - 1
        });
        let (queue, _, state) = &mut snapshot.queues[index];
        let mut present: Vec<_> = snapshot
            .references
            .extract_if(.., |(_, it)| it.queue == *queue)
            .collect();
        present.sort_by_key(|(_, reference)| reference.sequence);
        let (mut merged, mut messages) = (Vec::new(), messages.into_iter().peekable());
        for next in present {
            merged.extend(std::iter::from_fn(|| {
                messages.next_if(|(stored, _)| *stored < next.0)
            }));
            merged.push(next);
        }
        merged.extend(messages);
        for (sequence, (stored, reference)) in (1..).zip(merged) {
            snapshot.references.push((
                stored,
                Reference {
                    queue: *queue,
                    sequence,
                    ..reference
                },
            ));
            state.last_sequence = state.last_sequence.max(sequence);
        }
    }
}

pub(super) fn uncommitted_sends(
    snapshot: &Snapshot,
) -> impl Iterator<Item = (StoredId, Reference)> {
    let operations = snapshot
        .transactions
        .iter()
        .flat_map(|transaction| &transaction.operations);
    operations.filter_map(|operation| match operation {
        Operation::Send {
            stored, reference, ..
        } => Some((*stored, *reference)),
        Operation::Remove { .. } => None,
    })
}

/// Drops the retained messages whose facts are lost. A broker could neither find nor remove them.
pub(super) fn drop_unowned_retained(
    snapshot: &mut Snapshot,
    view: &DirectoryView,
    report: &mut RepairReport,
) {
    let is_retained =
        |owner: &Owner| matches!(owner, Owner::Queue(queue) if queue.name() == RETAINED_QUEUE);
    let Some(&(queue, ..)) = snapshot
        .queues
        .iter()
        .find(|(_, owner, _)| is_retained(owner))
    else {
        return;
    };

    let owned: HashSet<_> = snapshot
        .facts
        .iter()
        .filter_map(|fact| fact.message)
        .collect();
    let unowned = snapshot
        .references
        .extract_if(.., |(id, it)| it.queue == queue && !owned.contains(&*id));
    for (stored, reference) in unowned {
        let (file, offset) = view.location(reference.lsn);
        let description = format!(
            "retained message {} is lost: no fact refers to it",
            stored.0
        );
        report.lost.push(Finding {
            file,
            offset,
            description,
        });
    }
}

/// Returns the highest message id that has a large-message file, or 0 if there is none. The
/// repaired store must not reuse that id.
fn last_large_id(segments: &Segments) -> StoredId {
    segments
        .large_files()
        .last()
        .map_or_default(|(stored, _)| *stored)
}

/// Treats the sends of `transaction` as committed, because its commit record may have been lost to
/// corruption. This risks duplicate messages but avoids message loss.
fn commit_sends(
    snapshot: &mut Snapshot,
    transaction: TransactionSnapshot,
    view: &DirectoryView,
    report: &mut RepairReport,
) {
    let name = describe::transaction_name(&transaction.id);
    for operation in transaction.operations {
        let Operation::Send {
            stored,
            mut reference,
            enqueue_reason,
            ..
        } = operation
        else {
            continue;
        };
        // A send to a removed queue or subscription is dropped, as it would be by a commit.
        let Some((.., state)) = snapshot
            .queues
            .iter_mut()
            .find(|(queue, ..)| *queue == reference.queue)
        else {
            continue;
        };
        state.last_sequence += 1;
        reference.sequence = state.last_sequence;
        state.totals.enqueued += u64::from(enqueue_reason == EnqueueReason::Sent);
        snapshot.references.push((stored, reference));
        let (file, offset) = view.location(reference.lsn);
        report.notes.push(Finding {
            file,
            offset,
            description: format!(
                "{} was restored although the outcome of its transaction {name} is unknown; it may \
                 be a duplicate if that transaction was never committed",
                snapshot.describe_message(stored, reference.queue)
            ),
        });
    }
}

/// Converts a snapshot to the changes that recreate it in an empty checkpoint.
pub(super) fn snapshot_to_changes(snapshot: Snapshot) -> Changes {
    let opened = |TransactionSnapshot {
                      number,
                      id,
                      prepared,
                      operations,
                  }| TransactionChange::Open {
        number,
        id,
        prepared,
        from: 0,
        operations,
    };
    Changes {
        counters: snapshot.counters,
        references: snapshot
            .references
            .into_iter()
            .map(|(stored, reference)| (stored, Some(reference)))
            .collect(),
        pages: snapshot
            .pages
            .into_iter()
            .map(|(key, page)| (key, Some(page)))
            .collect(),
        queues: snapshot.queues,
        facts: snapshot
            .facts
            .into_iter()
            .map(|it| (Arc::clone(&it.key), Some(it)))
            .collect(),
        producers: snapshot
            .producers
            .into_iter()
            .map(|(name, producer)| (name, Some(producer)))
            .collect(),
        transactions: snapshot.transactions.into_iter().map(opened).collect(),
        ..Changes::default()
    }
}
