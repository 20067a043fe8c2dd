//! Checks a data directory for corruption.

use std::path::Path;
use std::sync::Arc;

use corriere_broker_store::fs::FileSystem;

use super::view::DirectoryView;
use super::walk::{CorruptRange, Piece, WalkStart, walk};
use super::{Finding, InspectError};
use crate::checkpoint::{CheckpointError, CheckpointPosition};
use crate::error::{OpenError, ScanError};
use crate::format::lsn::Lsn;
use crate::index::reader::read_message;
use crate::index::{Operation, Snapshot};
use crate::recovery::scan::TornTail;

/// The result of checking a journal for corruption.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyReport {
    /// Number of segments.
    pub segments: u64,
    /// Number of intact records.
    pub records: u64,
    /// Number of live messages read successfully.
    pub messages: u64,
    /// Corrupt or missing data.
    pub findings: Vec<Finding>,
    /// A torn write at the end of the journal, if any. The write never became durable, so recovery
    /// will discard it.
    pub torn: Option<Finding>,
}

/// Verifies every batch and record, the checkpoint, and every live message.
///
/// # Errors
/// Fails if the directory is in use, has an unsupported format, or cannot be read.
pub fn verify(files: &Arc<dyn FileSystem>, directory: &Path) -> Result<VerifyReport, InspectError> {
    let view = DirectoryView::open(files, directory)?;
    let mut report = VerifyReport {
        segments: view.segments.live().len() as u64,
        ..VerifyReport::default()
    };
    let checkpoint = match view.checkpoint() {
        Err(error @ (CheckpointError::Missing | CheckpointError::Unreadable(_))) => {
            let file = view.directory.checkpoint();
            report.findings.push(Finding {
                file,
                offset: None,
                description: format!("cannot open the checkpoint: {error}"),
            });
            None
        }
        other => {
            let path = view.directory.checkpoint();
            Some(other.map_err(|error| OpenError::checkpoint(error, &path, directory))?)
        }
    };
    let position = checkpoint.as_ref().map(|(_, _, position)| *position);
    report.walk(&view, position)?;
    if let Some((scratch, snapshot, position)) = checkpoint {
        let mut index = view.restore(snapshot);
        match view.scan(position, &mut index) {
            Ok(scanned) => report.torn = scanned.torn_tail.map(torn_tail_finding),
            Err(error) => report.record_scan_error(error, directory)?,
        }
        index.drop_open();
        let merged = scratch.merge(index.take_changes(), position);
        let path = view.directory.checkpoint();
        let snapshot = merged.map_err(|error| OpenError::checkpoint(error, &path, directory))?;
        report.read_messages(&view, &snapshot);
    }
    Ok(report)
}

/// Verifies the checkpoint, the index pages and every live message, but not the records that no
/// broker would read.
///
/// # Errors
/// Fails if a broker could not start on the directory.
pub fn verify_messages(
    files: &Arc<dyn FileSystem>,
    directory: &Path,
) -> Result<VerifyReport, InspectError> {
    let view = DirectoryView::open(files, directory)?;
    let (snapshot, ..) = view.state()?;
    let mut report = VerifyReport::default();
    report.read_messages(&view, &snapshot);
    Ok(report)
}

/// Returns the record kinds that this version knows, but that do not occur in the journal.
///
/// # Errors
/// See [`verify`].
pub fn unused_record_kinds(
    files: &Arc<dyn FileSystem>,
    directory: &Path,
) -> Result<Vec<u8>, InspectError> {
    use crate::format::record::known_kinds;
    use crate::index::reader::read_record;

    let (view, mut unused) = (DirectoryView::open(files, directory)?, known_kinds());
    let from = WalkStart {
        lsn: view.first_lsn(),
        epoch: 0,
        durable: Lsn(0),
    };
    let walked = walk(&view.segments, from, |piece| {
        let Piece::Intact(entries) = piece else {
            return;
        };
        for entry in entries {
            if let Ok((record, ..)) =
                read_record(&view.segments, entry.lsn, entry.length, "a record")
            {
                unused.retain(|kind| *kind != record[2]);
            }
        }
    });
    walked.map_err(|error| InspectError::scan(error, directory))?;
    Ok(unused)
}

impl VerifyReport {
    fn walk(
        &mut self,
        view: &DirectoryView,
        position: Option<CheckpointPosition>,
    ) -> Result<(), InspectError> {
        let position = position.unwrap_or_default();
        let from = WalkStart {
            lsn: view.first_lsn(),
            epoch: 0,
            durable: position.durable,
        };
        let walked = walk(&view.segments, from, |piece| match piece {
            Piece::Intact(entries) => self.records += entries.len() as u64,
            Piece::Corrupt(range) => {
                self.records += range.entries.len() as u64;
                self.findings.push(corruption_finding(&range));
            }
            // Gaps before the checkpoint are normal, because segments are reclaimed individually.
            Piece::Missing { file, from, to }
                if to > position.tail && position != CheckpointPosition::default() =>
            {
                self.findings.push(missing_finding(file, from, to));
            }
            Piece::Missing { .. } => {}
        });
        for segment in view.segments.live() {
            if let Some(description) = segment.length_error() {
                let (file, offset) = (segment.path, Some(segment.length));
                self.findings.push(Finding {
                    file,
                    offset,
                    description,
                });
            }
        }
        walked
            .map(drop)
            .map_err(|error| InspectError::scan(error, view.directory.root()))
    }

    /// Adds a journal replay error to the report's findings, unless the report already lists the
    /// same problem.
    fn record_scan_error(
        &mut self,
        error: ScanError,
        directory: &Path,
    ) -> Result<(), InspectError> {
        let finding = match error {
            ScanError::Corrupt {
                file,
                offset,
                reason,
            } => Finding {
                file,
                offset: Some(offset),
                description: reason,
            },
            ScanError::Missing { file, reason } => Finding {
                file,
                offset: None,
                description: format!("file is missing: {reason}"),
            },
            other => return Err(InspectError::scan(other, directory)),
        };
        let is_known =
            |known: &Finding| known.file == finding.file && known.offset == finding.offset;
        if !self.findings.iter().any(is_known) {
            self.findings.push(finding);
        }
        Ok(())
    }

    fn read_messages(&mut self, view: &DirectoryView, snapshot: &Snapshot) {
        let sends = snapshot
            .transactions
            .iter()
            .flat_map(|transaction| &transaction.operations);
        let sends = sends.filter_map(|operation| match operation {
            Operation::Send {
                stored, reference, ..
            } => Some((*stored, *reference)),
            Operation::Remove { .. } => None,
        });
        for (stored, reference) in snapshot.references.iter().copied().chain(sends) {
            let segments = &view.segments;
            match read_message(segments, stored, &reference) {
                Ok(_) => self.messages += 1,
                Err(error) => {
                    let (file, offset) = view.location(reference.lsn);
                    let description = format!(
                        "{} cannot be read: {error}",
                        snapshot.describe_message(stored, reference.queue)
                    );
                    self.findings.push(Finding {
                        file,
                        offset,
                        description,
                    });
                }
            }
        }
    }
}

pub(super) fn corruption_finding(range: &CorruptRange) -> Finding {
    let CorruptRange {
        file,
        offset,
        bytes,
        reason,
        entries,
        lost,
    } = range;
    let mut description = format!(
        "corrupt range of {bytes} bytes: {reason}; it contains {} intact records",
        entries.len()
    );
    for record in lost {
        let suffix = record
            .stored
            .map(|stored| format!(", probably for message {}", stored.0));
        let suffix = suffix.unwrap_or_default();
        description += &format!(
            "; lost a record of {} bytes at offset {}{suffix}",
            record.length, record.offset
        );
    }

    Finding {
        file: file.clone(),
        offset: Some(*offset),
        description,
    }
}

pub(super) fn missing_finding(file: std::path::PathBuf, from: Lsn, to: Lsn) -> Finding {
    Finding {
        file,
        offset: None,
        description: format!("file is missing: LSNs {from} to {to} are lost"),
    }
}

pub(super) fn torn_tail_finding(tail: TornTail) -> Finding {
    let description = format!(
        "torn write of {} bytes at the end of the journal: {}",
        tail.bytes, tail.reason
    );
    Finding {
        file: tail.file,
        offset: Some(tail.offset),
        description,
    }
}
