//! A minimal group-commit journal, used as an upper bound for the broker's throughput.
//!
//! Each sender adds a checksummed record to the pending batch and waits until it is durable. A
//! batch takes one write and one fdatasync, and starts as soon as the previous batch completes.
//!
//! A record is a header (magic, length, sequence number, CRC-32C) and a payload, padded to 8 bytes.
//! Batches are padded to 4 KiB and never span segments. Segments are preallocated and reused in a
//! ring.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Barrier, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use crc32c::{crc32c, crc32c_append};

use super::raw::preallocated;

const MAGIC: [u8; 4] = 0x314A_5247_u32.to_le_bytes();
const HEADER_BYTES: usize = 24;
const ALIGNMENT: usize = 4096;
const SEGMENT_BYTES: usize = 32 << 20;
const SEGMENTS: usize = 4;

/// Selects which thread writes each batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum WriterMode {
    /// A dedicated writer thread.
    Thread,
    /// The first waiting sender becomes the group-commit leader and writes the batch.
    Leader,
}

#[derive(Debug)]
pub(crate) struct AppendStats {
    /// The latency of each append, in nanoseconds.
    pub(crate) latencies: Vec<u64>,
    pub(crate) elapsed: Duration,
    pub(crate) batches: u64,
}

/// Appends 1 KiB records from `senders` threads. Each thread waits for durability before its next
/// append.
pub(crate) fn group_commit(
    directory: &Path,
    senders: usize,
    variant: WriterMode,
    duration: Duration,
) -> io::Result<AppendStats> {
    let segment = |number| {
        preallocated(
            &directory.join(format!("baseline-{number}")),
            SEGMENT_BYTES as u64,
        )
    };
    let files = (0..SEGMENTS).map(segment).collect::<io::Result<Vec<_>>>()?;
    File::open(directory)?.sync_all()?;
    let journal = Arc::new(Journal::new(files));
    let writer = (variant == WriterMode::Thread).then(|| start_writer(&journal));

    let barrier = Arc::new(Barrier::new(senders));
    let start = Instant::now();
    let threads: Vec<_> = (0..senders)
        .map(|number| {
            let (journal, barrier) = (Arc::clone(&journal), Arc::clone(&barrier));
            thread::spawn(move || {
                barrier.wait();
                send(&journal, number, duration)
            })
        })
        .collect();
    let mut latencies = Vec::new();
    for thread in threads {
        latencies.extend(
            thread
                .join()
                .map_err(|_| io::Error::other("baseline sender thread panicked"))?,
        );
    }
    let elapsed = start.elapsed();
    if let Some(writer) = writer {
        journal.stop.store(true, Ordering::Release);
        writer.thread().unpark();
        writer
            .join()
            .map_err(|_| io::Error::other("baseline writer thread panicked"))?;
    }
    let ring = lock(&journal.ring);
    verify(&ring, latencies.len() as u64)?;
    Ok(AppendStats {
        latencies,
        elapsed,
        batches: ring.batches,
    })
}

fn start_writer(journal: &Arc<Journal>) -> thread::JoinHandle<()> {
    let shared = Arc::clone(journal);
    let writer = thread::spawn(move || {
        thread::park();
        shared.run_writer();
    });
    // This cannot fail: the cell is set only here.
    let _ = journal.writer.set(writer.thread().clone());
    writer
}

fn send(journal: &Journal, number: usize, duration: Duration) -> Vec<u64> {
    let slot = Arc::new(Slot {
        state: AtomicU32::new(WAITING),
        thread: thread::current(),
    });
    let payload: Vec<u8> = (0..1024).map(|index| (index * 31 + number) as u8).collect();
    let mut latencies = Vec::with_capacity(1 << 16);
    let start = Instant::now();
    while start.elapsed() < duration {
        let sent = Instant::now();
        journal.append(&slot, &payload);
        latencies.push(sent.elapsed().as_nanos() as u64);
    }
    latencies
}

/// The state used to wake a sender thread that is waiting for a commit.
#[derive(Debug)]
struct Slot {
    state: AtomicU32,
    thread: Thread,
}

const WAITING: u32 = 0;
const DURABLE: u32 = 1;
const LEADER: u32 = 2;

impl Slot {
    fn wait(&self) -> u32 {
        loop {
            let state = self.state.swap(WAITING, Ordering::AcqRel);
            if state != WAITING {
                return state;
            }
            thread::park();
        }
    }

    fn wake(&self, state: u32) {
        self.state.store(state, Ordering::Release);
        self.thread.unpark();
    }
}

#[derive(Debug, Default)]
struct Pending {
    bytes: Vec<u8>,
    waiting: Vec<Arc<Slot>>,
    is_busy: bool,
}

#[derive(Debug)]
struct Ring {
    files: Vec<File>,
    segment: usize,
    position: usize,
    bytes: Vec<u8>,
    sequence: u64,
    batches: u64,
}

#[derive(Debug)]
struct Journal {
    pending: Mutex<Pending>,
    ring: Mutex<Ring>,
    stop: AtomicBool,
    writer: OnceLock<Thread>,
}

impl Journal {
    fn new(files: Vec<File>) -> Self {
        let ring = Ring {
            files,
            segment: 0,
            position: 0,
            bytes: Vec::new(),
            sequence: 0,
            batches: 0,
        };
        Self {
            pending: Mutex::default(),
            ring: Mutex::new(ring),
            stop: AtomicBool::new(false),
            writer: OnceLock::new(),
        }
    }

    /// Appends a record and blocks until it is durable.
    fn append(&self, own_slot: &Arc<Slot>, payload: &[u8]) {
        let checksum = crc32c(payload);
        let is_first = {
            let mut pending = lock(&self.pending);
            let bytes = &mut pending.bytes;
            bytes.extend_from_slice(&MAGIC);
            bytes.extend_from_slice(&(payload.len() as u32).to_le_bytes());
            bytes.extend_from_slice(&[0; 8]); // The writer fills in the sequence number.
            bytes.extend_from_slice(&checksum.to_le_bytes());
            bytes.extend_from_slice(&[0; 4]);
            bytes.extend_from_slice(payload);
            let end = bytes.len().next_multiple_of(8);
            bytes.resize(end, 0);
            pending.waiting.push(Arc::clone(own_slot));
            !std::mem::replace(&mut pending.is_busy, true)
        };
        if let Some(writer) = self.writer.get() {
            if is_first {
                writer.unpark();
            }
            own_slot.wait();
        } else if is_first || own_slot.wait() == LEADER {
            self.flush_as_leader(own_slot);
        }
    }

    fn flush_as_leader(&self, own_slot: &Arc<Slot>) {
        let done = self.commit();
        // Wake the next group-commit leader first, so that its fsync overlaps with waking this
        // batch's senders. This gives smaller batches but higher measured throughput.
        let mut pending = lock(&self.pending);
        let next = pending.waiting.first().cloned();
        pending.is_busy = next.is_some();
        drop(pending);
        if let Some(next) = next {
            next.wake(LEADER);
        }
        for slot in done.iter().filter(|slot| !Arc::ptr_eq(slot, own_slot)) {
            slot.wake(DURABLE);
        }
    }

    /// Runs the dedicated writer thread.
    fn run_writer(&self) {
        loop {
            let mut pending = lock(&self.pending);
            if pending.waiting.is_empty() {
                if self.stop.load(Ordering::Acquire) {
                    return;
                }
                pending.is_busy = false;
                drop(pending);
                thread::park();
                continue;
            }
            drop(pending);
            for slot in self.commit() {
                slot.wake(DURABLE);
            }
        }
    }

    /// Writes and fsyncs the pending batch. Returns the senders whose records were in the batch.
    fn commit(&self) -> Vec<Arc<Slot>> {
        let mut ring = lock(&self.ring);
        ring.bytes.clear();
        let done = {
            let mut pending = lock(&self.pending);
            std::mem::swap(&mut pending.bytes, &mut ring.bytes);
            let capacity = pending.waiting.len();
            std::mem::replace(&mut pending.waiting, Vec::with_capacity(capacity))
        };
        ring.write_and_sync()
            .expect("cannot write the baseline journal");
        done
    }
}

impl Ring {
    fn write_and_sync(&mut self) -> io::Result<()> {
        let mut offset = 0;
        while offset < self.bytes.len() {
            self.sequence += 1;
            let record = &mut self.bytes[offset..];
            record[8..16].copy_from_slice(&self.sequence.to_le_bytes());
            let checksum = crc32c_append(read_u32(record, 16), &record[..16]);
            record[16..20].copy_from_slice(&checksum.to_le_bytes());
            offset += (HEADER_BYTES + read_u32(record, 4) as usize).next_multiple_of(8);
        }
        self.bytes.resize(offset.next_multiple_of(ALIGNMENT), 0);
        if self.position + self.bytes.len() > SEGMENT_BYTES {
            self.segment = (self.segment + 1) % SEGMENTS;
            self.position = 0;
        }
        let file = &self.files[self.segment];
        file.write_all_at(&self.bytes, self.position as u64)?;
        file.sync_data()?;
        self.position += self.bytes.len();
        self.batches += 1;
        Ok(())
    }
}

/// Checks that the records in the current segment are complete, intact and in order.
fn verify(ring: &Ring, written: u64) -> io::Result<()> {
    let corrupt = |description: &str, offset: usize| {
        Err(io::Error::other(format!(
            "corrupt baseline journal: {description} at offset {offset}"
        )))
    };
    let mut bytes = vec![0; ring.position];
    ring.files[ring.segment].read_exact_at(&mut bytes, 0)?;
    let (mut offset, mut last) = (0, 0);
    while offset + HEADER_BYTES <= bytes.len() {
        let record = &bytes[offset..];
        if record[..4] != MAGIC {
            if offset % ALIGNMENT == 0 {
                return corrupt("missing record", offset);
            }
            offset = offset.next_multiple_of(ALIGNMENT);
            continue;
        }
        let length = read_u32(record, 4) as usize;
        let sequence = u64::from(read_u32(record, 8)) | u64::from(read_u32(record, 12)) << 32;
        if read_u32(record, 16)
            != crc32c_append(
                crc32c(&record[HEADER_BYTES..HEADER_BYTES + length]),
                &record[..16],
            )
        {
            return corrupt("checksum mismatch", offset);
        }
        if last != 0 && sequence != last + 1 {
            return corrupt("out-of-order record", offset);
        }
        last = sequence;
        offset += (HEADER_BYTES + length).next_multiple_of(8);
    }

    if last == written {
        Ok(())
    } else {
        corrupt("the last record is missing", offset)
    }
}

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes([
        bytes[offset],
        bytes[offset + 1],
        bytes[offset + 2],
        bytes[offset + 3],
    ])
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
