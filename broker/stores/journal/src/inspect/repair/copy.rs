//! Writes the salvaged messages to a new store.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use corriere_broker_store::fs::{FileSystem, Lock, OpenMode};
use corriere_broker_store::{StoreOperation, StoreTransaction, StoredId};

use super::RepairReport;
use super::salvage::{snapshot_to_changes, uncommitted_sends};
use crate::checkpoint::{Checkpoint, CheckpointPosition};
use crate::directory::Directory;
use crate::error::OpenError;
use crate::format::change::{AppendMeta, Change, Entry, LargeFile};
use crate::format::lsn::Lsn;
use crate::index::reader::decode;
use crate::index::{Operation, Reference, Snapshot};
use crate::inspect::view::DirectoryView;
use crate::inspect::{Finding, InspectError};
use crate::segments::Segments;
use crate::write::submission::Submission;
use crate::write::writer::{WriteClass, WriteError, Writer};

/// The directory to which the repaired journal is written.
pub(super) struct Target {
    files: Arc<dyn FileSystem>,
    directory: Directory,
    segments: Arc<Segments>,
    _lock: Box<dyn Lock>,
}

impl Target {
    /// The number of message bytes to buffer before writing them to the new journal.
    const CHUNK_BYTES: usize = 1 << 20;

    pub(super) fn create(
        files: &Arc<dyn FileSystem>,
        source: &Path,
        dest: &Path,
        length: u64,
    ) -> Result<Self, InspectError> {
        if dest.starts_with(source) || source.starts_with(dest) {
            return Err(InspectError::Overlap {
                source_directory: source.to_owned(),
                directory: dest.to_owned(),
            });
        }

        let directory = Directory::new(dest);
        let state = directory.checkpoint();
        for path in [dest, &directory.journal(), state.parent().unwrap_or(&state)] {
            match files.list(path) {
                Ok(entries) if entries.is_empty() => {}
                Ok(_) => {
                    return Err(InspectError::NotEmpty {
                        directory: dest.to_owned(),
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(OpenError::io(path)(error).into()),
            }
        }

        let lock = directory.lock(&**files)?;
        mark_unfinished(&**files, &directory, source).map_err(OpenError::io(dest))?;
        let journal = directory.journal();
        let segments =
            Segments::open(Arc::clone(files), &journal, length).map_err(OpenError::io(&journal))?;
        Ok(Self {
            files: Arc::clone(files),
            directory,
            segments: Arc::new(segments),
            _lock: lock,
        })
    }

    /// Copies the messages in `snapshot` to the new journal, then writes the new store's
    /// checkpoint.
    pub(super) fn write(
        self,
        view: &DirectoryView,
        mut snapshot: Snapshot,
        report: &mut RepairReport,
    ) -> Result<(), InspectError> {
        let journal = self.directory.journal();
        let epoch = 1;
        let mut copier = Copier {
            view,
            writer: Writer::resume(Arc::clone(&self.segments), Lsn(0), epoch, Lsn(0))
                .map_err(OpenError::io(&journal))?,
            large_threshold: self.segments.large_threshold(),
            buffered: Vec::new(),
            source_lsns: Vec::new(),
            bytes: 0,
            locations: HashMap::new(),
            read_results: HashMap::new(),
        };
        let mut references = std::mem::take(&mut snapshot.references);
        references.sort_by_key(|(_, reference)| reference.sequence);
        for (stored, reference) in &references {
            copier.copy_message(*stored, reference, None, &snapshot, report)?;
        }

        for transaction in &snapshot.transactions {
            for operation in &transaction.operations {
                if let Operation::Send {
                    stored, reference, ..
                } = operation
                {
                    copier.copy_message(
                        *stored,
                        reference,
                        Some(&transaction.id),
                        &snapshot,
                        report,
                    )?;
                }
            }
        }

        copier.write()?;
        let end = copier.writer.sync().map_err(write_error)?;
        let locations = copier.locations;
        let moved = |reference: Reference| {
            let NewLocation { lsn, length, large } = *locations.get(&reference.lsn)?;
            Some(Reference {
                lsn,
                length,
                large,
                ..reference
            })
        };
        let references = references
            .into_iter()
            .filter_map(|(stored, reference)| Some((stored, moved(reference)?)));
        snapshot.references = references.collect();
        let copied: HashSet<_> = snapshot
            .references
            .iter()
            .map(|(stored, _)| *stored)
            .collect();
        snapshot
            .facts
            .retain(|fact| fact.message.is_none_or(|stored| copied.contains(&stored)));
        for transaction in &mut snapshot.transactions {
            transaction
                .operations
                .retain_mut(|operation| match operation {
                    Operation::Send { reference, .. } => {
                        moved(*reference).map(|moved| *reference = moved).is_some()
                    }
                    Operation::Remove { .. } => true,
                });
        }

        report.messages = (snapshot.references.len() + uncommitted_sends(&snapshot).count()) as u64;
        let path = self.directory.checkpoint();
        let failed = |error| OpenError::checkpoint(error, &path, self.directory.root());
        let mut checkpoint =
            Checkpoint::create(&self.files, &path, &Arc::default()).map_err(failed)?;
        let written = checkpoint.write(
            snapshot_to_changes(snapshot),
            CheckpointPosition {
                epoch,
                tail: end,
                durable: end,
                segment_bytes: 0,
            },
        );
        written
            .and_then(|()| checkpoint.close())
            .map_err(OpenError::io(&path))?;
        let root = self.directory.root();
        let removed = self.files.remove(&self.directory.repair_marker());
        removed
            .and_then(|()| self.files.sync_directory(root))
            .map_err(OpenError::io(root))?;
        Ok(())
    }
}

/// Creates a marker file that stops a broker from opening the destination directory until the
/// repair completes.
pub(super) fn mark_unfinished(
    files: &dyn FileSystem,
    directory: &Directory,
    source: &Path,
) -> io::Result<()> {
    let marker = files.open(&directory.repair_marker(), OpenMode::CreateNew)?;
    marker.write_all_at(source.display().to_string().as_bytes(), 0)?;
    marker.sync_data()?;
    files.sync_directory(directory.root())
}

/// A record's location in the new journal.
#[derive(Clone, Copy)]
struct NewLocation {
    lsn: Lsn,
    length: u32,
    large: Option<LargeFile>,
}

/// Copies message records from the old journal to the new one.
struct Copier<'a> {
    view: &'a DirectoryView,
    writer: Writer,
    large_threshold: u64,
    buffered: Vec<Submission>,
    /// The LSN that each buffered record had in the source journal.
    source_lsns: Vec<Lsn>,
    bytes: usize,
    /// The location of each copied record in the new journal, keyed by its LSN in the old journal.
    locations: HashMap<Lsn, NewLocation>,
    /// The outcome of reading each source record, keyed by LSN. Several recipients can share a
    /// record, so this cache prevents the record from being copied twice.
    read_results: HashMap<Lsn, Result<(), String>>,
}

impl Copier<'_> {
    fn copy_message(
        &mut self,
        stored: StoredId,
        reference: &Reference,
        transaction: Option<&StoreTransaction>,
        snapshot: &Snapshot,
        report: &mut RepairReport,
    ) -> Result<(), InspectError> {
        let outcome = match self.read_results.get(&reference.lsn) {
            Some(known) => known.clone(),
            None => {
                let outcome = self.encode(stored, reference, transaction);
                self.read_results.insert(reference.lsn, outcome.clone());
                outcome
            }
        };
        if let Err(error) = outcome {
            let (file, offset) = self.view.location(reference.lsn);
            let description = format!(
                "{} is lost: {error}",
                snapshot.describe_message(stored, reference.queue)
            );
            report.lost.push(Finding {
                file,
                offset,
                description,
            });
        }

        if self.bytes >= Target::CHUNK_BYTES {
            self.write()
        } else {
            Ok(())
        }
    }

    /// Reads a message record from the old journal and encodes it for the new journal. The message
    /// keeps its stored ids.
    fn encode(
        &mut self,
        stored: StoredId,
        reference: &Reference,
        transaction: Option<&StoreTransaction>,
    ) -> Result<(), String> {
        let decoded =
            decode(&self.view.segments, stored, reference).map_err(|error| error.to_string())?;
        let AppendMeta {
            stored,
            recipients,
            enqueue_reason,
            delivery_time,
            ..
        } = decoded.record.meta()?;
        let operation = StoreOperation::Append {
            stored,
            recipients,
            reason: enqueue_reason,
            message: decoded.original,
            delivery_time,
            transaction: transaction.cloned(),
        };
        let encoded = Submission::new(&[operation], self.large_threshold)
            .map_err(|error| error.to_string())?;
        if encoded.records() > 1 {
            return Err("its recipients do not fit in one record of the new journal".to_owned());
        }

        self.bytes += encoded.len();
        self.buffered.push(encoded);
        self.source_lsns.push(reference.lsn);
        Ok(())
    }

    fn write(&mut self) -> Result<(), InspectError> {
        let written = self
            .writer
            .write(&self.buffered, WriteClass::Removal)
            .map_err(write_error)?;
        // Each submission holds exactly one record.
        for (from, entry) in self.source_lsns.drain(..).zip(written.entries) {
            if let Entry {
                lsn,
                length,
                change: Change::Append(AppendMeta { large, .. }),
            } = entry
            {
                self.locations
                    .insert(from, NewLocation { lsn, length, large });
            }
        }
        self.buffered.clear();
        self.bytes = 0;
        Ok(())
    }
}

fn write_error(error: WriteError) -> InspectError {
    let (WriteError::Full { path, error } | WriteError::Io { path, error, .. }) = error;
    OpenError::Io { path, error }.into()
}
