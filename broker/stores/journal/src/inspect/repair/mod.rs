//! Copies the readable contents of a corrupt store to a new directory.

mod copy;
mod salvage;

use std::io;
use std::path::Path;
use std::sync::Arc;

use corriere_broker_store::fs::FileSystem;

use self::copy::{Target, mark_unfinished};
use self::salvage::{Salvage, add_doubtful, drop_unowned_retained, read_checkpoint};
use super::verify::verify_messages;
use super::view::DirectoryView;
use super::{Finding, InspectError};
use crate::checkpoint::Remains;
use crate::directory::Directory;
use crate::error::OpenError;
use crate::index::Owner;

/// The result of a repair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairReport {
    /// Number of live messages in the new directory.
    pub messages: u64,
    /// Data that could not be recovered.
    pub lost: Vec<Finding>,
    /// Warnings about possible duplicates and discarded torn writes.
    pub notes: Vec<Finding>,
}

/// Copies all readable live messages to a new store in `dest`, which must be empty or not exist.
/// Preserves message order, delivery state, statistics, facts and prepared transactions. A corrupt
/// record is skipped, and copying continues with the next intact record.
///
/// Messages whose rows in the checkpoint or whose index page are unreadable are searched in the
/// journal. In that case, messages that were already consumed may reappear. If the settings of a
/// durable subscription may be lost, it is marked so that its next subscriber keeps the messages.
///
/// # Errors
/// Fails if the source cannot be opened, `dest` is not empty, or an I/O error occurs. A broker
/// cannot use the partial output of a failed repair.
pub fn repair(
    files: &Arc<dyn FileSystem>,
    directory: &Path,
    dest: &Path,
) -> Result<RepairReport, InspectError> {
    let view = DirectoryView::open(files, directory)?;
    let target = Target::create(files, directory, dest, view.segments.max_file_length())?;
    let mut report = RepairReport::default();
    let mut remains = read_checkpoint(&view, &mut report)?;
    let doubtful = std::mem::take(&mut remains.doubtful);
    let mut snapshot = Salvage::run(&view, remains, &mut report)?;
    if !doubtful.is_empty() {
        // What this finds wrong with the journal has been reported, or concerns no live message.
        let journal = Salvage::run(&view, Remains::default(), &mut RepairReport::default())?;
        add_doubtful(&mut snapshot, journal, &doubtful, &view, &mut report);
    }

    // So far, a loss may be a subscription's latest settings. What follows loses only messages.
    if !report.lost.is_empty() {
        for (_, owner, state) in &mut snapshot.queues {
            state.is_rescued = matches!(owner, Owner::Subscription { .. });
        }
    }

    drop_unowned_retained(&mut snapshot, &view, &mut report);
    target.write(&view, snapshot, &mut report)?;
    if let Err(error) = verify_copy(files, dest) {
        mark_unfinished(&**files, &Directory::new(dest), directory).map_err(OpenError::io(dest))?;
        return Err(error);
    }
    Ok(report)
}

fn verify_copy(files: &Arc<dyn FileSystem>, dest: &Path) -> Result<(), InspectError> {
    let verified = verify_messages(files, dest)?;
    let Some(finding) = verified.findings.first() else {
        return Ok(());
    };
    let error = io::Error::other(format!("the copy is damaged too: {finding}"));
    Err(OpenError::io(dest)(error).into())
}
