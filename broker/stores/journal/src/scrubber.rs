//! Scrubbing: rereads the live data in the background, so that damage is found while a good copy still exists.
//!
//! A pass verifies the messages, the index pages and the checkpoint. It pins no file, so a record can be consumed or
//! relocated, and its segment reused, while it is read. A failed read therefore counts only if the index still refers
//! to that location afterwards. It must also fail twice, because an I/O error can be transient.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_store::fs::{DataFile, OpenMode};
use corriere_store::{ScrubStatus, StoreError, StoredId};
use parking_lot::{Condvar, Mutex};

use crate::checkpoint::Scratch;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::directory::Directory;
use crate::format::lsn::Lsn;
use crate::format::record::record_at;
use crate::index::reader::{ReadError, decode};
use crate::index::shared::SharedIndex;
use crate::index::{PageKey, Reference};
use crate::options::JournalOptions;
use crate::segments::{Segment, Segments};
use crate::status::Status;

const MAX_BYTES_PER_SECOND: u64 = 8 << 20;
/// The least that one read counts as, which bounds the number of system calls for small messages.
const MIN_READ_BYTES: u64 = 1 << 10;
/// The amount that is read between two pauses.
const BURST_BYTES: u64 = 256 << 10;
/// The pause after a pass, as a multiple of its duration. A large backlog would otherwise be read without a break.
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
    pub(crate) fn new(options: &JournalOptions, segments: Arc<Segments>, index: Arc<SharedIndex>) -> Self {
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
        let mut pass = Pass { scrubber: self, found: ScrubStatus::default(), burst_bytes: 0, open: None };
        pass.verify_resident()?;
        let keys: Vec<_> = self.index.lock_current().index.pages().map(|(key, _)| key).collect();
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
        published.damaged_messages.clone_from(&found.damaged_messages);
    }

    fn pause(&self, duration: Duration) -> Result<(), Interrupted> {
        let mut state = self.state.lock();
        self.wake.wait_while_for(&mut state, |state| !state.is_stopped && !state.is_urgent, duration);
        if state.is_stopped { Err(Interrupted) } else { Ok(()) }
    }
}

struct Pass<'a> {
    scrubber: &'a Scrubber,
    found: ScrubStatus,
    /// The amount that has been read since the last pause.
    burst_bytes: u64,
    /// The segment that was read last. The journal's own handles would hide that a file was deleted or replaced.
    open: Option<(Lsn, Arc<dyn DataFile>)>,
}

impl Pass<'_> {
    fn verify_resident(&mut self) -> Result<(), Interrupted> {
        let shared = &self.scrubber.index;
        // Later messages wait for the next pass, so that this one ends.
        let (mut next, last) = (StoredId(0), shared.lock_current().index.last_id());
        while next <= last {
            let entries = shared.lock_current().index.first_resident(next..=last, ENTRIES_PER_LOCK);
            let Some((stored, _)) = entries.last() else { break };
            next = stored.nth(1);
            self.verify_messages(&entries)?;
        }
        Ok(())
    }

    fn verify_page(&mut self, key: PageKey) -> Result<(), Interrupted> {
        let Scrubber { index: shared, segments, .. } = self.scrubber;
        let Some(page) = shared.lock_current().index.page(key) else { return Ok(()) };
        self.pace(page.length.into())?;
        let mut read = page.read_uncached(key, segments);
        if read.is_err() {
            self.prepare_retry()?;
            read = page.read_uncached(key, segments);
        }
        match read {
            Ok(entries) => self.verify_messages(&entries),
            Err(error) => {
                let current = shared.lock_current().index.page(key);
                match current {
                    Some(current) if current.lsn == page.lsn => self.report(&error, key.0, current.count()),
                    _ => Ok(()),
                }
            }
        }
    }

    fn verify_messages(&mut self, entries: &[(StoredId, Reference)]) -> Result<(), Interrupted> {
        // The recipients of one record have consecutive ids.
        for recipients in entries.chunk_by(|(_, left), (_, right)| left.lsn == right.lsn) {
            let (first, reference) = &recipients[0];
            self.pace(reference.large.map_or(reference.length.into(), |_| reference.size))?;
            if self.read_message(*first, reference).is_ok()
                || !recipients.iter().any(|(stored, reference)| self.is_current(*stored, reference))
            {
                continue;
            }
            self.prepare_retry()?;
            let Err(error) = self.read_message(*first, reference) else { continue };
            for (stored, reference) in recipients {
                if self.is_current(*stored, reference) {
                    self.report(&error, reference.queue, 1)?;
                }
            }
        }
        Ok(())
    }

    fn is_current(&self, stored: StoredId, reference: &Reference) -> bool {
        let current = self.scrubber.index.lock_current().index.locate(stored);
        matches!(current, Ok(Some(current)) if current.lsn == reference.lsn)
    }

    /// Closes the segment, and lets a transient error pass. A pass that has found damage does not wait again.
    fn prepare_retry(&mut self) -> Result<(), Interrupted> {
        self.open = None;
        if self.found.damage.is_none() {
            self.scrubber.pause(RETRY_PAUSE)?;
        }
        Ok(())
    }

    fn read_message(&mut self, stored: StoredId, reference: &Reference) -> Result<(), StoreError> {
        let segments = &self.scrubber.segments;
        let located = segments.locate(reference.lsn);
        let segment = located.map_err(|path| ReadError::from("file is missing").at(&path, 0))?;
        let read = self.read_record(&segment, reference);
        read.map_err(|error| error.at(&segment.path, reference.lsn.0 - segment.base.0))?;
        if reference.large.is_some() {
            decode(segments, stored, reference)?;
        }
        Ok(())
    }

    fn read_record(&mut self, segment: &Segment, reference: &Reference) -> Result<(), ReadError> {
        let file = match self.open.take() {
            Some((base, file)) if base == segment.base => file,
            _ => self.scrubber.segments.file_system().open(&segment.path, OpenMode::ReadOnly)?,
        };
        let mut bytes = vec![0; reference.length as usize];
        file.read_exact_at(&mut bytes, reference.lsn.0 - segment.base.0)?;
        self.open = Some((segment.base, file));
        record_at(&bytes, reference.lsn)?;
        Ok(())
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
            (checkpointer.checkpoint.contents(), checkpointer.position)
        };
        let bytes = contents.as_ref().map_or(0, Vec::len);
        let reason = match contents.map_err(Into::into).and_then(Scratch::verify) {
            Ok(position) if position == expected => return self.pace(bytes as u64).map(|()| None),
            // redb falls back to the previous transaction if the last one is corrupt.
            Ok(_) => "the last checkpoint is unreadable".to_owned(),
            Err(error) => error.to_string(),
        };
        Ok(Some(reason))
    }

    /// Records that `count` messages of the queue or subscription with the number `owner` cannot be read.
    fn report(&mut self, error: &StoreError, owner: u32, count: u64) -> Result<(), Interrupted> {
        if matches!(error, StoreError::Full { .. }) {
            tracing::warn!(%error, "cannot scrub the store; retrying later");
            return Err(Interrupted);
        }
        let destination = self.scrubber.index.lock_current().index.destination_of(owner);
        let Some(destination) = destination else { return Ok(()) };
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
        // An open handle would keep the space of a deleted segment.
        self.open = None;
        let bytes = std::mem::take(&mut self.burst_bytes);
        self.scrubber.pause(Duration::from_secs_f64(bytes as f64 / MAX_BYTES_PER_SECOND as f64))
    }
}
