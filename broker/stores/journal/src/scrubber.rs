//! Scrubbing: rereads the live data in the background, so that damage is found while a good copy
//! still exists.
//!
//! A pass verifies the messages, the index pages and the checkpoint. It pins no file, so a record
//! can be consumed or relocated, and its segment reused, while it is read. A failed read therefore
//! counts only if the index still refers to that location afterwards. It must also fail twice,
//! because an I/O error can be transient.
//!
//! Reads bypass the operating system's cache, which would hide a fault of the medium until the next
//! reboot. They do not evict it either, because it may hold the last good copy.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_broker_store::fs::OpenMode;
use corriere_broker_store::{ScrubStatus, StoreError, StoredId};
use parking_lot::{Condvar, Mutex};

use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::{CheckpointError, Scratch};
use crate::directory::Directory;
use crate::format::lsn::Lsn;
use crate::format::record::{StoredMessage, record_at};
use crate::index::reader::ReadError;
use crate::index::shared::SharedIndex;
use crate::index::{PageKey, Reference};
use crate::options::JournalOptions;
use crate::segments::Segments;
use crate::status::Status;

const MAX_BYTES_PER_SECOND: u64 = 8 << 20;
/// The least that one read counts as, which bounds the number of disk operations.
const MIN_READ_BYTES: u64 = 16 << 10;
/// The least that one message counts as, which bounds the work for small messages.
const MIN_MESSAGE_BYTES: u64 = 1 << 10;
/// The most records that are fetched with one read.
const RECORDS_PER_READ: usize = 64;
/// The amount that is read between two pauses.
const BURST_BYTES: u64 = 256 << 10;
/// The pause after a pass, as a multiple of its duration. A large backlog would otherwise be read
/// without a break.
const PAUSE_FACTOR: u32 = 9;
const ENTRIES_PER_LOCK: usize = 1_024;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Scrubber {
    segments: Arc<Segments>,
    index: Arc<SharedIndex>,
    checkpoint_path: PathBuf,
    interval: Duration,
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct State {
    published: ScrubStatus,
    /// Whether pauses are skipped until the end of the pass.
    is_urgent: bool,
    is_stopped: bool,
}

/// The early end of a pass, because the store is closing or has run out of file descriptors.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl Scrubber {
    pub(crate) fn new(
        options: &JournalOptions,
        segments: Arc<Segments>,
        index: Arc<SharedIndex>,
    ) -> Self {
        Self {
            segments,
            index,
            checkpoint_path: Directory::new(&options.directory).checkpoint(),
            interval: options.scrub_interval,
            state: Mutex::default(),
            wake: Condvar::new(),
        }
    }

    pub(crate) fn status(&self) -> ScrubStatus {
        self.state.lock().published.clone()
    }

    pub(crate) fn hurry(&self) {
        self.state.lock().is_urgent = true;
        self.wake.notify_one();
    }

    pub(crate) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.wake.notify_one();
    }

    /// Scrubs until the store stops or fails.
    pub(crate) fn run(&self, checkpointer: &Mutex<Checkpointer>, status: &Status) {
        let mut pause = self.interval;
        while self.pause(pause).is_ok() && !status.has_failed() {
            let start = Instant::now();
            if self.scrub(checkpointer).is_err() {
                tracing::debug!("scrubbing was interrupted");
            }
            self.state.lock().is_urgent = false;
            pause = self.interval.max(PAUSE_FACTOR * start.elapsed());
        }
    }

    /// Makes one pass.
    pub(crate) fn scrub(&self, checkpointer: &Mutex<Checkpointer>) -> Result<(), Interrupted> {
        let mut pass = Pass {
            scrubber: self,
            found: ScrubStatus::default(),
            burst_bytes: 0,
        };
        pass.verify_resident()?;
        let keys: Vec<_> = self
            .index
            .lock_current()
            .index
            .pages()
            .map(|(key, _)| key)
            .collect();
        for key in keys {
            pass.verify_page(key)?;
        }
        pass.verify_checkpoint(checkpointer)?;
        self.publish(&pass.found);
        self.state.lock().published.passes += 1;
        Ok(())
    }

    /// Replaces the published findings, and logs them if they have changed.
    fn publish(&self, found: &ScrubStatus) {
        let damage = found.describe_damage();
        if damage != self.status().describe_damage() {
            match damage {
                Some(damage) => tracing::error!(damage, "scrubbing found damage in the store"),
                None => tracing::info!("the damaged data in the store is no longer needed"),
            }
        }
        let published = &mut self.state.lock().published;
        published.damage.clone_from(&found.damage);
        published
            .damaged_messages
            .clone_from(&found.damaged_messages);
    }

    fn pause(&self, duration: Duration) -> Result<(), Interrupted> {
        let mut state = self.state.lock();
        self.wake.wait_while_for(
            &mut state,
            |state| !state.is_stopped && !state.is_urgent,
            duration,
        );
        if state.is_stopped {
            Err(Interrupted)
        } else {
            Ok(())
        }
    }
}

struct Pass<'a> {
    scrubber: &'a Scrubber,
    found: ScrubStatus,
    /// The amount that has been read since the last pause.
    burst_bytes: u64,
}

impl Pass<'_> {
    fn verify_resident(&mut self) -> Result<(), Interrupted> {
        let shared = &self.scrubber.index;
        // Later messages wait for the next pass, so that this one ends.
        let (mut next, last) = (StoredId(0), shared.lock_current().index.last_id());
        while next <= last {
            let entries = shared
                .lock_current()
                .index
                .first_resident(next..=last, ENTRIES_PER_LOCK);
            let Some((stored, _)) = entries.last() else {
                break;
            };
            next = stored.nth(1);
            self.verify_messages(&entries)?;
        }
        Ok(())
    }

    fn verify_page(&mut self, key: PageKey) -> Result<(), Interrupted> {
        let Scrubber {
            index: shared,
            segments,
            ..
        } = self.scrubber;
        let Some(page) = shared.lock_current().index.page(key) else {
            return Ok(());
        };

        self.pace(page.length.into())?;
        let read_page = |pass: &Self| {
            pass.read_record(page.lsn, page.length)
                .and_then(|_| page.read_entries(key, segments))
        };
        let mut read = read_page(self);
        if read.is_err() {
            self.prepare_retry()?;
            read = read_page(self);
        }

        match read {
            Ok(entries) => self.verify_messages(&entries),
            Err(error) => {
                let current = shared.lock_current().index.page(key);
                match current {
                    Some(current) if current.lsn == page.lsn => {
                        self.report(&error, key.0, current.count())
                    }
                    _ => Ok(()),
                }
            }
        }
    }

    fn verify_messages(&mut self, entries: &[(StoredId, Reference)]) -> Result<(), Interrupted> {
        // The recipients of one record have consecutive ids.
        let records: Vec<_> = entries
            .chunk_by(|(_, left), (_, right)| left.lsn == right.lsn)
            .collect();
        let runs = records.chunk_by(|left, right| are_near(&left[0].1, &right[0].1));
        for run in runs.flat_map(|run| run.chunks(RECORDS_PER_READ)) {
            let (first, last) = (&run[0][0].1, &run[run.len() - 1][0].1);
            let length = last.lsn.0 - first.lsn.0 + u64::from(last.length);
            self.pace(
                first
                    .large
                    .map_or(length, |large| large.length)
                    .max(run.len() as u64 * MIN_MESSAGE_BYTES),
            )?;
            let is_intact = run.len() > 1
                && self.read_journal(first.lsn, length).is_ok_and(|bytes| {
                    let mut lsns = run.iter().map(|recipients| recipients[0].1.lsn);
                    lsns.all(|lsn| record_at(&bytes[(lsn.0 - first.lsn.0) as usize..], lsn).is_ok())
                });
            if !is_intact {
                run.iter()
                    .try_for_each(|recipients| self.verify_record(recipients))?;
            }
        }
        Ok(())
    }

    fn verify_record(&mut self, recipients: &[(StoredId, Reference)]) -> Result<(), Interrupted> {
        let (_, reference) = &recipients[0];
        if self.read_message(reference).is_ok()
            || !recipients
                .iter()
                .any(|(stored, reference)| self.is_current(*stored, reference))
        {
            return Ok(());
        }
        self.prepare_retry()?;
        let Err(error) = self.read_message(reference) else {
            return Ok(());
        };
        for (stored, reference) in recipients {
            if self.is_current(*stored, reference) {
                self.report(&error, reference.queue, 1)?;
            }
        }
        Ok(())
    }

    fn is_current(&self, stored: StoredId, reference: &Reference) -> bool {
        let current = self.scrubber.index.lock_current().index.locate(stored);
        matches!(current, Ok(Some(current)) if current.lsn == reference.lsn)
    }

    /// Lets a transient error pass. A pass that has found damage does not wait again.
    fn prepare_retry(&self) -> Result<(), Interrupted> {
        if self.found.damage.is_none() {
            self.scrubber.pause(RETRY_PAUSE)?;
        }
        Ok(())
    }

    fn read_message(&self, reference: &Reference) -> Result<(), StoreError> {
        let record = self.read_record(reference.lsn, reference.length)?;
        let Some(large) = reference.large else {
            return Ok(());
        };
        let path = self.scrubber.segments.large_path(large.id);
        let message = StoredMessage::read(&record.into())
            .map_err(ReadError::from)
            .and_then(|record| record.message(|_, length| self.read_file(&path, 0, length)));
        message.map(drop).map_err(|error| error.at(&path, 0))
    }

    fn read_record(&self, lsn: Lsn, length: u32) -> Result<Vec<u8>, StoreError> {
        let bytes = self.read_journal(lsn, length.into())?;
        let (path, offset) = self.locate(lsn)?;
        record_at(&bytes, lsn).map_err(|error| ReadError::from(error).at(&path, offset))?;
        Ok(bytes)
    }

    fn read_journal(&self, lsn: Lsn, length: u64) -> Result<Vec<u8>, StoreError> {
        let (path, offset) = self.locate(lsn)?;
        self.read_file(&path, offset, length)
            .map_err(|error| error.at(&path, offset))
    }

    /// Returns the file and the offset of `lsn`.
    fn locate(&self, lsn: Lsn) -> Result<(PathBuf, u64), StoreError> {
        match self.scrubber.segments.locate(lsn) {
            Ok(segment) => Ok((segment.path, lsn.0 - segment.base.0)),
            Err(path) => Err(ReadError::from("file is missing").at(&path, 0)),
        }
    }

    /// Opens the file anew, because the journal's own handles would hide that it was deleted or
    /// replaced.
    fn read_file(&self, path: &Path, offset: u64, length: u64) -> Result<Vec<u8>, ReadError> {
        let file = self
            .scrubber
            .segments
            .file_system()
            .open(path, OpenMode::ReadOnly)?;
        let mut bytes = vec![0; length as usize];
        file.read_uncached_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn verify_checkpoint(&mut self, checkpointer: &Mutex<Checkpointer>) -> Result<(), Interrupted> {
        if self.find_checkpoint_damage(checkpointer)?.is_none() {
            return Ok(());
        }
        self.prepare_retry()?;
        if let Some(reason) = self.find_checkpoint_damage(checkpointer)? {
            let path = self.scrubber.checkpoint_path.display();
            self.found.damage.get_or_insert(format!("{path}: {reason}"));
        }
        Ok(())
    }

    fn find_checkpoint_damage(
        &mut self,
        checkpointer: &Mutex<Checkpointer>,
    ) -> Result<Option<String>, Interrupted> {
        let (contents, expected) = {
            let checkpointer = checkpointer.lock();
            // On a full disk, the file lags until a write succeeds.
            if checkpointer.checkpoint.has_unwritten() {
                return Ok(None);
            }
            (
                checkpointer.checkpoint.uncached_contents(),
                checkpointer.position,
            )
        };
        let bytes = contents.as_ref().map_or(0, Vec::len);
        let contents = contents.map_err(CheckpointError::from);
        match contents
            .and_then(|contents| Scratch::verify(contents, expected))
            .map(drop)
        {
            Ok(()) => self.pace(bytes as u64).map(|()| None),
            Err(error) => Ok(Some(error.to_string())),
        }
    }

    /// Records that `count` messages of the queue or subscription with the number `owner` cannot be
    /// read.
    fn report(&mut self, error: &StoreError, owner: u32, count: u64) -> Result<(), Interrupted> {
        if matches!(error, StoreError::Full { .. }) {
            tracing::warn!(%error, "cannot scrub the store; retrying later");
            return Err(Interrupted);
        }
        let destination = self
            .scrubber
            .index
            .lock_current()
            .index
            .destination_of(owner);
        let Some(destination) = destination else {
            return Ok(());
        };
        *self.found.damaged_messages.entry(destination).or_default() += count;
        self.found.damage.get_or_insert_with(|| error.to_string());
        // The rest of the pass can take hours.
        if self.scrubber.state.lock().published.damage.is_none() {
            self.scrubber.publish(&self.found);
        }
        Ok(())
    }

    /// Accounts for a read of `bytes`, and pauses to keep the rate.
    fn pace(&mut self, bytes: u64) -> Result<(), Interrupted> {
        self.burst_bytes += bytes.max(MIN_READ_BYTES);
        if self.burst_bytes < BURST_BYTES {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.burst_bytes);
        self.scrubber.pause(Duration::from_secs_f64(
            bytes as f64 / MAX_BYTES_PER_SECOND as f64,
        ))
    }
}

/// Returns whether `right` follows so closely on `left` that one read should fetch both.
fn are_near(left: &Reference, right: &Reference) -> bool {
    let is_ahead = right
        .lsn
        .0
        .checked_sub(left.lsn.0)
        .is_some_and(|distance| distance <= MIN_READ_BYTES);
    is_ahead && left.large.is_none() && right.large.is_none()
}
