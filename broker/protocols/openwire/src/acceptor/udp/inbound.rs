//! Orders and joins a client's datagrams.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::datagram::{self, Content, DATAGRAM_BYTES, SHUTDOWN_INFO};

/// The memory that an early datagram takes in addition to its bytes.
const ENTRY_BYTES: usize = 64;

/// The longest range that one replay request names. The Java client keeps fewer datagrams than
/// this.
const MAX_REPLAY_COUNT: u32 = 64;

const MAX_READ_BYTES: usize = 32 * 1024;

/// The client's half of a connection. Fragments are passed on as they arrive, so the acceptor
/// applies its frame size limit and its memory budget as it does on TCP.
#[derive(Debug)]
pub(super) struct Inbound {
    /// The sequence number of the next datagram.
    pub(super) expected: u32,
    /// Whether the client's `ShutdownInfo` is next in order or has been passed on.
    pub(super) has_ended: bool,
    /// The datagrams behind a gap.
    early: BTreeMap<u32, Vec<u8>>,
    early_bytes: usize,
    /// The part of the fragmented frame that has not arrived, or zero between frames.
    missing_bytes: usize,
    /// The commands that other threads of the client sent between the fragments of the current
    /// frame.
    deferred: Vec<u8>,
    ready: VecDeque<u8>,
}

impl Inbound {
    /// Creates a stream that starts with `prefix`.
    pub(super) fn new(prefix: Vec<u8>) -> Self {
        Self {
            expected: 1,
            has_ended: false,
            early: BTreeMap::new(),
            early_bytes: 0,
            missing_bytes: 0,
            deferred: Vec::new(),
            ready: prefix.into(),
        }
    }

    /// Takes the well-formed datagram number `id`. If it opens a gap, appends a replay request to
    /// `transmit`.
    ///
    /// # Errors
    /// Fails if fragments do not form a frame. The end of that frame is never passed on.
    pub(super) fn insert(
        &mut self,
        id: u32,
        bytes: &[u8],
        transmit: &mut Vec<Bytes>,
    ) -> Result<(), String> {
        if id < self.expected || self.early.contains_key(&id) {
            return Ok(());
        }
        let unseen = self
            .early
            .last_key_value()
            .map_or(self.expected, |(last, _)| last + 1);
        request(unseen, id, transmit);
        self.early.insert(id, bytes.to_vec());
        self.early_bytes += bytes.len() + ENTRY_BYTES;
        while let Some(next) = self.early.remove(&self.expected) {
            self.early_bytes -= next.len() + ENTRY_BYTES;
            self.expected += 1;
            match datagram::parse(&next) {
                Some((_, Content::Command(data_type))) => {
                    self.has_ended |= data_type == SHUTDOWN_INFO;
                    if self.missing_bytes == 0 {
                        self.ready.extend(&next);
                    } else {
                        self.deferred.extend(&next);
                    }
                }
                Some((id, Content::Fragment { data, is_last })) => self.join(id, data, is_last)?,
                Some((_, Content::Replay { .. })) | None => {}
            }
        }
        Ok(())
    }

    fn join(&mut self, id: u32, data: &[u8], is_last: bool) -> Result<(), String> {
        if self.missing_bytes == 0 {
            self.missing_bytes = datagram::frame_bytes(data).unwrap_or_default();
        } else if datagram::starts_message(data, id) {
            // The client numbers a command before it takes its write lock, and a fragment does not
            // name its command.
            return Err(format!(
                "UDP datagram {id} starts a message within another: threads that send more than {DATAGRAM_BYTES} bytes \
                 at a time need a connection each"
            ));
        }

        if data.is_empty()
            || data.len() > self.missing_bytes
            || is_last != (data.len() == self.missing_bytes)
        {
            return Err(format!(
                "UDP datagram {id} does not match the size of its fragmented command"
            ));
        }

        self.missing_bytes -= data.len();
        self.ready.extend(data);
        if is_last {
            self.ready.extend(std::mem::take(&mut self.deferred));
        }
        Ok(())
    }

    /// Asks again for the datagrams in the first gaps.
    pub(super) fn request_missing(&self, transmit: &mut Vec<Bytes>) {
        let mut next = self.expected;
        for &id in self.early.keys().take(MAX_REPLAY_COUNT as usize) {
            request(next, id, transmit);
            next = id + 1;
        }
    }

    pub(super) fn has_gap(&self) -> bool {
        !self.early.is_empty()
    }

    pub(super) fn is_drained(&self) -> bool {
        self.ready.is_empty()
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.early_bytes + self.deferred.len() + self.ready.len()
    }

    /// Removes the next bytes of the stream. The result is empty if there are none.
    pub(super) fn read(&mut self) -> Bytes {
        let front = self.ready.as_slices().0;
        let bytes = Bytes::copy_from_slice(&front[..front.len().min(MAX_READ_BYTES)]);
        self.ready.drain(..bytes.len());
        if self.ready.capacity() > 4 * self.ready.len().max(DATAGRAM_BYTES) {
            self.ready.shrink_to(2 * self.ready.len());
        }
        bytes
    }
}

/// Asks for the datagrams from `first` up to, but not including, `end`.
fn request(first: u32, end: u32, transmit: &mut Vec<Bytes>) {
    if first < end {
        transmit.push(datagram::replay(first, end.min(first + MAX_REPLAY_COUNT) - 1).into());
    }
}
