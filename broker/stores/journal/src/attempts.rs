//! The attempts file, which records the messages that have been dispatched to consumers. After a
//! crash, recovery flags these messages as redelivered. Recovery also treats each recorded delivery
//! attempt as failed.
//!
//! The file is an array of 32-byte slots. Even-numbered slots hold an [`Attempt`], and odd-numbered
//! slots hold a [`DispatchMark`]. Empty, torn and corrupt slots are ignored. See
//! `docs/journal-format.md` for the layout of a slot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere_broker_store::fs::{DataFile, FileSystem, OpenMode, is_full};
use corriere_broker_store::{Attempt, AttemptSlot, DispatchMark, StoredId};

const SLOT_BYTES: usize = 32;

const MIN_FILE_BYTES: usize = 128 * SLOT_BYTES;

/// An open attempts file. The journaled SQL store also uses this type.
#[derive(Debug)]
pub struct AttemptsFile {
    file: Arc<dyn DataFile>,
    path: PathBuf,
    warned: AtomicBool,
}

/// The delivery attempts and the ids of dispatched messages, as read from the attempts file.
#[derive(Debug, Default)]
pub struct InFlight {
    /// The recorded delivery attempts.
    pub attempts: Vec<Attempt>,
    /// The messages that were dispatched.
    pub dispatched: BTreeSet<StoredId>,
}

impl InFlight {
    /// Returns the contents of an attempts file with these records.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut marks = BTreeMap::<u64, u128>::new();
        for StoredId(id) in &self.dispatched {
            *marks.entry(id / 128 * 128).or_default() |= 1_u128 << (id % 128);
        }
        let mut slots = vec![[0; SLOT_BYTES]; 2 * self.attempts.len().max(marks.len())];
        for (index, attempt) in self.attempts.iter().enumerate() {
            slots[2 * index] = encode(attempt.stored, attempt.delivery, 0);
        }
        for (index, (first, bits)) in marks.into_iter().enumerate() {
            slots[2 * index + 1] = encode(StoredId(first), 0, bits);
        }
        slots.into_flattened()
    }
}

impl AttemptsFile {
    /// Opens or creates the attempts file. Returns the file and the delivery attempts that it
    /// contains.
    pub fn open(files: &dyn FileSystem, path: &Path) -> io::Result<(Self, InFlight)> {
        let file = files.open(path, OpenMode::OpenOrCreate)?;
        let found = read(&*file)?;
        Ok((
            Self {
                file,
                path: path.to_owned(),
                warned: AtomicBool::new(false),
            },
            found,
        ))
    }

    /// Reads the recorded attempts. A missing file is treated as empty.
    pub(crate) fn read(files: &dyn FileSystem, path: &Path) -> io::Result<InFlight> {
        match files.open(path, OpenMode::ReadOnly) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(InFlight::default()),
            opened => read(&*opened?),
        }
    }

    /// Returns the current records.
    pub(super) fn in_flight(&self) -> io::Result<InFlight> {
        read(&*self.file)
    }

    /// Writes a delivery attempt to `slot`, or clears the slot if `attempt` is `None`. Does not
    /// fsync.
    pub fn record(&self, slot: AttemptSlot, attempt: Option<Attempt>) {
        let bytes = attempt.map_or([0; SLOT_BYTES], |it| encode(it.stored, it.delivery, 0));
        self.write(2 * u64::from(slot.0), &bytes);
    }

    /// Writes `mark`, a bitmap of dispatched messages, to the given slot of the file. Does not
    /// fsync.
    pub fn mark(&self, slot: u32, mark: DispatchMark) {
        self.write(2 * u64::from(slot) + 1, &encode(mark.first, 0, mark.bits));
    }

    fn write(&self, index: u64, bytes: &[u8; SLOT_BYTES]) {
        let written = self.file.write_all_at(bytes, index * SLOT_BYTES as u64);
        if let Err(error) = written
            && !self.warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                file = %self.path.display(), %error,
                "cannot record delivery attempt; delivery counts may be too low after a crash"
            );
        }
    }

    /// Erases all recorded delivery attempts. Also preallocates space for 128 records, so that
    /// attempts can be recorded even if the disk fills up later.
    pub fn clear(&self) -> io::Result<()> {
        let length = self.file.len()?;
        if length > MIN_FILE_BYTES as u64 {
            self.file.set_len(MIN_FILE_BYTES as u64)?;
        }
        match self.file.write_all_at(&[0; MIN_FILE_BYTES], 0) {
            Err(error) if is_full(&error) && length > 0 => self.file.set_len(0)?,
            Err(error) if is_full(&error) => return Ok(()),
            written => written?,
        }
        self.sync()
    }

    /// Syncs the file, so that a later power cut cannot bring back an attempt that the previous run
    /// had withdrawn.
    pub(super) fn sync(&self) -> io::Result<()> {
        match self.file.sync_data() {
            Err(error) if is_full(&error) => Ok(()),
            synced => synced,
        }
    }
}

fn read(file: &dyn DataFile) -> io::Result<InFlight> {
    let mut found = InFlight::default();
    let mut chunk = vec![0; 1_024 * SLOT_BYTES];
    let length = file.len()?;
    let mut offset = 0;
    while offset + SLOT_BYTES as u64 <= length {
        let remaining = usize::try_from(length - offset).unwrap_or(usize::MAX);
        let bytes = &mut chunk[..remaining.min(1_024 * SLOT_BYTES) / SLOT_BYTES * SLOT_BYTES];
        file.read_exact_at(bytes, offset)?;
        for (stored, delivery, bits) in bytes.as_chunks::<SLOT_BYTES>().0.iter().filter_map(decode)
        {
            match delivery {
                0 => found.dispatched.extend(
                    DispatchMark {
                        first: stored,
                        bits,
                    }
                    .ids(),
                ),
                _ => found.attempts.push(Attempt { stored, delivery }),
            }
        }
        offset += bytes.len() as u64;
    }
    Ok(found)
}

fn encode(stored: StoredId, delivery: u32, bits: u128) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    slot[..8].copy_from_slice(&stored.0.to_le_bytes());
    slot[8..12].copy_from_slice(&delivery.to_le_bytes());
    slot[16..].copy_from_slice(&bits.to_le_bytes());
    let crc = checksum(&slot, delivery);
    slot[12..16].copy_from_slice(&crc.to_le_bytes());
    slot
}

/// Computes the CRC32C of one slot of the attempts file. A delivery count (`delivery`) of 0 means
/// that the slot holds a `DispatchMark`. Only then does the checksum cover the last 16 bytes, which
/// hold the mark's bitmap.
fn checksum(slot: &[u8], delivery: u32) -> u32 {
    let crc = crc32c::crc32c(&slot[..12]);
    if delivery == 0 {
        crc32c::crc32c_append(crc, &slot[16..])
    } else {
        crc
    }
}

fn decode(slot: &[u8; SLOT_BYTES]) -> Option<(StoredId, u32, u128)> {
    let (stored, remaining) = slot.split_first_chunk()?;
    let (delivery, remaining) = remaining.split_first_chunk()?;
    let (crc, bits) = remaining.split_first_chunk()?;
    let (delivery, bits) = (
        u32::from_le_bytes(*delivery),
        u128::from_le_bytes(*bits.first_chunk()?),
    );
    let is_valid = checksum(slot, delivery) == u32::from_le_bytes(*crc);
    is_valid.then_some((StoredId(u64::from_le_bytes(*stored)), delivery, bits))
}

#[cfg(test)]
mod tests {
    use corriere_broker_simulation::{CrashMode, SimFileSystem};

    use super::*;

    const PATH: &str = "attempts";

    fn attempt(stored: u64, delivery: u32) -> Attempt {
        Attempt {
            stored: StoredId(stored),
            delivery,
        }
    }

    fn read_attempts(files: &SimFileSystem) -> Vec<Attempt> {
        AttemptsFile::open(files, Path::new(PATH))
            .unwrap()
            .1
            .attempts
    }

    #[test]
    fn attempts_file_keeps_the_latest_record_in_each_slot_after_a_process_crash() {
        let files = SimFileSystem::new();
        let (attempts, initial) = AttemptsFile::open(&files, Path::new(PATH)).unwrap();
        assert_eq!(initial.attempts, []);
        for slot in 0..3_000 {
            attempts.record(AttemptSlot(slot), Some(attempt(u64::from(slot) + 7, 1)));
        }
        attempts.record(AttemptSlot(2), Some(attempt(1, 5)));
        attempts.record(AttemptSlot(1), None);
        let found = read_attempts(&files.crash(CrashMode::Process));
        assert_eq!(found.len(), 2_999);
        assert_eq!(found[..3], [attempt(7, 1), attempt(1, 5), attempt(10, 1)]);
    }

    #[test]
    fn torn_or_corrupt_delivery_attempt_record_is_ignored() {
        let files = SimFileSystem::new();
        let (attempts, _) = AttemptsFile::open(&files, Path::new(PATH)).unwrap();
        for slot in 0..3 {
            attempts.record(AttemptSlot(slot), Some(attempt(u64::from(slot), 1)));
        }
        for bit in 0..16 * 8 {
            files.flip(PATH, 64 + bit / 8, (bit % 8) as u8);
            assert_eq!(
                read_attempts(&files),
                [attempt(0, 1), attempt(2, 1)],
                "bit {bit}"
            );
            files.flip(PATH, 64 + bit / 8, (bit % 8) as u8);
        }
        files.truncate(PATH, 159);
        assert_eq!(read_attempts(&files), [attempt(0, 1), attempt(1, 1)]);
    }

    #[test]
    fn clear_removes_all_recorded_delivery_attempts() {
        let files = SimFileSystem::new();
        let (attempts, _) = AttemptsFile::open(&files, Path::new(PATH)).unwrap();
        attempts.record(AttemptSlot(9), Some(attempt(1, 1)));
        attempts.clear().unwrap();
        assert_eq!(read_attempts(&files), []);
        attempts.record(AttemptSlot(0), Some(attempt(2, 3)));
        assert_eq!(read_attempts(&files), [attempt(2, 3)]);
    }

    #[test]
    fn cleared_attempts_do_not_return_after_a_power_cut() {
        let files = SimFileSystem::new();
        let path = Path::new("/attempts");
        let (attempts, _) = AttemptsFile::open(&files, path).unwrap();
        files.sync_directory(Path::new("/")).unwrap();
        attempts.record(AttemptSlot(9), Some(attempt(1, 1)));
        attempts.file.sync_data().unwrap();
        attempts.clear().unwrap();
        let file = files
            .crash(CrashMode::OnlySynced)
            .open(path, OpenMode::ReadOnly)
            .unwrap();
        assert_eq!(read(&*file).unwrap().attempts, []);
    }
}
