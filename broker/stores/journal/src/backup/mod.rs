//! Online backups of a journal.
//!
//! A backup is the [`Export`] that a replica's snapshot also consists of, as one stream of bytes.
//! See `docs/journal-format.md` for its layout.

pub(crate) mod reader;
mod verifier;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

pub use self::reader::check;
use corriere_broker_store::fs::{FileSystem, OpenMode};
use corriere_broker_store::{Backup, StoreError};

use self::verifier::Verifier;
use super::attempts::InFlight;
use super::dir_lock::DirLock;
use super::format::STORE_VERSION;
use super::replica::Export;
use crate::directory::{CHECKPOINT_PATH, JOURNAL_DIRECTORY};
use crate::format::lsn::Lsn;
use crate::index::Snapshot;
use crate::segments::Segments;

const MAGIC: &[u8; 16] = b"corriere backup\n";
const ATTEMPTS_PATH: &str = "attempts";
const CHUNK_BYTES: usize = 256 << 10;
/// The number of segments whose end may be left out: the one with the checkpoint's tail, and the
/// next one. The limit keeps a small file from filling a disk with zeros.
const MAX_PADDED_SEGMENTS: usize = 2;

/// A backup that is being read from a running journal. It ends with an error at a damaged live
/// record.
///
/// The journal reclaims no file until this value is dropped.
#[derive(Debug)]
pub(crate) struct JournalBackup {
    files: Arc<dyn FileSystem>,
    dir_lock: Arc<DirLock>,
    parts: VecDeque<Part>,
    verifier: Verifier,
    checksum: u32,
    _pin: Arc<()>,
}

#[derive(Debug)]
enum Part {
    Bytes(Bytes),
    /// A range of a file, and the first LSN of the file if it is a segment.
    File(PathBuf, Range<u64>, Option<Lsn>),
    Checksum,
}

impl JournalBackup {
    pub(super) fn new(
        segments: Arc<Segments>,
        dir_lock: Arc<DirLock>,
        export: Export,
        snapshot: Snapshot,
        in_flight: &InFlight,
    ) -> Self {
        let header = [&MAGIC[..], &STORE_VERSION.to_le_bytes()[..]].concat();
        let mut parts = VecDeque::from([Part::Bytes(header.into())]);
        for (path, contents) in [
            (CHECKPOINT_PATH, export.checkpoint),
            (ATTEMPTS_PATH, in_flight.encode()),
        ] {
            parts.push_back(entry_header(
                path,
                contents.len() as u64,
                contents.len() as u64,
            ));
            parts.push_back(Part::Bytes(contents.into()));
        }

        let bases: HashMap<_, _> = segments
            .live()
            .into_iter()
            .map(|it| (it.path, it.base))
            .collect();
        let mut padded = 0;
        for file in export.files {
            if file.used < file.length {
                padded += 1;
                // Later segments were started after the checkpoint, and contribute nothing.
                if padded > MAX_PADDED_SEGMENTS {
                    continue;
                }
            }
            let name = file.path.file_name().unwrap_or_default().to_string_lossy();
            parts.push_back(entry_header(
                &format!("{JOURNAL_DIRECTORY}/{name}"),
                file.used,
                file.length,
            ));
            let base = bases.get(&file.path).copied();
            parts.push_back(Part::File(file.path, 0..file.used, base));
        }

        parts.extend([Part::Bytes(Bytes::from_static(&[0])), Part::Checksum]);
        parts.retain(|part| part.bytes() > 0);
        let (files, verifier) = (segments.file_system(), Verifier::new(segments, snapshot));
        Self {
            files,
            dir_lock,
            parts,
            verifier,
            checksum: 0,
            _pin: export._pin,
        }
    }

    /// Returns the first chunk of `part`, and puts the rest back.
    fn read(&mut self, part: Part) -> io::Result<Bytes> {
        let (chunk, rest) = match part {
            Part::Bytes(mut bytes) => (
                bytes.split_to(bytes.len().min(CHUNK_BYTES)),
                Part::Bytes(bytes),
            ),
            Part::File(path, range, base) => {
                let mut chunk = vec![0; (range.end - range.start).min(CHUNK_BYTES as u64) as usize];
                let file = self.files.open(&path, OpenMode::ReadOnly);
                file.and_then(|file| file.read_exact_at(&mut chunk, range.start))
                    .map_err(|error| {
                        io::Error::new(error.kind(), format!("{}: {error}", path.display()))
                    })?;
                if let Some(base) = base {
                    self.verifier
                        .verify(Lsn(base.0 + range.start), &chunk)
                        .map_err(io::Error::other)?;
                }
                let rest = range.start + chunk.len() as u64..range.end;
                (Bytes::from(chunk), Part::File(path, rest, base))
            }
            // The next owner of the directory may have replaced or reused the files while they were
            // read.
            Part::Checksum if self.dir_lock.is_released() => {
                return Err(io::Error::other(StoreError::Closed));
            }
            Part::Checksum => {
                self.verifier.finish().map_err(io::Error::other)?;
                return Ok(Bytes::copy_from_slice(&self.checksum.to_le_bytes()));
            }
        };
        if rest.bytes() > 0 {
            self.parts.push_front(rest);
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &chunk);
        Ok(chunk)
    }
}

impl Backup for JournalBackup {
    fn remaining_bytes(&self) -> u64 {
        self.parts.iter().map(Part::bytes).sum()
    }
}

impl Iterator for JournalBackup {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<io::Result<Bytes>> {
        let part = self.parts.pop_front()?;
        let chunk = self.read(part);
        if chunk.is_err() {
            self.parts.clear();
        }
        Some(chunk)
    }
}

impl Part {
    fn bytes(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::File(_, range, _) => range.end - range.start,
            Self::Checksum => 4,
        }
    }
}

fn entry_header(path: &str, stored: u64, length: u64) -> Part {
    let mut header = vec![path.len() as u8];
    header.extend_from_slice(path.as_bytes());
    header.extend(stored.to_le_bytes());
    header.extend(length.to_le_bytes());
    Part::Bytes(header.into())
}
