//! Frames: a little-endian `u32` length, a CRC32C, and a MessagePack value.

use std::io;
use std::time::Duration;

use corriere_net::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};

use super::Reply;
use crate::types::{decode, encode};

const HEADER_BYTES: usize = 8;
/// The size limit of the first frame, which may come from any program.
pub(crate) const HELLO_BYTES: u32 = 64 << 10;
/// The size limit of later frames. One entry holds a whole write batch.
pub(crate) const MAX_FRAME_BYTES: u32 = u32::MAX;
/// The memory that is reserved for a frame before its data arrives, in bytes.
const RESERVED_BYTES: u32 = 4 << 20;
/// How long a node keeps a connection on which no request arrives.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection. It is unusable after an error, or after one of its futures was cancelled.
pub(crate) struct Connection(BufReader<Stream>);

impl Connection {
    pub(crate) fn new(stream: Stream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    pub(crate) async fn write(&mut self, value: &impl Serialize) -> io::Result<()> {
        let mut frame = vec![0; HEADER_BYTES];
        encode(&mut frame, value)?;
        let (header, body) = frame.split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes());
        header[4..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        self.0.write_all(&frame).await?;
        self.0.flush().await
    }

    pub(crate) async fn read<T: DeserializeOwned>(&mut self, max_bytes: u32) -> io::Result<T> {
        let invalid = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
        let (length, checksum) = (self.0.read_u32_le().await?, self.0.read_u32_le().await?);
        if length > max_bytes {
            return Err(invalid("the peer does not use the replication protocol, or only one side uses TLS"));
        }
        let mut body = Vec::with_capacity(length.min(RESERVED_BYTES) as usize);
        if (&mut self.0).take(length.into()).read_to_end(&mut body).await? < length as usize {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if crc32c::crc32c(&body) != checksum {
            return Err(invalid("frame checksum mismatch"));
        }
        decode(&body)
    }

    /// Sends a request and returns its reply. A rejection is an error.
    pub(crate) async fn call<T: DeserializeOwned>(&mut self, request: &impl Serialize) -> io::Result<T> {
        self.write(request).await?;
        self.read::<Reply<T>>(HELLO_BYTES).await?.map_err(io::Error::other)
    }
}
