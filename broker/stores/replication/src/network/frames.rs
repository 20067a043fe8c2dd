//! Frames, each of which holds a MessagePack value.
//!
//! A frame travels in pieces: a little-endian `u32` length, a CRC32C, and the data. Most frames are
//! a single piece. The receiver acknowledges each piece but the last with one byte, for which the
//! sender waits. Both sides thus see whether a transfer advances, and a heartbeat on the same link
//! queues behind one piece instead of a whole frame.
//!
//! That byte is the time from the piece's header to its end, in milliseconds, from which the sender
//! sizes the next piece. Unlike a round trip, this time does not grow with distance or with the
//! queue that other traffic has built. But it is too short if the link delivers in bursts or the
//! receiver reads late, so a growing round trip also stops growth.

use std::io;
use std::time::{Duration, Instant};

use corriere_broker_net::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use super::Reply;
use crate::storage::offload;
use crate::types::{decode, encode};

const HEADER_BYTES: usize = 8;
/// The size limit of the first frame, which may come from any program.
pub(crate) const HELLO_BYTES: u32 = 64 << 10;
/// The size limit of later frames. One entry holds a whole write batch.
pub(crate) const MAX_FRAME_BYTES: u32 = u32::MAX;
/// Set in the length of a piece that is not the last of its frame.
const CONTINUES: u32 = 1 << 31;
/// Also the size of a piece while the speed of the link is unknown. It is about TCP's initial
/// window.
const MIN_PIECE_BYTES: usize = 16 << 10;
const MAX_PIECE_BYTES: usize = 4 << 20;
/// How long a piece may occupy the link.
const PIECE_TIME: Duration = Duration::from_millis(40);
/// By how much a piece's round trip may exceed the shortest one before pieces stop growing.
const MAX_QUEUE_TIME: Duration = Duration::from_millis(160);
/// How long a measurement of the link's speed is trusted.
const PACE_LIFETIME: Duration = Duration::from_secs(1);
/// How long a node keeps a connection on which no request arrives.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// An encoded value, after room for the header of its first piece.
pub(crate) struct Frame(Vec<u8>);

impl Frame {
    pub(crate) fn new(value: &impl Serialize) -> io::Result<Self> {
        let mut frame = vec![0; HEADER_BYTES];
        encode(&mut frame, value)?;
        Ok(Self(frame))
    }
}

/// A connection. It is unusable after an error, or after one of its futures was cancelled.
pub(crate) struct Connection {
    stream: BufReader<Stream>,
    pace: Pace,
    /// How long one piece may take in either direction. A whole frame has no limit. Default:
    /// [`IDLE_TIMEOUT`].
    pub(crate) patience: Duration,
}

impl Connection {
    pub(crate) fn new(stream: Stream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self {
            stream: BufReader::new(stream),
            pace: Pace::new(),
            patience: IDLE_TIMEOUT,
        })
    }

    pub(crate) async fn write(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.write_frame(Frame::new(value)?, |_| {}).await
    }

    /// Writes a frame. Whenever the receiver lets another piece start, calls `advance` with the
    /// offset of its end.
    pub(crate) async fn write_frame(
        &mut self,
        Frame(mut frame): Frame,
        advance: impl Fn(u64),
    ) -> io::Result<()> {
        let mut start = HEADER_BYTES;
        loop {
            let end = frame.len().min(start + self.pace.piece_bytes());
            let is_last = end == frame.len();
            if start > HEADER_BYTES {
                advance(end as u64);
            }
            // The header overwrites data that has been sent, so that a piece needs one write and no
            // copy.
            let piece = &mut frame[start - HEADER_BYTES..end];
            timeout(self.patience, self.write_piece(piece, is_last))
                .await
                .map_err(|_| self.stalled())??;
            if is_last {
                return Ok(());
            }
            start = end;
        }
    }

    async fn write_piece(&mut self, piece: &mut [u8], is_last: bool) -> io::Result<()> {
        let (header, data) = piece.split_at_mut(HEADER_BYTES);
        let flags = if is_last { 0 } else { CONTINUES };
        header[..4].copy_from_slice(&(data.len() as u32 | flags).to_le_bytes());
        header[4..].copy_from_slice(&crc32c::crc32c(data).to_le_bytes());
        let began = Instant::now();
        self.stream.write_all(piece).await?;
        self.stream.flush().await?;
        if !is_last {
            let millis = self.stream.read_u8().await?;
            self.pace
                .adapt(Duration::from_millis(millis.into()), began.elapsed());
        }
        Ok(())
    }

    pub(crate) async fn read<T: DeserializeOwned + Send + 'static>(
        &mut self,
        max_bytes: u32,
    ) -> io::Result<T> {
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        loop {
            let read = timeout(self.patience, self.read_piece(max_bytes - bytes)).await;
            let (piece, is_last) = read.map_err(|_| self.stalled())??;
            if is_last && pieces.is_empty() {
                return decode(&piece);
            }
            bytes += piece.len() as u32;
            pieces.push(piece);
            if is_last {
                return offload(bytes.into(), move || decode(&join(pieces))).await;
            }
        }
    }

    /// Returns the data of a piece, and whether it is the last of its frame.
    async fn read_piece(&mut self, max_bytes: u32) -> io::Result<(Vec<u8>, bool)> {
        let invalid = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
        let (length, checksum) = (
            self.stream.read_u32_le().await?,
            self.stream.read_u32_le().await?,
        );
        let (length, is_last) = ((length & !CONTINUES) as usize, length & CONTINUES == 0);
        if length > MAX_PIECE_BYTES.min(max_bytes as usize)
            || (!is_last && length < MIN_PIECE_BYTES)
        {
            return Err(invalid(
                "the peer does not use the replication protocol, or only one side uses TLS",
            ));
        }

        let (mut data, began) = (Vec::with_capacity(length), Instant::now());
        if (&mut self.stream)
            .take(length as u64)
            .read_to_end(&mut data)
            .await?
            < length
        {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        if !is_last {
            self.stream
                .write_u8(u8::try_from(began.elapsed().as_millis()).unwrap_or(u8::MAX))
                .await?;
            self.stream.flush().await?;
        }
        if crc32c::crc32c(&data) != checksum {
            return Err(invalid("frame checksum mismatch"));
        }
        Ok((data, is_last))
    }

    /// Sends a request and returns its reply. A rejection is an error.
    pub(crate) async fn call<T: DeserializeOwned + Send + 'static>(
        &mut self,
        request: &impl Serialize,
    ) -> io::Result<T> {
        self.write(request).await?;
        self.read_reply().await
    }

    /// Reads the reply to the request that has just been written. A rejection is an error.
    pub(crate) async fn read_reply<T: DeserializeOwned + Send + 'static>(
        &mut self,
    ) -> io::Result<T> {
        self.read::<Reply<T>>(HELLO_BYTES)
            .await?
            .map_err(io::Error::other)
    }

    fn stalled(&self) -> io::Error {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no progress for {:?}", self.patience),
        )
    }
}

/// Concatenates the pieces, and frees each one as soon as it has been copied.
fn join(pieces: Vec<Vec<u8>>) -> Vec<u8> {
    let mut joined = Vec::with_capacity(pieces.iter().map(Vec::len).sum());
    for piece in pieces {
        joined.extend_from_slice(&piece);
    }
    joined
}

/// Chooses pieces that the link carries within [`PIECE_TIME`].
struct Pace {
    bytes: usize,
    shortest_round_trip: Duration,
    measured: Instant,
}

impl Pace {
    fn new() -> Self {
        Self {
            bytes: MIN_PIECE_BYTES,
            shortest_round_trip: Duration::MAX,
            measured: Instant::now(),
        }
    }

    fn piece_bytes(&mut self) -> usize {
        if self.measured.elapsed() > PACE_LIFETIME {
            *self = Self::new();
        }
        self.bytes
    }

    /// Records for how long a full piece has occupied the link, and how long its acknowledgement
    /// took.
    fn adapt(&mut self, occupied: Duration, round_trip: Duration) {
        self.shortest_round_trip = self.shortest_round_trip.min(round_trip);
        if occupied > PIECE_TIME {
            self.bytes = MIN_PIECE_BYTES.max(self.bytes / 2);
        } else if occupied < PIECE_TIME / 2
            && round_trip - self.shortest_round_trip < MAX_QUEUE_TIME
        {
            self.bytes = MAX_PIECE_BYTES.min(self.bytes * 2);
        }
        self.measured = Instant::now();
    }
}
