//! Manages the journal's segment files and the separate files that hold large message bodies.

mod archive;
mod large;
mod limit;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use corriere_broker_store::StoredId;
use corriere_broker_store::fs::{
    DataFile, FileSystem, OpenMode, fill_with_zeros, is_out_of_handles,
};
use parking_lot::Mutex;

use super::dir_lock::DirLock;
use super::format::batch::{MIN_SEGMENT_BYTES, SECTOR_BYTES, segment_bytes};
use super::format::lsn::Lsn;

/// The number of bytes of a new spare segment that are written between fsyncs. One fsync of the
/// whole segment would occupy the disk long enough to delay concurrent commits.
const SPARE_SYNC_BYTES: u64 = 1 << 20;

/// The journal's segments, spares (preallocated segments) and large message files.
///
/// The internal lock is never held during a write or fsync.
#[derive(Debug)]
pub(crate) struct Segments {
    files: Arc<dyn FileSystem>,
    directory: PathBuf,
    max_file_length: u64,
    /// The mode for opening existing files.
    mode: OpenMode,
    limit: Option<limit::Limit>,
    /// Used to verify that this process still owns the directory.
    dir_lock: OnceLock<Arc<DirLock>>,
    state: Mutex<State>,
}

/// A journal file that contains batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    /// LSN of the first byte.
    pub(crate) base: Lsn,
    /// File length in bytes.
    pub(crate) length: u64,
    pub(crate) path: PathBuf,
}

/// A preallocated segment that the journal writer is about to use. Its file is opened before the
/// write starts, so that the write cannot fail partway for lack of file descriptors.
#[derive(Debug)]
pub(super) struct Spare {
    path: PathBuf,
    file: Arc<dyn DataFile>,
}

impl Segment {
    pub(crate) fn end(&self) -> Lsn {
        Lsn(self.base.0 + self.length)
    }

    /// Returns an error message if the segment file has an invalid length. An invalid length
    /// indicates corruption rather than a power failure, because a segment is fsynced at full size
    /// before it is used.
    pub(crate) fn length_error(&self) -> Option<String> {
        let is_invalid =
            self.length < MIN_SEGMENT_BYTES || !self.length.is_multiple_of(SECTOR_BYTES);
        is_invalid.then(|| {
            format!(
                "invalid segment length of {} bytes: expected a multiple of {SECTOR_BYTES}, at least \
                 {MIN_SEGMENT_BYTES}",
                self.length
            )
        })
    }

    pub(crate) fn contains(&self, lsn: Lsn) -> bool {
        self.base <= lsn && lsn < self.end()
    }
}

#[derive(Debug, Default)]
struct State {
    /// The length in bytes of each segment in use, keyed by base LSN.
    live: BTreeMap<u64, u64>,
    spares: Vec<PathBuf>,
    next_spare: u64,
    /// Length of the checkpoint file in bytes. Tracked here because the store limit includes the
    /// checkpoint.
    checkpoint_bytes: u64,
    large: BTreeMap<StoredId, u64>,
    /// The size of the last write rejected by the store limit: (number of new segments, bytes of
    /// large message files).
    last_rejected: Option<(usize, u64)>,
    /// Cache of open segment files, most recently used last.
    open: Vec<(u64, Arc<dyn DataFile>)>,
}

impl Segments {
    /// The number of spare segments that sends may not use. This reserve leaves room to write
    /// acknowledgements, so that consumers can drain a full store.
    pub(crate) const RESERVED_SPARES: usize = 2;

    /// Maximum number of spare segments. Once this many spares exist, obsolete segments are deleted
    /// instead of being kept for reuse.
    const MAX_SPARES: usize = 8;

    const MAX_OPEN_FILES: usize = 32;

    /// Exclusive upper bound on a segment's base LSN, so that LSN arithmetic cannot overflow.
    const BASE_LIMIT: u64 = 1 << 62;

    /// Opens the journal directory, creating it if necessary. Removes incomplete spare segments.
    pub(crate) fn open(
        files: Arc<dyn FileSystem>,
        directory: &Path,
        max_file_length: u64,
    ) -> io::Result<Self> {
        files.create_directory(directory)?;
        let read_only = Self::open_read_only(files, directory, max_file_length)?;
        let segments = Self {
            mode: OpenMode::Existing,
            ..read_only
        };
        for entry in segments.files.list(directory)? {
            if entry.name.ends_with(".new") {
                segments.files.remove(&directory.join(entry.name))?;
            }
        }

        let mut state = segments.state.lock();
        let spares = std::mem::take(&mut state.spares);
        for spare in spares {
            let length = segments.files.open(&spare, OpenMode::Existing)?.len()?;
            if length == segments.max_file_length {
                state.spares.push(spare);
            } else {
                segments.files.remove(&spare)?;
            }
        }
        drop(state);
        Ok(segments)
    }

    /// Opens the journal directory without modifying it.
    pub(crate) fn open_read_only(
        files: Arc<dyn FileSystem>,
        directory: &Path,
        max_file_length: u64,
    ) -> io::Result<Self> {
        let mut state = State::default();
        for entry in files.list(directory)? {
            let Some((name, kind)) = entry.name.rsplit_once('.') else {
                continue;
            };
            let number = || {
                u64::from_str_radix(name, 16)
                    .ok()
                    .filter(|_| name.len() == 16)
            };
            match kind {
                "journal" => {
                    if let Some(spare) = name
                        .strip_prefix("spare-")
                        .and_then(|number| number.parse::<u64>().ok())
                    {
                        state.next_spare = state.next_spare.max(spare + 1);
                        state.spares.push(directory.join(&entry.name));
                    } else if let Some(base) = number().filter(|base| *base < Self::BASE_LIMIT) {
                        state.live.insert(base, entry.length);
                    }
                }
                "large" => {
                    if let Some(stored) = number() {
                        state.large.insert(StoredId(stored), entry.length);
                    }
                }
                _ => {}
            }
        }

        Ok(Self {
            dir_lock: OnceLock::new(),
            files,
            directory: directory.to_owned(),
            mode: OpenMode::ReadOnly,
            max_file_length: segment_bytes(max_file_length),
            limit: None,
            state: Mutex::new(state),
        })
    }

    /// Returns the size of new segments, in bytes.
    pub(crate) fn max_file_length(&self) -> u64 {
        self.max_file_length
    }

    /// Returns the large message threshold in bytes. If a record would exceed it, the message
    /// payload is stored in a separate file.
    pub(crate) fn large_threshold(&self) -> u64 {
        self.max_file_length / 4
    }

    pub(crate) fn file_system(&self) -> Arc<dyn FileSystem> {
        Arc::clone(&self.files)
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Creates a spare segment, fills it with zeros and syncs it.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::StorageFull`] if the disk is full. The partial file is removed.
    pub(crate) fn prepare_spare(&self) -> io::Result<()> {
        self.check_dir_lock()?;
        let number = {
            let mut state = self.state.lock();
            state.next_spare += 1;
            state.next_spare
        };
        let temporary = self.directory.join(format!("spare-{number}.new"));
        let spare = self.directory.join(format!("spare-{number}.journal"));
        let file = self.open_file(&temporary, OpenMode::CreateNew)?;
        let created = (0..self.max_file_length)
            .step_by(SPARE_SYNC_BYTES as usize)
            .try_for_each(|start| {
                fill_with_zeros(
                    &*file,
                    start,
                    self.max_file_length.min(start + SPARE_SYNC_BYTES),
                )?;
                file.sync_data()
            })
            .and_then(|()| self.files.rename(&temporary, &spare));
        if let Err(error) = created {
            // Best effort: the next startup also removes incomplete spares.
            let _ = self.files.remove(&temporary);
            return Err(error);
        }
        self.state.lock().spares.push(spare);
        Ok(())
    }

    /// Registers the data directory lock. Before it creates, renames or deletes a file, `Segments`
    /// checks that the path does not lead to another broker's directory by now.
    pub(crate) fn set_dir_lock(&self, dir_lock: &Arc<DirLock>) {
        let _ = self.dir_lock.set(Arc::clone(dir_lock));
    }

    fn check_dir_lock(&self) -> io::Result<()> {
        self.dir_lock
            .get()
            .map_or(Ok(()), |dir_lock| dir_lock.check())
    }

    /// Returns the number of preallocated spare segments.
    pub(crate) fn spares(&self) -> usize {
        self.state.lock().spares.len()
    }

    /// Returns the segments in LSN order. The last one is the active segment.
    pub(crate) fn live(&self) -> Vec<Segment> {
        self.state
            .lock()
            .live
            .iter()
            .map(|(base, length)| self.segment(*base, *length))
            .collect()
    }

    /// Returns the last segment that starts at or before `lsn`.
    pub(crate) fn containing(&self, lsn: Lsn) -> Option<Segment> {
        self.state
            .lock()
            .live
            .range(..=lsn.0)
            .next_back()
            .map(|(base, length)| self.segment(*base, *length))
    }

    /// Returns the first segment that starts at or after `lsn`.
    pub(crate) fn first_from(&self, lsn: Lsn) -> Option<Segment> {
        self.state
            .lock()
            .live
            .range(lsn.0..)
            .next()
            .map(|(base, length)| self.segment(*base, *length))
    }

    /// Reclaims the obsolete segment that starts at `base`. If `archive` is set, the file is moved
    /// to that directory. Otherwise the file is kept as a spare segment or deleted.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::InvalidInput`] if the segment is still being written to, or the
    /// underlying I/O error.
    pub(crate) fn recycle(&self, base: Lsn, archive: Option<&Path>) -> io::Result<()> {
        if self.state.lock().live.keys().next_back() == Some(&base.0) {
            let message = format!("cannot recycle active segment {base}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        self.check_dir_lock()?;
        let Some(archive) = archive else {
            return self.retire(base);
        };
        let Some(length) = self.forget(base) else {
            return Ok(());
        };

        let archived = archive::archive(
            &*self.files,
            &self.path(base.0),
            archive,
            &segment_name(base.0),
        );
        if archived.is_err() {
            self.state.lock().live.insert(base.0, length);
        }
        archived
    }

    /// Removes a segment from the journal, and either keeps its file as a spare or deletes the
    /// file. Unlike `recycle`, this method also accepts the active segment.
    pub(super) fn retire(&self, base: Lsn) -> io::Result<()> {
        let Some(length) = self.forget(base) else {
            return Ok(());
        };
        let spare = {
            let mut state = self.state.lock();
            state.next_spare += 1;
            let reuse = length == self.max_file_length && state.spares.len() < Self::MAX_SPARES;
            reuse.then(|| {
                self.directory
                    .join(format!("spare-{}.journal", state.next_spare))
            })
        };
        let path = self.path(base.0);
        let retired = match &spare {
            Some(spare) => self.files.rename(&path, spare),
            None => self.files.remove(&path),
        };
        let mut state = self.state.lock();
        match retired {
            Ok(()) => state.spares.extend(spare),
            Err(_) => drop(state.live.insert(base.0, length)),
        }
        retired
    }

    /// Takes `count` spare segments from the pool. Allocates new spares if fewer than `reserved`
    /// spares would otherwise remain in the pool.
    pub(super) fn take_spares(&self, count: usize, reserved: usize) -> io::Result<Vec<Spare>> {
        let taken = loop {
            {
                let mut state = self.state.lock();
                if state.spares.len() >= count + reserved {
                    let remaining = state.spares.len() - count;
                    break state.spares.split_off(remaining);
                }
            }
            self.prepare_spare()?;
        };
        let opened = taken.iter().map(|path| {
            let file = self.open_file(path, OpenMode::Existing)?;
            Ok(Spare {
                path: path.clone(),
                file,
            })
        });
        let opened: io::Result<Vec<_>> = opened.collect();
        if opened.is_err() {
            self.state.lock().spares.extend(taken);
        }
        opened
    }

    /// Returns unused preallocated segments to the pool of spares.
    pub(super) fn return_spares(&self, spares: Vec<Spare>) {
        self.state
            .lock()
            .spares
            .extend(spares.into_iter().map(|spare| spare.path));
    }

    /// Turns `spare` into the journal segment that starts at `base` by renaming its file and
    /// fsyncing the directory. If the process runs out of file descriptors, the rename is undone
    /// and the spare is put back in the pool.
    pub(super) fn activate(
        &self,
        spare: Spare,
        base: Lsn,
    ) -> io::Result<(Segment, Arc<dyn DataFile>)> {
        self.check_dir_lock()?;
        let path = self.path(base.0);
        self.files.rename(&spare.path, &path)?;
        if let Err(error) =
            self.retry_on_fd_exhaustion(|| self.files.sync_directory(&self.directory))
        {
            if is_out_of_handles(&error) {
                self.files.rename(&path, &spare.path)?;
                self.return_spares(vec![spare]);
            }
            return Err(error);
        }
        self.state.lock().live.insert(base.0, self.max_file_length);
        self.cache_file(base, &spare.file);
        Ok((self.segment(base.0, self.max_file_length), spare.file))
    }

    /// Pads a segment file with zeros if the file is shorter than the configured segment size.
    pub(super) fn restore_length(&self, segment: Segment) -> io::Result<Segment> {
        if segment.length >= self.max_file_length {
            return Ok(segment);
        }
        let file = self.file(segment.base)?;
        fill_with_zeros(&*file, segment.length, self.max_file_length)?;
        file.sync_data()?;
        self.state
            .lock()
            .live
            .insert(segment.base.0, self.max_file_length);
        Ok(Segment {
            length: self.max_file_length,
            ..segment
        })
    }

    /// Opens a segment's file, using the cache if possible.
    pub(crate) fn file(&self, base: Lsn) -> io::Result<Arc<dyn DataFile>> {
        let open = {
            let mut state = self.state.lock();
            let index = state
                .open
                .iter()
                .position(|(cached_base, _)| *cached_base == base.0);
            index.map(|index| state.open.remove(index).1)
        };
        let file = match open {
            Some(file) => file,
            None => self.open_file(&self.path(base.0), self.mode)?,
        };
        self.cache_file(base, &file);
        Ok(file)
    }

    /// Returns the number of cached open files.
    #[cfg(test)]
    pub(crate) fn open_files(&self) -> usize {
        self.state.lock().open.len()
    }

    fn cache_file(&self, base: Lsn, file: &Arc<dyn DataFile>) {
        let mut state = self.state.lock();
        state.open.retain(|(cached_base, _)| *cached_base != base.0);
        if state.open.len() >= Self::MAX_OPEN_FILES {
            state.open.remove(0);
        }
        state.open.push((base.0, Arc::clone(file)));
    }

    fn open_file(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DataFile>> {
        self.retry_on_fd_exhaustion(|| self.files.open(path, mode))
    }

    /// Runs `operation`. If too many files are open, closes the cached files and retries once.
    fn retry_on_fd_exhaustion<T>(&self, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match operation() {
            Err(error) if is_out_of_handles(&error) => {
                let open = std::mem::take(&mut self.state.lock().open);
                drop(open);
                operation()
            }
            other => other,
        }
    }

    /// Deletes one spare segment to free disk space, provided that more than `min_spares` spares
    /// exist. Returns `true` if a spare was deleted.
    pub(crate) fn delete_spare(&self, min_spares: usize) -> io::Result<bool> {
        let spare = {
            let mut state = self.state.lock();
            if state.spares.len() <= min_spares {
                return Ok(false);
            }
            state.spares.pop()
        };
        self.check_dir_lock()?;
        spare.map_or(Ok(false), |spare| self.files.remove(&spare).map(|()| true))
    }

    /// Returns the LSN at which `segment` should end. If the file was truncated, the result is
    /// based on the configured segment size.
    pub(crate) fn nominal_end(&self, segment: &Segment) -> Lsn {
        Lsn(segment.base.0 + segment.length.max(self.max_file_length))
    }

    /// Returns the segment whose LSN range includes `lsn`, even if the segment file was truncated
    /// before that position. If the file is missing, returns `Err` with the file's expected path.
    pub(crate) fn locate(&self, lsn: Lsn) -> Result<Segment, PathBuf> {
        self.containing(lsn)
            .filter(|segment| lsn < self.nominal_end(segment))
            .ok_or_else(|| self.expected_path(lsn))
    }

    /// Returns the likely path of a missing segment, assuming that the segment size has never
    /// changed.
    pub(crate) fn expected_path(&self, lsn: Lsn) -> PathBuf {
        self.path(lsn.0 - lsn.0 % self.max_file_length)
    }

    pub(super) fn path(&self, base: u64) -> PathBuf {
        self.directory.join(segment_name(base))
    }

    fn segment(&self, base: u64, length: u64) -> Segment {
        Segment {
            base: Lsn(base),
            length,
            path: self.path(base),
        }
    }

    fn forget(&self, base: Lsn) -> Option<u64> {
        let mut state = self.state.lock();
        state.open.retain(|(cached_base, _)| *cached_base != base.0);
        state.live.remove(&base.0)
    }
}

fn segment_name(base: u64) -> String {
    format!("{base:016x}.journal")
}
