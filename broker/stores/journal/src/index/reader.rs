//! Reads individual messages from the journal.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_store::codec::fields::DecodeError;
use corriere_broker_store::fs::is_out_of_handles;
use corriere_broker_store::{StoreError, StoredId};
use corriere_core::Message;
use corriere_core::message::Headers;

use super::Reference;
use crate::error::io_hint;
use crate::format::change::Change;
use crate::format::lsn::Lsn;
use crate::format::page::IndexPage;
use crate::format::recipients::WRONG_MESSAGE;
use crate::format::record::{StoredMessage, read_change, record_at};
use crate::segments::Segments;

/// Maximum size of a coalesced read, which fetches several journal records with one system call.
const MAX_SPAN_BYTES: u64 = 256 << 10;
/// Maximum gap between two records that are fetched in one coalesced read. For a larger gap, a
/// second system call is cheaper than reading the unneeded bytes.
const MAX_GAP_BYTES: u64 = 4 << 10;

/// A message record that was read for one of its recipients.
#[derive(Debug)]
pub(crate) struct Decoded {
    pub(crate) record: StoredMessage,
    /// The message as it was appended.
    pub(crate) original: Arc<Message>,
    /// The message as the recipient sees it.
    pub(crate) copy: Arc<Message>,
}

impl Decoded {
    fn new(record: StoredMessage, message: Message, stored: StoredId) -> Result<Self, DecodeError> {
        let original = Arc::new(message);
        Ok(Self {
            copy: record.copy(&original, stored)?,
            record,
            original,
        })
    }
}

/// A read-ahead buffer that holds a contiguous range of the journal, so that several messages can
/// be loaded with one system call.
#[derive(Debug, Default)]
pub(super) struct Span {
    start: u64,
    bytes: Vec<u8>,
    previous: Option<Arc<Message>>,
}

impl Span {
    /// Decodes a message from this read-ahead buffer. If the message's record is not buffered,
    /// refills the buffer with that record and any nearby records from `following`.
    ///
    /// Returns `None` if a refill finds no nearby record, if the payload is in a separate file, or
    /// if an error occurs. The caller must then fall back to [`decode`].
    pub(super) fn message<'a>(
        &mut self,
        segments: &Segments,
        stored: StoredId,
        reference: &Reference,
        following: impl Iterator<Item = &'a Reference>,
    ) -> Option<Decoded> {
        if self.record(reference).is_none() {
            *self = Self::read(segments, reference, following)?;
        }
        // Copy the record, so that one message does not keep the whole span in memory.
        let record =
            Bytes::copy_from_slice(record_at(self.record(reference)?, reference.lsn).ok()?);
        let record = StoredMessage::read(&record).ok()?;
        let mut message = record
            .message(|_, _| Err("the payload is in a separate file"))
            .ok()?;
        if let Some(previous) = &self.previous {
            share_names(message.headers_mut(), previous.headers());
        }
        let decoded = Decoded::new(record, message, stored).ok()?;
        self.previous = Some(Arc::clone(&decoded.original));
        Some(decoded)
    }

    fn record(&self, reference: &Reference) -> Option<&[u8]> {
        let offset = usize::try_from(reference.lsn.0.checked_sub(self.start)?).ok()?;
        self.bytes.get(offset..)?.get(..reference.length as usize)
    }

    fn read<'a>(
        segments: &Segments,
        first: &Reference,
        following: impl Iterator<Item = &'a Reference>,
    ) -> Option<Self> {
        let (segment, start) = (segments.locate(first.lsn).ok()?, first.lsn.0);
        let limit = segment.end().0.min(start + MAX_SPAN_BYTES);
        let ends = following.scan(start + u64::from(first.length), |end, next| {
            let gap = next.lsn.0.checked_sub(*end)?;
            *end = next.lsn.0.saturating_add(next.length.into());
            (gap <= MAX_GAP_BYTES && *end <= limit).then_some(*end)
        });
        let mut bytes = vec![0; usize::try_from(ends.last()? - start).ok()?];
        segments
            .file(segment.base)
            .ok()?
            .read_exact_at(&mut bytes, start - segment.base.0)
            .ok()?;
        Some(Self {
            start,
            bytes,
            previous: None,
        })
    }
}

/// Makes `headers` share its destination and producer id with `previous`, if the values are equal.
/// Sharing saves two deallocations on the thread that later drops the message.
fn share_names(headers: &mut Headers, previous: &Headers) {
    if headers.destination == previous.destination {
        headers.destination.clone_from(&previous.destination);
    }
    if let (Some(id), Some(previous)) = (&mut headers.message_id, &previous.message_id)
        && id.producer == previous.producer
    {
        id.producer = Arc::clone(&previous.producer);
    }
}

/// Reads the message with the id `stored` from the journal location given by `reference`.
///
/// # Errors
/// - [`StoreError::Corrupt`] if the record is invalid.
/// - [`StoreError::Full`] if too many files are open.
/// - [`StoreError::Io`] for other I/O errors.
pub(crate) fn read_message(
    segments: &Segments,
    stored: StoredId,
    reference: &Reference,
) -> Result<Arc<Message>, StoreError> {
    decode(segments, stored, reference).map(|decoded| decoded.copy)
}

/// Like [`read_message`], but also returns the record.
pub(crate) fn decode(
    segments: &Segments,
    stored: StoredId,
    &Reference {
        lsn, length, large, ..
    }: &Reference,
) -> Result<Decoded, StoreError> {
    let (bytes, path, offset) =
        read_record(segments, lsn, length, format_args!("message {}", stored.0))?;
    let read_error = |error: ReadError| error.at(&path, offset);
    let record = StoredMessage::read(&bytes).map_err(|error| read_error(error.into()))?;
    if record.large() != large {
        return Err(read_error(WRONG_MESSAGE.into()));
    }
    let message = record.message(|file, length| read_large(segments, file, length));
    let message = message.map_err(|error| match large {
        Some(large) => error.at(&segments.large_path(large.id), 0),
        None => read_error(error),
    })?;
    Decoded::new(record, message, stored).map_err(|error| read_error(error.into()))
}

/// Reads and validates the journal record at `lsn`. Returns the record's bytes, the path of its
/// segment file and its offset in that file. `contents` is a description of the record for error
/// messages.
pub(crate) fn read_record(
    segments: &Segments,
    lsn: Lsn,
    length: u32,
    contents: impl Display,
) -> Result<(Bytes, PathBuf, u64), StoreError> {
    let segment = segments
        .locate(lsn)
        .map_err(|missing| StoreError::Corrupt {
            location: missing.display().to_string(),
            reason: format!("file is missing: it holds {contents} at {lsn}"),
        })?;
    let offset = lsn.0 - segment.base.0;
    let read_error = |error: ReadError| error.at(&segment.path, offset);
    if segment.length < offset.saturating_add(length.into()) {
        return Err(read_error("record extends past the end of the file".into()));
    }

    let file = segments
        .file(segment.base)
        .map_err(|error| read_error(error.into()))?;
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)
        .map_err(|error| read_error(error.into()))?;
    let record = record_at(&bytes, lsn)
        .map_err(|error| read_error(error.into()))?
        .len();
    let mut bytes = Bytes::from(bytes);
    bytes.truncate(record);
    Ok((bytes, segment.path, offset))
}

/// Reads an index page from the journal record of `length` bytes at `lsn`.
pub(super) fn read_page(
    segments: &Segments,
    lsn: Lsn,
    length: u32,
) -> Result<IndexPage, StoreError> {
    let (record, path, offset) = read_record(segments, lsn, length, "an index page")?;
    match read_change(&record) {
        Ok(Change::Page(page)) => Ok(page),
        _ => Err(ReadError::from("record is not a valid index page").at(&path, offset)),
    }
}

/// Reads the payload file of a large message. Fails if the file is not `length` bytes long.
pub(crate) fn read_large(
    segments: &Segments,
    stored: StoredId,
    length: u64,
) -> Result<Vec<u8>, ReadError> {
    let file = segments.large_file(stored)?;
    if file.len()? != length {
        return Err("large message file has the wrong length".into());
    }
    let mut bytes =
        vec![0; usize::try_from(length).map_err(|_| "message is too large for this platform")?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

#[derive(Debug)]
pub(crate) enum ReadError {
    Decode(DecodeError),
    Io(io::Error),
}

impl ReadError {
    pub(crate) fn at(self, path: &Path, offset: u64) -> StoreError {
        let location = format!("{}, offset {offset}", path.display());
        match self {
            Self::Decode(error) => StoreError::Corrupt {
                location,
                reason: error.to_owned(),
            },
            Self::Io(error) if error.kind() == io::ErrorKind::NotFound => StoreError::Corrupt {
                location,
                reason: "file is missing".to_owned(),
            },
            // Running out of file descriptors is retryable.
            Self::Io(error) if is_out_of_handles(&error) => StoreError::Full {
                reason: format!("{location}: {error}{}", io_hint(&error)).into(),
            },
            Self::Io(error) => StoreError::Io(format!("{location}: {error}")),
        }
    }
}

impl From<DecodeError> for ReadError {
    fn from(error: DecodeError) -> Self {
        Self::Decode(error)
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}
