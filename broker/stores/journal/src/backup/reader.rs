//! Parses a backup, which may come from an attacker.

use std::io::{self, Read};

use super::{ATTEMPTS_PATH, CHUNK_BYTES, MAGIC, MAX_PADDED_SEGMENTS};
use crate::directory::{CHECKPOINT_PATH, JOURNAL_DIRECTORY};
use crate::format::batch::MAX_SEGMENT_BYTES;
use crate::format::{STORE_VERSION, unsupported};

/// Reads a backup to its end, and checks its structure and its checksum.
///
/// # Errors
/// Fails if `input` cannot be read, or is not a complete backup in this version's format.
pub fn check(input: impl Read) -> io::Result<()> {
    let mut reader = Reader::new(input)?;
    while let Some(entry) = reader.next_entry()? {
        reader.read_contents(&entry, |_, _| Ok(()))?;
    }
    Ok(())
}

/// A file in a backup.
pub(crate) struct Entry {
    /// The path within a store's directory.
    pub(crate) path: String,
    /// The number of bytes in the backup. The rest of the file is zeros.
    pub(crate) stored: u64,
    pub(crate) length: u64,
    pub(crate) is_segment: bool,
}

/// Call [`Reader::read_contents`] after each [`Reader::next_entry`]. Nothing is verified until that
/// returns `None`.
pub(crate) struct Reader<R> {
    input: R,
    checksum: u32,
    padded_segments: usize,
}

impl<R: Read> Reader<R> {
    pub(crate) fn new(input: R) -> io::Result<Self> {
        let mut reader = Self {
            input,
            checksum: 0,
            padded_segments: 0,
        };
        let magic: [u8; 16] = reader.array()?;
        if magic != *MAGIC {
            return Err(invalid(
                "it is not a backup; use `corriere import` for the output of `corriere export`",
            ));
        }

        let version = u32::from_le_bytes(reader.array()?);
        if version != STORE_VERSION {
            return Err(invalid(unsupported(
                "store",
                version.into(),
                STORE_VERSION.into(),
            )));
        }
        Ok(reader)
    }

    pub(crate) fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let [path_bytes] = self.array::<1>()?;
        if path_bytes == 0 {
            return self.read_end().map(|()| None);
        }
        let mut path = vec![0; usize::from(path_bytes)];
        self.fill(&mut path)?;
        let path = String::from_utf8_lossy(&path).into_owned();
        let is_segment = is_journal_file(&path, ".journal");
        if !(is_segment
            || is_journal_file(&path, ".large")
            || path == CHECKPOINT_PATH
            || path == ATTEMPTS_PATH)
        {
            return Err(invalid(format!(
                "the backup contains the unexpected file {path:?}"
            )));
        }

        let (stored, length) = (
            u64::from_le_bytes(self.array()?),
            u64::from_le_bytes(self.array()?),
        );
        self.padded_segments += usize::from(stored < length);
        let is_valid = if is_segment {
            stored <= length
                && length <= MAX_SEGMENT_BYTES
                && self.padded_segments <= MAX_PADDED_SEGMENTS
        } else {
            stored == length
        };
        if !is_valid {
            return Err(invalid(format!(
                "the backup has an invalid length for {path}"
            )));
        }

        Ok(Some(Entry {
            path,
            stored,
            length,
            is_segment,
        }))
    }

    /// Passes each chunk of the file to `write`, with its offset.
    pub(crate) fn read_contents(
        &mut self,
        entry: &Entry,
        mut write: impl FnMut(&[u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut chunk, mut offset) = (Vec::new(), 0);
        while offset < entry.stored {
            chunk.resize((entry.stored - offset).min(CHUNK_BYTES as u64) as usize, 0);
            self.fill(&mut chunk)?;
            write(&chunk, offset)?;
            offset += chunk.len() as u64;
        }
        Ok(())
    }

    fn read_end(&mut self) -> io::Result<()> {
        let expected = self.checksum;
        if u32::from_le_bytes(self.array()?) != expected {
            return Err(invalid("the backup is corrupt: checksum mismatch"));
        }
        match self.input.read_exact(&mut [0]) {
            Ok(()) => Err(invalid("the backup is followed by other data")),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        match self.input.read_exact(buffer) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(invalid("the backup is truncated"));
            }
            read => read?,
        }
        self.checksum = crc32c::crc32c_append(self.checksum, buffer);
        Ok(())
    }
}

/// Returns whether `path` is a file of the journal directory that is named after a 64-bit number.
fn is_journal_file(path: &str, suffix: &str) -> bool {
    let Some((JOURNAL_DIRECTORY, name)) = path.split_once('/') else {
        return false;
    };
    let Some(number) = name.strip_suffix(suffix) else {
        return false;
    };
    number.len() == 16
        && number
            .bytes()
            .all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

fn invalid(reason: impl Into<String>) -> io::Error {
    let reason: String = reason.into();
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
